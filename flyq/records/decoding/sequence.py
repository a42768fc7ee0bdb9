# cython: boundscheck=False, wraparound=False
"""Validates consecutive batches, and builds each of their records only when it is requested."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.records.batch_scan import BatchCursor
from flyq.records.formats.compression import decompress, plain_size
from flyq.records.formats.kafka_compression import decompress_up_to
from flyq.records.formats.objects import HeaderDecoder
from flyq.records.formats.walker import Walker
from flyq.records.header import HEADER_SIZE, KAFKA_CODECS, MAGIC
from flyq.records.reader import check_count

_HEADER_SIZE, _MAGIC = HEADER_SIZE, MAGIC
_ADDABLE = 2**62  # the sum of two numbers of a smaller magnitude fits into 64 bits
_MIN_COST = 1024  # the least that one decompression counts, for its fixed cost
_MAX_EXPECTED_RECORDS = 16_384
_RECORDS_AHEAD = 3
_USUAL_RATIO = 4


def is_probably_larger(size: int, limit: int) -> bool:
    """Guess whether a compressed batch of `size` bytes decompresses beyond `limit`. Kafka's format declares no size."""
    return size * _USUAL_RATIO > limit


def _decompressed(batch: BatchCursor, limit: raw.i64) -> Buffer | None:
    """Return None if the body exceeds `limit`. For a later batch in Kafka's format, a guess is enough."""
    stored = batch.view[batch.at + _HEADER_SIZE : batch.at + batch.size]
    if batch.magic == _MAGIC:
        return decompress(batch.codec, stored) if plain_size(batch.codec, stored) <= limit else None
    if batch.at and is_probably_larger(batch.size, limit):
        return None
    return decompress_up_to(KAFKA_CODECS[batch.codec], stored, limit)


class _Source:
    """A buffer with the uncompressed bodies of consecutive batches that have the same format and leader epoch."""

    view: memoryview
    data: raw.Bytes
    end: raw.i64
    widest: raw.i64
    epoch: int


