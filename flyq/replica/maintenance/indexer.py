"""Build the secondary indexes of all local replicas incrementally, in a throttled background thread.

Appends never wait for indexing; lookups scan what is not indexed yet. The thread has normal priority, because a
low-priority thread preempted while holding the GIL would block the event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import report_failure, start_loop
from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptLog, FlyqError, LogClosed
from flyq.model.ids import PartitionId
from flyq.model.index_fields import index_fields
from flyq.model.limits import MIB
from flyq.model.token_bucket import Throttle
from flyq.registry.decoder import RecordDecoder
from flyq.replica.context import ReplicaContext
from flyq.replica.maintenance.backlog_trend import BacklogTrend
from flyq.replica.maintenance.index_memory import IndexMemory
from flyq.replica.maintenance.io_throttle import IoThrottle, Stopped
from flyq.replica.maintenance.lookups import Lookups
from flyq.replica.partition import Partition
from flyq.secondary.partition_index import PartitionIndex
from flyq.storage.log.log import Log

IDLE_SECONDS = 0.25
"""Interval for polling for new records. Other changes, such as a rebuild or retention, are found by the next scan."""
SCAN_SECONDS = 1.0
"""Interval between scans for partitions with indexed fields, for each `PARTITIONS_PER_SCAN` partitions."""
PARTITIONS_PER_SCAN = 1_000
"""A scan takes about 3 µs per partition, so a broker with more of them scans less often."""
MAX_CLEANUPS_PER_SCAN = 50
"""The maximum number of partitions without indexed fields that are checked for leftovers in `SCAN_SECONDS`."""
TIME_SLICE_SECONDS = 0.2
"""Time spent on one log before moving to the next."""
USUAL_TIME_SHARE = 1 / 3
"""The share of the time for indexing while it keeps up. It competes for the GIL with produce requests."""
RETRY_SECONDS = 30.0
"""Retry delay after indexing a log has failed, for example on a full disk."""
_SCHEMAS_SECONDS = 10.0
"""How long a starting broker waits for its schemas. Every lookup reads the records that are indexed without them."""
_SCHEMAS_POLL_SECONDS = 0.02
_DUE = -1
"""Stands for the high watermark of a partition that must be visited even if it has no new records."""

_log = logging.getLogger("flyq.replica")


class IndexerSettings(NamedTuple):
    """Resource limits for indexing.

    `bytes_per_second` limits reads and writes; 0 means unlimited. `memory` limits the data that all indexes together
    hold before writing it to disk.
    """

    bytes_per_second: int = 64 * MIB
    memory: int = 64 * MIB


INDEXER_DEFAULTS = IndexerSettings()


def _scan_intervals(served: Sequence[Partition]) -> int:
    return max(len(served) // PARTITIONS_PER_SCAN, 1)


class Indexer:
    """Builds the indexes. On the event loop, call `start` once partitions are served and `stop` before logs close."""

    def __init__(
        self,
        context: ReplicaContext,
        fs: FileSystem,
        settings: IndexerSettings = INDEXER_DEFAULTS,
        decoder: RecordDecoder | None = None,
    ) -> None:
        self.lookups = Lookups(fs, context.clock, decoder or RecordDecoder())
        self.backlog = BacklogTrend(USUAL_TIME_SHARE)
        self._context = context
        self._memory = IndexMemory(self.lookups.indexes, settings.memory)
        self._throttle = Throttle(settings.bytes_per_second or None)
        self._loop = asyncio.get_running_loop()
        self._pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix="flyq-index")
        self._task: asyncio.Task[None] | None = None
        self._retry_at: dict[PartitionId, float] = {}
        self._indexed_state: dict[PartitionId, object] = {}

    def start(self, partitions: Callable[[], Iterable[Partition]]) -> None:
        """Index the partitions in the background until `stop` is called."""
        self._task = start_loop("flyq-indexer", self._run, partitions)

    async def stop(self) -> None:
        """Abandon indexing and lookups. Unsaved index data can be rebuilt from the log."""
        self.lookups.stopping.set()
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        await asyncio.to_thread(self._pool.shutdown)
        await self.lookups.stop()

    async def _run(self, partitions: Callable[[], Iterable[Partition]]) -> None:
        deadline = self._loop.time() + _SCHEMAS_SECONDS
        while self.lookups.decoder.registry.is_loading and self._loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_SCHEMAS_POLL_SECONDS)
        chosen: dict[Partition, int] = {}
        next_scan_at = self._loop.time()
        while True:
            if self._loop.time() >= next_scan_at:
                served = list(partitions())
                chosen = await self._select_partitions(served)
                self.backlog.observe(await self._unindexed_bytes(chosen), self._loop.time())
                next_scan_at = self._loop.time() + SCAN_SECONDS * _scan_intervals(served)
            if not await self._index_due(chosen):
                await asyncio.sleep(IDLE_SECONDS)

    async def _unindexed_bytes(self, partitions: Iterable[Partition]) -> int:
        """Sum the bytes that remain to be indexed in the partitions that did not catch up in their last turn."""
        total = 0
        async for partition in Paced(partitions):
            if partition.id not in self._indexed_state and (fields := partition.config.index_secondary):
                index = self.lookups.index_of(partition.log)
                if index.fields:  # otherwise its files have not been opened yet
                    total += max((field.stale_bytes for field in index.describe(index_fields(fields))), default=0)
        return total

    async def _index_due(self, chosen: dict[Partition, int]) -> bool:
        """Index each partition that is due for one time slice, and return whether work remains.

        `chosen` has the high watermark at which each partition last had no work. It is skipped until that changes.
        """
        more = False
        for partition in [partition for partition, idle_at in chosen.items() if partition.high_watermark != idle_at]:
            chosen[partition] = self._idle_watermark(partition)
            if chosen[partition] == _DUE:
                more |= await self._index_partition(partition)
        return more

    async def _select_partitions(self, served: Sequence[Partition]) -> dict[Partition, int]:
        """Return the partitions that have indexed fields or may have leftover index files. See `_index_due`."""
        served_ids = {partition.id for partition in served}
        self.lookups.keep_only(served_ids)
        self._memory.keep_only(served_ids)
        for removed in self._indexed_state.keys() - served_ids:
            del self._indexed_state[removed]
        for removed in self._retry_at.keys() - served_ids:
            del self._retry_at[removed]
        indexed: dict[Partition, int] = {}
        unindexed: dict[Partition, int] = {}
        max_cleanups = MAX_CLEANUPS_PER_SCAN * _scan_intervals(served)
        async for partition in Paced(served):
            if partition.config.index_secondary:
                indexed[partition] = self._idle_watermark(partition)
            elif len(unindexed) < max_cleanups and self._is_due(partition):
                unindexed[partition] = _DUE
        return indexed | unindexed

    def _idle_watermark(self, partition: Partition) -> int:
        return _DUE if self._is_due(partition) else partition.high_watermark

    def _is_due(self, partition: Partition) -> bool:
        """Return whether the partition has changed since its index last caught up, and may be indexed now."""
        if partition.replica.damage is not None:
            return False
        if self._indexed_state.get(partition.id) == self._state_of(partition.log, partition.log.config.index_secondary):
            if partition.config.index_secondary:
                self.lookups.index_of(partition.log).record_caught_up()
            return False
        return self._retry_at.get(partition.id, 0.0) <= self._loop.time()

    def _state_of(self, log: Log, fields: str) -> object:
        """Return a value that changes whenever there may be new indexing work for the log."""
        if not fields:
            return id(log), fields
        index = self.lookups.indexes.get(log.identity.partition_id)
        discard_count = index.discard_count if index is not None else 0
        return id(log), fields, log.log_start_offset, log.high_watermark, discard_count

    async def _index_partition(self, partition: Partition) -> bool:
        """Index one log for up to `TIME_SLICE_SECONDS`, and return whether work remains.

        Errors are not raised, so that the other partitions are still indexed.
        """
        name, log = f"{partition.topic}-{partition.id.partition}", partition.log
        fields = log.config.index_secondary  # the configuration may change while the worker runs
        self._indexed_state.pop(partition.id, None)
        try:
            index = self.lookups.index_of(log)
            more, state = await self._loop.run_in_executor(self._pool, self._index_in_worker, log, index, fields)
            if not more:
                self._indexed_state[partition.id] = state
            if not fields:
                self.lookups.indexes.pop(partition.id, None)
            return more
        except (Stopped, LogClosed):
            return False
        except CorruptLog as error:
            _log.warning("indexing of %s failed: %s", name, error.message)
            partition.report_corruption(error)
        except (FlyqError, OSError) as error:
            _log.warning("indexing of %s is paused for %.0f s: %s", name, RETRY_SECONDS, error)
        except Exception as error:
            report_failure("flyq-indexer", error, name)
        self._retry_at[partition.id] = self._loop.time() + RETRY_SECONDS
        return False

    def _index_in_worker(self, log: Log, index: PartitionIndex, fields: str) -> tuple[bool, object]:
        """Index in a worker. Return whether work remains, and the log's state from before the last `index.step`."""
        clock = self._context.clock
        io_throttle = IoThrottle(clock, log, self.lookups.stopping, self._throttle, lambda: self.backlog.time_share)
        for problem in index.configure(index_fields(fields)):
            _log.warning("discarding an index file, which will be rebuilt: %s", problem)
        end = clock.monotonic() + TIME_SLICE_SECONDS
        while True:
            state = self._state_of(log, fields)
            try:
                more = index.step(io_throttle)
            finally:
                self._memory.measure(log.identity.partition_id)
            self._memory.enforce_limit(io_throttle)
            if not more or clock.monotonic() >= end:
                break
        index.merge(io_throttle)
        return more, state
