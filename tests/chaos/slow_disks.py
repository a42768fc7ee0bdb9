"""All disks write slowly while light traffic starts. No bulk write may then pause it or move a leader (S15)."""

from __future__ import annotations

import asyncio
import os
import time

from flyq.storage.journal.file import JOURNAL_FILE
from tests.chaos.context import NoEffect
from tests.chaos.quiet import create_topic, delete_topic

BYTES_PER_SECOND = 4_000_000
MAX_ACKNOWLEDGEMENT_SECONDS = 2.0
"""About half of the time that the journal of a loop disk needs at that rate."""
_PAUSE_SECONDS = 0.05
_JOURNAL_SECONDS = 30.0


async def _leader_epochs(context, tps):
    partitions = await context.cluster.partitions()
    return [partitions[tp].leader_epoch for tp in tps]


async def _write_lightly(context, tps):
    """Write until every broker has a journal. Return the longest time that a round of sends took."""
    slowest, begin = 0.0, time.monotonic()
    has_journals = context.cluster.settings.get("FLYQ_STORAGE__JOURNAL_BYTES") != "0"
    async with (await context.cluster.client()).producer() as producer:
        while True:
            started = time.monotonic()
            await asyncio.gather(*(producer.send_and_wait(tp.topic, b"x", partition=tp.partition) for tp in tps))
            slowest = max(slowest, time.monotonic() - started)
            waiting = has_journals and not all((node.data / JOURNAL_FILE).exists() for node in context.nodes)
            if started - begin > (_JOURNAL_SECONDS if waiting else 3):
                if waiting and slowest <= MAX_ACKNOWLEDGEMENT_SECONDS:
                    raise NoEffect("not every broker created a journal")
                return slowest
            await asyncio.sleep(_PAUSE_SECONDS)


async def slow_disks(context, step):
    """Restart the brokers, which removes their journals, and then write a few records per second to slow disks."""
    tps = await create_topic(context, step, 3)
    try:
        for node in context.nodes:
            await node.restart()
            await context.wait_until_healthy()
        await context.elect_preferred_leaders(tps)
        before = await _leader_epochs(context, tps)
        for node in context.nodes:
            node.inject_disk_fault(f"rate {BYTES_PER_SECOND}")
        slowest = await _write_lightly(context, tps)
        changes = sum(await _leader_epochs(context, tps)) - sum(before)
        result = f"the slowest acknowledgement took {slowest:.1f} s, with {changes} leader changes"
        if changes or slowest > MAX_ACKNOWLEDGEMENT_SECONDS:
            context.violation(f"{step}: {result}, at a load average of {os.getloadavg()[0]:.1f}")
        else:
            context.log(result)
    finally:
        for node in context.nodes:
            node.inject_disk_fault()
        await delete_topic(context, tps)


QUIET = {"slow-disks": slow_disks}
