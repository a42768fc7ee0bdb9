"""One partition's log as one share fetch sees it, and the records that the fetch takes from it."""

from __future__ import annotations

from flyq.broker.services.queues.record_cache import RecordCache
from flyq.broker.services.reads.visible_reads import Reader
from flyq.broker.services.served_partitions import ServedPartition
from flyq.groups.share.inputs import Span
from flyq.groups.share.partition import SharePartition
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError, OffsetOutOfRange
from flyq.model.limits import KIB, MIB
from flyq.records.header import TIMESTAMP_LOG_APPEND
from flyq.records.rewriting.selection import LocatedBatch

_MIN_READ_BYTES, _MAX_READ_BYTES = 16 * KIB, MIB
"""A read of new records has the minimum for each record wanted. Retries may be far apart, so they read no more."""
_RECHECK_DELAY_MS = 1_000
"""A delayed record is checked this often, so that a lower `share.delay.ms` takes effect."""
_MAX_FAILED_READS = 4


class CachedLogView:
    """Implements `LogView`. With `is_first`, one record is taken even if it exceeds `max_bytes`.

    Attributes:
        error: The error of a read. Its records stay unfinished, while others can still be delivered.
        is_loading: The next records are about to be read. Taking later ones instead could starve them.
        size: The approximate size of the records taken.
    """

    def __init__(
        self,
        cache: RecordCache,
        share: SharePartition,
        partition: ServedPartition,
        reader: Reader,
        records: int,
        max_bytes: int,
        is_first: bool,
        wall_ms: int,
    ) -> None:
        self._cache, self._share, self._partition, self._reader = cache, share, partition, reader
        self._max_bytes, self._is_first, self._wall_ms = max_bytes, is_first, wall_ms
        self._read_bytes = min(_MIN_READ_BYTES * records, _MAX_READ_BYTES)
        self.start, self.end = partition.log_start_offset, reader.end(partition)
        self.error: FlyqError | None = None
        self.is_loading = False
        self.size = self._failed_reads = 0
        self._batch: LocatedBatch | None = None
        self._taken: list[tuple[LocatedBatch, list[range]]] = []

    def find(self, offset: int) -> Span | None:
        batch = self._batch
        if batch is None or not batch.offsets or not batch.offsets[0] <= offset < batch.end:
            batch = self._batch = self._read(offset)
        if batch is None:
            return None
        header, config, due_ms = batch.header, self._partition.config, 0
        if (
            (delay_ms := config.share_delay_ms)
            and header.attributes & TIMESTAMP_LOG_APPEND
            and header.max_timestamp <= self._wall_ms + config.timestamp_tolerance_ms  # Q18
        ):
            due_ms = min(header.max_timestamp + delay_ms, self._wall_ms + _RECHECK_DELAY_MS)
        return Span(*batch.consecutive(offset), due_ms)

    def _read(self, offset: int) -> LocatedBatch | None:
        group, is_retry = self._share.key[0], offset < self._share.next
        if self.is_loading or (is_retry and self._failed_reads >= _MAX_FAILED_READS):
            return None
        size = _MIN_READ_BYTES if is_retry else self._read_bytes
        try:
            batch = self._cache.get(group, self._partition, self._reader, offset, size)
        except OffsetOutOfRange:  # retention has just moved the log start
            return None
        except FlyqError as error:
            self.error, self._failed_reads = error, self._failed_reads + 1
            return None
        self.is_loading = batch is None and self._cache.is_loading(group, self._partition.id)
        return batch

    def take(self, first: int, end: int) -> int:
        batch = self._batch
        assert batch is not None
        run, size = batch.fitting(first, end, self._max_bytes - self.size)
        if len(run) == 1 and self.size + size > self._max_bytes and (self._taken or not self._is_first):
            return first
        self.size += size
        if self._taken and self._taken[-1][0] is batch:
            self._taken[-1][1].append(run)
        else:
            self._taken.append((batch, [run]))
        return first + len(run)

    def payload(self) -> Buffer:
        """Return batches with exactly the records taken."""
        batches = [batch.select(runs) for batch, runs in self._taken]
        return batches[0] if len(batches) == 1 else b"".join(batches)
