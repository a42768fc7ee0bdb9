"""Frees the space of deleted records that share a segment with live ones, by rewriting that segment (S7)."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import Any

from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import report_failure
from flyq.model.errors import CorruptLog, FlyqError, LogClosed, StorageFailed
from flyq.model.ids import PartitionId
from flyq.model.units import format_size
from flyq.replica.context import ReplicaContext
from flyq.replica.maintenance.io_throttle import Stopped
from flyq.replica.partition import Partition
from flyq.storage.compaction.cleaner import CompactionAborted
from flyq.storage.log.log import Log

RETRY_SECONDS = 60.0
"""Retry delay after a copy has failed. A trim that waits for room copies nothing, so every cycle checks it."""

_log = logging.getLogger("flyq.replica")


class Trimmer:
    """Trims logs during the compactor's cycles, because a trim writes the same files as a compaction pass.

    `run` executes a job in the compaction thread, and `pace` returns a log's throttling callback.
    """

    def __init__(
        self,
        context: ReplicaContext,
        run: Callable[[Callable[[], Any]], Awaitable[Any]],
        pace: Callable[[Log], Callable[[int], None]],
    ) -> None:
        self._context = context
        self._run = run
        self._pace = pace
        self._retry_at: dict[PartitionId, float] = {}
        self._waiting: set[PartitionId] = set()
        """The logs whose lack of room has been logged."""

    async def select(self, partitions: Collection[Partition]) -> list[Partition]:
        """Return the partitions that may need a trim. Does no I/O."""
        now, full = self._context.clock.monotonic(), bool(self._context.disk_full)
        self._retry_at = {key: retry_at for key, retry_at in self._retry_at.items() if retry_at > now}
        due = [p async for p in Paced(partitions) if p.log.compaction.may_trim(disk_full=full)]
        self._waiting &= {partition.id for partition in due}
        return [partition for partition in due if partition.id not in self._retry_at and not self._waits(partition)]

    def _waits(self, partition: Partition) -> bool:
        """U18: the deleted part of a remote object is needed to upload the rest again, until that is evicted."""
        remote, start = partition.remote_log, partition.local_start_offset
        row = None if remote is None else remote.object_at(start)
        return row is not None and row.base < start and not self._context.disk_low

    async def trim(self, partitions: Iterable[Partition]) -> None:
        """Trim each log. One that fails does not affect the others."""
        context = self._context
        was_full = bool(context.disk_full)
        for partition in partitions:
            try:
                # Stopping as soon as appends resume would leave the disk about to fill again.
                if await self._trim(partition, disk_full=was_full and context.disk_low):
                    continue
            except (CompactionAborted, LogClosed, Stopped):
                continue
            except StorageFailed as error:
                context.on_fatal(error)
            except CorruptLog as error:
                partition.report_corruption(error)
            except FlyqError as error:
                _log.warning("the deleted records of %s still use disk space: %s", _name(partition), error.message)
            except Exception as error:
                report_failure("flyq-compaction", error, f"trimming {_name(partition)}")
            self._retry_at[partition.id] = context.clock.monotonic() + RETRY_SECONDS

    async def _trim(self, partition: Partition, *, disk_full: bool) -> bool:
        """Return False if a copy was written but could not be swapped in."""
        context, log = self._context, partition.log
        plan = await self._run(partial(log.compaction.plan_trim, disk_full=disk_full))
        if plan is None:
            return True
        # Releasing the disk reserve stops all appends, so it is used only if a full disk has already stopped them.
        reserve = context.disk_reserve if context.disk_full else None
        missing = plan.missing_bytes - (0 if reserve is None else reserve.file_bytes)
        if missing > 0:
            if partition.id not in self._waiting:
                self._waiting.add(partition.id)
                _log.warning(
                    "the deleted records of %s still use %s: copying the rest of their segment needs %s more disk "
                    "space; free that much, or delete the partition's records before offset %d",
                    _name(partition),
                    format_size(plan.deleted_bytes),
                    format_size(missing),
                    plan.source.segments[0].next_offset,
                )
            return True
        job = partial(log.compaction.prepare_trim, self._pace(log), disk_full=disk_full)
        prepared = await (self._run(job) if reserve is None else context.run_freeing(job, self._run))
        return prepared is None or await partition.swap(prepared)


def _name(partition: Partition) -> str:
    return f"{partition.topic}-{partition.id.partition}"
