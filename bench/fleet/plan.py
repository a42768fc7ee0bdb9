"""The rows to measure and the targets that compare them.

A row is one measurement. Its action names a workload and its counts: `produce-100` has 100 clients, and `follow-20-500`
has 20 groups and 500 records per second.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from bench.fleet.clients import FRANZ_GO, NATIVE
from bench.headline.plan import Row, Setup, Target

SECURE = "tls"
"""The value of `Setup.shape` for a cluster with TLS, authentication and ACLs."""
IDLE_PARTITIONS = "idle-partitions"

KAFKA_CLIENTS = "franz-go on FlyQ, against franz-go on Kafka"
SECURE_CLUSTER = "The same with TLS, a login and ACLs on both"
OTHER_COUNTS = "The same with other counts"
NATIVE_CLIENTS = "FlyQ's clients, against franz-go on Kafka"
NATIVE_COST = "Broker CPU time per operation with FlyQ's clients, against franz-go on FlyQ"
IDLE = "Idle consumers and partitions: the busiest broker's share of a core, against the limit"
SECTIONS = (KAFKA_CLIENTS, SECURE_CLUSTER, OTHER_COUNTS, NATIVE_CLIENTS, NATIVE_COST, IDLE)

_WORKLOADS = {
    "produce": ("{} producers, one record at a time", "rate"),
    "commit": ("{} groups, one commit at a time", "rate"),
    "replay": ("{} readers replaying 10 kB records", "rate"),
    "follow": ("{} groups following {} records/s", "p50"),
}
"""Each workload's label and metric."""
_MAIN = {
    ("produce-100", 12): 1,
    ("commit-50", 12): 0.7,
    ("replay-4", 12): 0.85,
    ("follow-20-500", 12): 1.5,
    ("follow-3-100", 1000): 2,
}
"""The target ratio to Kafka on one broker, by action and number of partitions."""
_VARIED = (
    ("produce-7", 3), ("produce-400", 48), ("commit-5", 6), ("replay-9", 2), ("follow-60-150", 5), ("follow-8-300", 250)
)  # fmt: skip
_NO_DEARER_THAN_KAFKA_CLIENTS = ("produce-100", "follow-3-100")
_IDLE_PERCENT = 20


def _against_kafka(section: str, setup: Setup, action: str, bound: float | None = None) -> Target:
    workload, *counts = action.split("-")
    label, metric = _WORKLOADS[workload]
    kafka = Row(setup, action, "kafka", FRANZ_GO)
    row = Row(setup, action, "flyq", NATIVE if section == NATIVE_CLIENTS else FRANZ_GO)
    return Target(section, label.format(*counts), row, kafka, bound, metric)


def _native(setup: Setup, action: str) -> Iterator[Target]:
    yield (target := _against_kafka(NATIVE_CLIENTS, setup, action))
    bound = 1 if action in _NO_DEARER_THAN_KAFKA_CLIENTS else None
    yield Target(NATIVE_COST, target.label, target.row, target.row._replace(client=FRANZ_GO), bound, "broker_cpu")


def _idle() -> Iterator[Target]:
    rows = {
        "2,000 franz-go consumers": Row(Setup(), "idle-2000", "flyq", FRANZ_GO),
        "2,000 franz-go consumers that fetch every 500 ms": Row(Setup(), "idle-2000-500", "flyq", FRANZ_GO),
        "2,000 of FlyQ's consumers": Row(Setup(), "idle-2000", "flyq", NATIVE),
        "10,000 partitions": Row(Setup(1, partitions=10_000), IDLE_PARTITIONS, "flyq"),
        "10,000 partitions with 3 replicas": Row(Setup(3, partitions=10_000), IDLE_PARTITIONS, "flyq"),
    }
    return (Target(IDLE, label, row, _IDLE_PERCENT, 1, "core_share") for label, row in rows.items())


def make_targets(full: bool) -> list[Target]:
    """Return the targets of the default run, or of the full matrix."""
    targets: list[Target] = []
    for nodes in (1, 3):
        for (action, partitions), bound in _MAIN.items():
            setup = Setup(nodes, "os", partitions)
            targets += [_against_kafka(KAFKA_CLIENTS, setup, action, bound if nodes == 1 else None)]
            targets += _native(setup, action)
        targets += [_against_kafka(KAFKA_CLIENTS, Setup(nodes, "fsync"), "produce-100", 1)]
        for action, partitions in _VARIED if nodes == 1 or full else ():
            targets += [_against_kafka(OTHER_COUNTS, Setup(nodes, "os", partitions), action)]
    for partitions, bound in ((12, 0.85), (120, 0.9)):
        targets += [_against_kafka(KAFKA_CLIENTS, Setup(3, "default", partitions), "produce-100", bound)]
    for nodes, durability in ((1, "os"), (3, "default")):
        targets += [_against_kafka(SECURE_CLUSTER, Setup(nodes, durability, 12, SECURE), "produce-100")]
    for action, partitions in _MAIN:
        setup = Setup(3, "fsync", partitions, SECURE)
        targets += [_against_kafka(SECURE_CLUSTER, setup, action)]
        targets += _native(setup, action) if full or action == "produce-100" else ()
    return [*targets, *_idle()]


def is_idle(row: Row) -> bool:
    return row.action.startswith("idle")


def count_runs(row: Row, runs: int) -> int:
    """Return how often to run a row. Idle rows are long and steady, so they run once."""
    return 1 if is_idle(row) else runs


def schedule(rows: Sequence[Row]) -> list[list[list[Row]]]:
    """Return, for each set of brokers in turn, the groups of rows that are compared and therefore alternate.

    Every idle row gets new brokers, because reusing the memory that an earlier row freed would hide its memory growth.
    """
    clusters: dict[object, dict[tuple[Setup, str], list[Row]]] = {}
    for row in rows:
        groups = clusters.setdefault(row if is_idle(row) else (row.setup.nodes, row.setup.shape), {})
        groups.setdefault((row.setup, row.action), []).append(row)
    return [list(groups.values()) for groups in clusters.values()]