class RecordSequence:
    """The records of validated batches. A loop over them reuses memory. After `load`, threads may share it.

    Attributes:
        size: The size of the batches that `load` has accepted.
        next_offset: The offset after them.
    """

    def __init__(self, record_type: Callable[..., Any], topic: Any, partition: int) -> None:
        """Compiled, a `topic: str` would refuse a subclass, such as a member of a `StrEnum`."""
        self._record_type, self._topic, self._partition = record_type, topic, partition
        self._walker, self._headers = Walker(), HeaderDecoder()
        self._sources: list[_Source] = []
        self._wide_timestamps: dict[int, int] | None = None  # by row, those that may not fit into the table
        self._timestamp = 0
        self.count = self.size = self.next_offset = self._max_records = self._shared_magic = self._shared_epoch = 0
        self._is_loaded = False

    def load(
        self,
        data: Buffer,
        from_offset: raw.i64,
        max_records: raw.i64,
        max_first_bytes: raw.i64,
        max_bytes: raw.i64,
        check_crc: raw.Flag,
    ) -> None:
        """Add the records from `from_offset` on of the first batch, and of more until there are `max_records`.

        Stops at a batch that has an invalid header or checksum, or is too large: the first may decompress to
        `max_first_bytes`, and the others until the total is `max_bytes`. Raises `CorruptBatch` or `UnsupportedCodec`
        for an undecodable body, but keeps the earlier batches.
        """
        batch: BatchCursor = self._begin(data)
        self._max_records = min(max_records, _MAX_EXPECTED_RECORDS)
        while (self.count < max_records or not batch.at) and batch.read() and (not check_crc or batch.crc_matches()):
            if batch.count:
                plain = None
                if batch.codec:
                    plain = _decompressed(batch, max_bytes if batch.at else max_first_bytes)
                    if plain is None:
                        return
                    max_bytes -= max(len(plain), _MIN_COST)
                self._add(batch, plain, from_offset)
            batch.at += batch.size
            self.size, self.next_offset = batch.at, batch.next_offset

    def load_one(self, data: Buffer, plain: Buffer, from_offset: raw.i64) -> None:
        """Like `load`, for one verified batch whose uncompressed body is `plain`. Raises `CorruptBatch`."""
        batch: BatchCursor = self._begin(data)
        if not batch.read():
            raise CorruptBatch("the batch has an invalid header")
        if batch.count:
            self._add(batch, plain, from_offset)

    def _begin(self, data: Buffer) -> BatchCursor:
        if self._is_loaded:  # another thread may be reading the table
            raise RuntimeError("the sequence is already loaded")
        self._is_loaded = True
        return BatchCursor(data)

    def _add(self, batch: BatchCursor, plain: Buffer | None, from_offset: raw.i64) -> None:
        walker: Walker = self._walker
        view = batch.view if plain is None else memoryview(plain)
        if plain is None:
            at: raw.i64 = batch.at
            walker.start(batch.data, at + _HEADER_SIZE, at + batch.size, batch.magic, batch.count, batch.delta)
        else:
            walker.start(raw.bytes_of(view), 0, len(view), batch.magic, batch.count, batch.delta)
        if walker.problem or batch.count > walker.end - walker.begin:  # the count must not decide the table's size
            check_count(batch.count)
            raise CorruptBatch(f"{walker.end - walker.begin} bytes cannot hold {batch.count} records")
        first: raw.i64 = self.count
        if first + batch.count > walker.capacity:
            # The remaining batches are probably like this one.
            expected: raw.i64 = min((batch.end - batch.at) // batch.size * batch.count, self._max_records)
            walker.reserve(max(batch.count + max(first, expected), 2 * walker.capacity), first)
        rows: raw.i64 = walker.read(first)
        if not rows:
            walker.check()
        if batch.offset < from_offset:
            skipped: raw.i64 = 0
            while skipped < rows and batch.offset + walker.offsets[first + skipped] < from_offset:
                skipped += 1
            rows -= skipped
            walker.drop(first, skipped, rows)
        if plain is not None or batch.magic != self._shared_magic or batch.epoch != self._shared_epoch:
            source: _Source = _Source.__new__(_Source)
            source.view, source.data, source.end = view, walker.data, len(view)
            source.widest, source.epoch = walker.widest, batch.epoch
            self._sources.append(source)
            self._last_source: _Source = source  # usually the only one, and faster to reach
            self._last_source_row: raw.i64 = first
            self._shared_magic, self._shared_epoch = batch.magic if plain is None else 0, batch.epoch
        self._complete_rows(walker, batch, first, rows)
        self.count += rows

    def _complete_rows(self, table: Walker, batch: BatchCursor, first: raw.i64, rows: raw.i64) -> None:
        """Replace the deltas with absolute numbers, and name the source."""
        source: raw.i64 = len(self._sources) - 1
        offset: raw.i64 = batch.offset
        base: raw.i64 = batch.timestamp
        limit: raw.i64 = _ADDABLE if -_ADDABLE < base < _ADDABLE else 0
        row: raw.i64
        for row in range(first, first + rows):
            table.tags[row] = source
            table.offsets[row] += offset
            delta: raw.i64 = table.timestamps[row]
            if -limit < delta < limit:
                table.timestamps[row] = base + delta
            else:
                self._wide_timestamps = self._wide_timestamps or {}
                self._wide_timestamps[row] = sum((base, delta))  # with Python's integers

    def record(self, row: raw.i64) -> Any:
        if not 0 <= row < self.count:
            raise IndexError("record index out of range")
        table: Walker = self._walker
        source: _Source = self._last_source if row >= self._last_source_row else self._sources[table.tags[row]]
        data: raw.Bytes = source.data
        if raw.HAS_HINTS and row + _RECORDS_AHEAD < self.count:
            self._prefetch(table, data, row + _RECORDS_AHEAD)
        size: raw.i64 = table.key_sizes[row]
        key = None if size < 0 else raw.bytes_at(data, table.keys[row], size)
        size = table.value_sizes[row]
        value = None if size < 0 else raw.bytes_at(data, table.values[row], size)
        size = table.header_counts[row]
        headers = self._headers.decode(data, table.headers[row], source.end, size, source.widest) if size else ()
        timestamp: Any = self._timestamp  # consecutive records often have the same one, and share the object
        known: raw.i64 = timestamp
        if known != table.timestamps[row]:
            timestamp = table.timestamps[row]
            self._timestamp = timestamp
        if self._wide_timestamps is not None:
            timestamp = self._wide_timestamps.get(row, timestamp)
        offset: raw.i64 = table.offsets[row]
        return self._record_type(self._topic, self._partition, offset, timestamp, key, value, headers, source.epoch)

    def _prefetch(self, table: Walker, data: raw.Bytes, row: raw.i64) -> None:
        """The batches have left the CPU's cache since they were validated."""
        raw.prefetch(data, table.values[row], table.value_sizes[row])
        if table.key_sizes[row] > 0:
            raw.prefetch(data, table.keys[row], 0)
        if table.header_counts[row]:
            raw.prefetch(data, table.headers[row], 0)

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self.record(row) for row in range(self.count)[index]]
        at: raw.i64 = index
        return self.record(at + self.count if at < 0 else at)
