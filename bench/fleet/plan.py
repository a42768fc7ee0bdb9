"""The rows to measure and the targets that compare them.

A row's action is a workload and its counts: `produce-100` has 100 clients, and `follow-20-500` has 20 groups and 500
records per second.
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.fleet.clients import NATIVE
from bench.headline.plan import Row, Setup, Target

FRANZ_GO = "franz-go"
SECURE = "tls"
"""The shape of a setup with TLS, authentication and ACLs."""

KAFKA_CLIENTS = "franz-go on FlyQ, against franz-go on Kafka"
NATIVE_CLIENTS = "Broker CPU with FlyQ's clients, against franz-go on FlyQ"
IDLE = "Idle consumers and partitions"
SECTIONS = (KAFKA_CLIENTS, NATIVE_CLIENTS, IDLE)

# For each workload: its label, its metric, and its target ratio to Kafka on one broker.
_WORKLOADS = {
    "produce": ("{} producers, one record at a time", "rate", 0.6),
    "commit": ("{} groups, one commit at a time", "rate", 0.5),
    "replay": ("{} readers replaying 10 kB records", "rate", 0.85),
    "follow": ("{} groups following {} records/s, median age", "p50", 1.5),
}
_MAIN = (("produce-100", 12), ("commit-50", 12), ("replay-4", 12), ("follow-20-500", 12), ("follow-3-100", 1000))
_VARIED = (("produce-7", 3), ("produce-400", 48), ("commit-5", 12), ("follow-60-150", 5), ("follow-8-300", 250))


def _targets(setup: Setup, action: str, has_target: bool, native: bool) -> Iterator[Target]:
    workload, *counts = action.split("-")
    label, metric, bound = _WORKLOADS[workload]
    row, label = Row(setup, action, "flyq", FRANZ_GO), label.format(*counts)
    bound = 1 if setup.durability == "fsync" else 2 if setup.partitions == 1000 else bound
    yield Target(KAFKA_CLIENTS, label, row, (row._replace(system="kafka"),), bound if has_target else None, metric)
    if native:
        limit = 1 if setup.durability == "os" and (workload == "produce" or setup.partitions == 1000) else None
        yield Target(
            NATIVE_CLIENTS, label.removesuffix(", median age"), row._replace(client=NATIVE), (row,), limit, "broker_cpu"
        )


def make_targets(full: bool) -> list[Target]:
    """Return the targets of the default run, or of the full matrix."""
    targets: list[Target] = []
    for nodes in (1, 3):
        for action, partitions in _MAIN:
            targets += _targets(Setup(nodes, "os", partitions), action, nodes == 1, native=True)
        targets += _targets(Setup(nodes, "fsync"), "produce-100", True, native=full)
        for action, partitions in _VARIED if nodes == 1 or full else ():
            targets += _targets(Setup(nodes, "os", partitions), action, False, native=full)
    return targets
