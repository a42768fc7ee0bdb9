"""Periodic log maintenance, and checkpoints that shorten recovery."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from flyq.host.concurrency.tasks import report_failure
from flyq.model.errors import FlyqError, StorageFailed, StorageFull
from flyq.replica.context import MAINTENANCE_THREADS, ReplicaContext
from flyq.replica.partition import Partition
from flyq.storage.journal.router import MAINTAIN_SECONDS, FlushRouter

_log = logging.getLogger("flyq.replica")

HOUSEKEEPING_SECONDS = 5.0
CHECKPOINT_SECONDS = 60.0
OVERDUE_SECONDS = 10.0
"""A pass continues without a partition on which it has spent this long, or at most twice as long."""
_PARTITIONS_PER_YIELD = 100


async def run_housekeeping(context: ReplicaContext, seconds: float, run_once: Callable[[], Awaitable[None]]) -> None:
    """Until cancelled, call `run_once` after each pause of `seconds`, and write a checkpoint periodically.

    Setting `context.maintenance_requested` ends the pause early.
    """
    loop = asyncio.get_running_loop()
    checkpoint_due = loop.time() + CHECKPOINT_SECONDS
    while True:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await context.maintenance_requested.wait()
        context.maintenance_requested.clear()
        await run_once()
        if loop.time() >= checkpoint_due:
            checkpoint_due = loop.time() + CHECKPOINT_SECONDS
            await _checkpoint(context)


async def maintain_journal(router: FlushRouter) -> None:
    """Run until cancelled. The journal's time limit (S14) must not depend on the interval or duration of a run."""
    while True:
        await asyncio.sleep(MAINTAIN_SECONDS)
        router.maintain()


class LogMaintainer:
    """Maintains one log after another. A partition that fails or hangs does not affect the others."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._tasks: set[asyncio.Task[None]] = set()
        self._overdue: dict[asyncio.Task[None], Partition] = {}

    async def run_pass(self, partitions: Iterable[Partition]) -> None:
        """Maintain each partition, except those that an earlier pass has not finished yet."""
        queue = deque(partition for partition in partitions if partition not in self._overdue.values())
        while queue:
            queue = await self._run_until_overdue(queue)

    async def stop(self) -> None:
        """Cancel the unfinished maintenance."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _run_until_overdue(self, queue: deque[Partition]) -> deque[Partition]:
        """Return the partitions behind an overdue one, whose maintenance continues in the background."""
        task = asyncio.create_task(self._drain(queue), name="flyq-maintain")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.remove)
        while not task.done():
            current = queue[0]
            await asyncio.wait((task,), timeout=OVERDUE_SECONDS)
            if queue and queue[0] is current and not task.done() and len(self._overdue) < MAINTENANCE_THREADS - 1:
                _log.warning("housekeeping of %s-%s is hung or very slow", current.topic, current.id.partition)
                self._overdue[task] = queue.popleft()
                task.add_done_callback(self._overdue.pop)
                rest = queue.copy()
                queue.clear()
                queue.append(current)
                return rest
        task.result()
        return deque()

    async def _drain(self, queue: deque[Partition]) -> None:
        while queue:
            if len(queue) % _PARTITIONS_PER_YIELD == 0:
                await asyncio.sleep(0)  # idle partitions never yield, so thousands in a row would delay requests
            await _maintain(queue[0], self._context)
            queue.popleft()


async def _maintain(partition: Partition, context: ReplicaContext) -> None:
    try:
        while await partition.housekeeping():  # true while retention has more to delete
            pass
    except StorageFailed as error:
        context.on_fatal(error)
    except FlyqError as error:
        _log.warning("housekeeping of %s-%s failed: %s", partition.topic, partition.id.partition, error.message)
    except Exception as error:
        report_failure("flyq-housekeeping", error, f"{partition.topic}-{partition.id.partition}")


async def _checkpoint(context: ReplicaContext) -> None:
    try:
        await context.run(context.logs.checkpoint)
    except StorageFull as error:
        _log.warning("not enough disk space for a checkpoint: %s", error.message)
    except StorageFailed as error:
        context.on_fatal(error)
