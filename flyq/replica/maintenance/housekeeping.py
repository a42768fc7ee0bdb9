"""Periodic log maintenance, and checkpoints that shorten recovery."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable

from flyq.model.errors import FlyqError, StorageFailed, StorageFull
from flyq.replica.context import ReplicaContext
from flyq.replica.partition import Partition

_log = logging.getLogger("flyq.replica")

HOUSEKEEPING_SECONDS = 5.0
CHECKPOINT_SECONDS = 60.0
_PARTITIONS_PER_YIELD = 100


async def run_housekeeping(context: ReplicaContext, seconds: float, run_round: Callable[[], Awaitable[None]]) -> None:
    """Until cancelled, call `run_round` after each pause of `seconds`, and write a checkpoint periodically.

    Setting `context.maintenance_requested` ends the pause early.
    """
    loop = asyncio.get_running_loop()
    checkpoint_due = loop.time() + CHECKPOINT_SECONDS
    while True:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await context.maintenance_requested.wait()
        context.maintenance_requested.clear()
        await run_round()
        if loop.time() >= checkpoint_due:
            checkpoint_due = loop.time() + CHECKPOINT_SECONDS
            await _checkpoint(context)


async def maintain_logs(partitions: Iterable[Partition], context: ReplicaContext) -> None:
    """Run one maintenance pass. A failure in one partition does not affect the others."""
    for number, partition in enumerate(list(partitions), 1):
        if number % _PARTITIONS_PER_YIELD == 0:
            await asyncio.sleep(0)  # idle partitions never yield, so thousands in a row would delay requests
        try:
            while await partition.housekeeping():  # true while retention has more to delete
                pass
        except StorageFailed as error:
            context.on_fatal(error)
        except FlyqError as error:
            _log.warning("housekeeping of %s-%s failed: %s", partition.topic, partition.id.partition, error.message)
        except Exception:
            _log.exception("housekeeping of %s-%s failed", partition.topic, partition.id.partition)


async def _checkpoint(context: ReplicaContext) -> None:
    try:
        await context.run(context.logs.checkpoint)
    except StorageFull as error:
        _log.warning("not enough disk space for a checkpoint: %s", error.message)
    except StorageFailed as error:
        context.on_fatal(error)
