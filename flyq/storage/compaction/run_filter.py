"""Compacts a run of small batches in one loop, as long as each is kept or removed whole. See `record_filter.py`."""

from __future__ import annotations

from collections.abc import Container
from typing import Any

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.records.batch_scan import BatchCursor
from flyq.records.builder import hole_batch
from flyq.records.formats.walker import Walker
from flyq.records.header import CRC_FROM, HEADER_SIZE, HOLE
from flyq.storage.compaction.key_table import KeyTable

_HEADER_SIZE, _CRC_FROM, _HOLE = HEADER_SIZE, CRC_FROM, HOLE
_MAX_RECORDS = 8  # a larger batch usually loses only some records, and would be looked up twice


class FilteredRun:
    """What remains of the first batches of a verified run.

    It ends at the offset `limit`, at another leader epoch, at a batch that must be rewritten or keep only its header,
    and at one that is large, compressed, malformed or part of a transaction. The other arguments, and the attributes
    that are not listed, are those of `CompactionFilter`.

    Attributes:
        size: The size of those batches, which may be 0.
        parts: Up to three pairs (bytes, whether they are unchanged): a leading hole, everything from the first kept
            batch to the last, and a trailing hole. Those holes are separate because they may merge with their
            neighbours.
    """

    def __init__(
        self,
        table: KeyTable,
        run: Buffer,
        limit: raw.i64,
        expired: raw.i64,
        protected: Container[int],
        evicted: Container[int],
    ) -> None:
        self.size = self.records_before = self.records_after = self.tombstone_horizon = 0
        self.last_tombstone = -1
        self.parts: list[tuple[bytes, bool]] = []
        batch: BatchCursor = BatchCursor(run)
        if not batch.read():
            return
        self._expired, self._protected, self._evicted, self._epoch = expired, protected, evicted, batch.epoch
        self._not_evicted: set[int] = set()  # a cache, because `evicted` is slow
        self._middle: list[bytes] = []
        self._is_unchanged = True
        self._hole_start = self._hole_end = batch.offset
        self._original_hole = -1  # the position of the pending hole, if it is one batch that was a hole already
        self._template: Any = None
        while table.start_batch(batch, limit) and batch.epoch == self._epoch and batch.offset == self._hole_end:
            if not (self._add_hole(batch) if batch.attributes & _HOLE else self._add_records(table, batch)):
                break
            self._hole_end = batch.next_offset
            batch.at += batch.size
        self.size = batch.at
        if self._middle:
            self.parts.append((b"".join(self._middle), self._is_unchanged))
        if self._hole_start < self._hole_end:
            self.parts.append((self._encode_hole(batch), self._original_hole >= 0))

    def _add_hole(self, batch: BatchCursor) -> raw.Flag:
        if batch.body_size or raw.i64_at(batch.data, batch.at + 35):  # the maximum timestamp
            return False
        self._original_hole = batch.at if self._hole_start == batch.offset else -1
        return True

    def _add_records(self, table: KeyTable, batch: BatchCursor) -> raw.Flag:
        """Keep or remove a batch. Return False, without a change, if it needs something else."""
        walker: Walker = table.walker
        if not 0 < batch.count <= _MAX_RECORDS or not table.read_keys(walker):
            return False
        kept: raw.i64 = batch.count
        horizon: raw.i64 = self.tombstone_horizon
        last_tombstone: raw.i64 = self.last_tombstone
        row: raw.i64
        for row in range(batch.count):
            if walker.key_sizes[row] < 0:
                continue
            offset: raw.i64 = batch.offset + walker.offsets[row]
            if table.is_superseded(row, offset, 0):
                kept -= 1
            elif walker.value_sizes[row] < 0 and offset < self._expired:
                kept, horizon = kept - 1, offset + 1
            elif walker.value_sizes[row] < 0:
                last_tombstone = offset
        if kept == batch.count:
            self._keep(batch)
        elif kept or self._needs_header(batch):
            return False
        else:
            self._original_hole = -1
        self.records_before += batch.count
        self.records_after += kept
        self.tombstone_horizon, self.last_tombstone = horizon, last_tombstone
        return True

    def _needs_header(self, batch: BatchCursor) -> raw.Flag:
        if batch.offset in self._protected:
            return True
        producer: Any = raw.i64_at(batch.data, batch.at + 43)
        if producer not in self._not_evicted:
            if producer in self._evicted:
                return True
            self._not_evicted.add(producer)
        return False

    def _keep(self, batch: BatchCursor) -> None:
        if self._hole_start < batch.offset and self._middle:
            self._middle.append(self._encode_hole(batch))
            self._is_unchanged &= self._original_hole >= 0
        elif self._hole_start < batch.offset:
            self.parts.append((self._encode_hole(batch), self._original_hole >= 0))
        self._middle.append(raw.bytes_at(batch.data, batch.at, batch.size))
        self._hole_start = batch.next_offset

    def _encode_hole(self, batch: BatchCursor) -> bytes:
        if self._original_hole >= 0:
            return raw.bytes_at(batch.data, self._original_hole, _HEADER_SIZE)
        if self._template is None:  # changing a hole's offsets is much faster than building another
            self._template = hole_batch(0, 0, self._epoch)
        hole: raw.Output = raw.output_of(self._template)
        raw.set_i64(hole, 0, self._hole_start)
        raw.set_i32(hole, 23, self._hole_end - self._hole_start - 1)
        raw.set_i32(hole, 17, raw.crc32c_at(hole, _CRC_FROM, _HEADER_SIZE - _CRC_FROM))
        return raw.bytes_at(hole, 0, _HEADER_SIZE)
