"""Campaigns that repeat one fault and check every round: cluster-wide power cuts, or corruption of a minority."""

from __future__ import annotations

import asyncio
import functools
import re
import time
from pathlib import Path

from flyq.client.api import Client
from flyq.model.errors import UnknownPartition
from flyq.storage.segment.scan import Damage
from tests.chaos import damage
from tests.chaos.campaign import Plan
from tests.chaos.context import RECOVERY_SECONDS, FaultContext
from tests.chaos.schedule import Step
from tests.chaos.workload import EXACT, Workload
from tests.support.cluster import Node
from tests.support.replica_logs import read_log

READY_SECONDS = 10.0
"""Maximum time from power on until every broker is ready."""
_ACKS_BETWEEN_CUTS = 30


def power_cuts(seed: int, cuts: int) -> Plan:
    """Plan `cuts` power cuts of the whole cluster under acks=all producers and transactional workers."""
    return Plan(seed, ["power-cut-all"], steps=cuts, profiles=[EXACT], members=0, after=_check_recovery)


async def _check_recovery(context: FaultContext, workload: Workload, step: Step) -> None:
    begin = time.monotonic()
    for node in context.nodes:
        await node.ready(RECOVERY_SECONDS)
    seconds = time.monotonic() - begin
    waited = max(_run_queue_seconds(node) for node in context.nodes)
    text = f"ready after {seconds:.1f} s (a broker waited {waited:.1f} s for a CPU)"
    context.log(text)
    if seconds > READY_SECONDS:
        context.violation(f"{step}: {text}, the limit is {READY_SECONDS:.0f} s")
    await workload.traffics[0][1].acknowledged(_ACKS_BETWEEN_CUTS, RECOVERY_SECONDS)
    if workload.transactions is not None:
        await workload.transactions.progress(RECOVERY_SECONDS)


def _run_queue_seconds(node: Node) -> float:
    """Return how long the broker's main thread has been runnable without running; 0 if the kernel does not say."""
    try:
        return int(Path(f"/proc/{node.pid}/schedstat").read_text().split()[1]) / 1e9
    except OSError:
        return 0.0


def corruption(seed: int, rounds: int) -> Plan:
    """Plan `rounds` rounds that corrupt the files of one broker out of three."""
    kinds = [kind for kind in damage.FAULTS if kind != "new-disk"]
    return Plan(seed, kinds, steps=rounds, profiles=[EXACT], members=0, after=_RepairCheck().check, transactions=False)


class _RepairCheck:
    """The check after each corruption round. Remembers the broker's previous count of damaged replicas."""

    def __init__(self) -> None:
        self._previous_count = (0, 0.0)

    async def check(self, context: FaultContext, workload: Workload, step: Step) -> None:
        """Check that the replicas are repaired, and that a bit flipped while the broker ran shows in its metrics.

        The metrics are the only evidence of such corruption.
        """
        await _wait_for_repair(context, workload)
        (pid, before), now = (
            self._previous_count,
            (context.corruption_target.pid, await _damaged_replicas(context.corruption_target)),
        )
        self._previous_count = now
        if step.kind == "damaged-segment-in-use" and now[1] <= (before if now[0] == pid else 0):
            context.violation(f"{step}: {context.corruption_target!r} does not report the damage in its metrics")
        await context.cluster.until(
            lambda: _is_healthy(context.corruption_target),
            f"{context.corruption_target!r} is healthy again",
            RECOVERY_SECONDS,
        )


async def _damaged_replicas(node: Node) -> float:
    _, text = await node.get("/metrics", timeout=10)
    found = re.search(r"^flyq_log_damaged_copies_total (\S+)", text, re.MULTILINE)
    assert found, text[:500]
    return float(found[1])


async def _is_healthy(node: Node) -> bool:
    return (await node.get("/healthz"))[0] == 200


async def _wait_for_repair(context: FaultContext, workload: Workload) -> None:
    """Elect the preferred leaders, read every record, and wait until the corruption target's logs are intact."""
    await context.wait_until_healthy()
    client = await context.cluster.client()
    partitions = workload.traffics[0][1].tps
    await context.elect_preferred_leaders(partitions)
    await _read_all(client, workload)
    await context.wait_until_healthy()
    for tp in partitions:
        is_intact = functools.partial(_has_no_damage, context, str(tp))
        await context.cluster.until(is_intact, f"{tp} is repaired", RECOVERY_SECONDS)


async def _read_all(client: Client, workload: Workload) -> None:
    traffic = workload.traffics[0][1]
    async with client.consumer(traffic.topic, auto_offset_reset="earliest") as consumer:
        ends = await consumer.end_offsets(traffic.tps)
        async with asyncio.timeout(RECOVERY_SECONDS):
            while any([await consumer.position(tp) < end for tp, end in ends.items()]):
                await consumer.getmany(timeout_ms=100)


def _has_no_damage(context: FaultContext, name: str) -> bool:
    """Return whether the log is readable. A partly written batch also counts as damage."""
    try:
        read_log(context.corruption_target.data / name)
    except (Damage, UnknownPartition, OSError):
        return False
    return True
