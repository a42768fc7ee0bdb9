"""Campaigns that repeat one fault and check every round: cluster-wide power cuts, or corruption of a minority."""

from __future__ import annotations

import asyncio
import functools
import re
import time

from flyq.client.api import Client
from flyq.model.errors import UnknownPartition
from flyq.storage.segment.scan import Damage
from tests.chaos import damage
from tests.chaos.campaign import Plan
from tests.chaos.field import RECOVERY_SECONDS, Field
from tests.chaos.nemesis import Step
from tests.chaos.workload import EXACT, Workload
from tests.support.cluster import Node
from tests.support.replica_logs import read_log

READY_SECONDS = 10.0
"""Maximum time from power on until every broker is ready."""
_CALM = 30


def power_cuts(seed: int, cuts: int) -> Plan:
    """Plan `cuts` power cuts of the whole cluster under an acks=all workload."""
    return Plan(seed, ["power-cut-all"], steps=cuts, promises=[EXACT], members=0, after=_is_back)


async def _is_back(field: Field, work: Workload, step: Step) -> None:
    begin = time.monotonic()
    for node in field.nodes:
        await node.ready(RECOVERY_SECONDS)
    seconds = time.monotonic() - begin
    field.say(f"ready after {seconds:.1f} s")
    if seconds > READY_SECONDS:
        field.violation(f"{step}: ready after {seconds:.1f} s, {READY_SECONDS:.0f} are allowed")
    await work.traffics[0][1].acknowledged(_CALM, RECOVERY_SECONDS)


def corruption(seed: int, rounds: int) -> Plan:
    """Plan `rounds` rounds that corrupt the files of one broker out of three."""
    kinds = [kind for kind in damage.FAULTS if kind != "new-disk"]
    return Plan(seed, kinds, steps=rounds, promises=[EXACT], members=0, after=_Rounds().is_whole)


class _Rounds:
    """The check after each corruption round. Remembers the broker's previous count of damaged replicas."""

    def __init__(self) -> None:
        self._counted = (0, 0.0)

    async def is_whole(self, field: Field, work: Workload, step: Step) -> None:
        """Check that the replicas are repaired, and that a bit flipped while the broker ran shows in its metrics.

        The metrics are the only evidence of such corruption.
        """
        await _mended(field, work)
        (pid, before), now = self._counted, (field.weak.pid, await _damaged_copies(field.weak))
        self._counted = now
        if step.kind == "damaged-segment-in-use" and now[1] <= (before if now[0] == pid else 0):
            field.violation(f"{step}: {field.weak!r} does not tell of damage in its metrics")
        await field.cluster.until(lambda: _is_healthy(field.weak), f"{field.weak!r} is healthy again", RECOVERY_SECONDS)


async def _damaged_copies(node: Node) -> float:
    _, text = await node.get("/metrics", timeout=10)
    found = re.search(r"^flyq_log_damaged_copies_total (\S+)", text, re.MULTILINE)
    assert found, text[:500]
    return float(found[1])


async def _is_healthy(node: Node) -> bool:
    return (await node.get("/healthz"))[0] == 200


async def _mended(field: Field, work: Workload) -> None:
    """Elect the preferred leaders, read every record, and wait until the corruption target's logs are intact."""
    await field.calm()
    client = await field.cluster.client()
    mine = work.traffics[0][1].tps
    await field.first_replicas_lead(mine)
    await _read_all(client, work)
    await field.calm()
    for tp in mine:
        look = functools.partial(_has_no_damage, field, str(tp))
        await field.cluster.until(look, f"{tp} is whole again", RECOVERY_SECONDS)


async def _read_all(client: Client, work: Workload) -> None:
    traffic = work.traffics[0][1]
    async with client.consumer(traffic.topic, auto_offset_reset="earliest") as consumer:
        ends = await consumer.end_offsets(traffic.tps)
        async with asyncio.timeout(RECOVERY_SECONDS):
            while any([await consumer.position(tp) < end for tp, end in ends.items()]):
                await consumer.getmany(timeout_ms=100)


def _has_no_damage(field: Field, name: str) -> bool:
    """Return whether the log is readable. A partly written batch also counts as damage."""
    try:
        read_log(field.weak.data / name)
    except (Damage, UnknownPartition, OSError):
        return False
    return True
