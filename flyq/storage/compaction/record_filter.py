"""Decides which records and batches survive compaction (S8). No I/O.

- A record is removed if its key has a newer record, or if it is an expired tombstone.
- A batch keeps its offsets, leader epoch and producer fields. An emptied batch becomes a hole: a batch with no records
  and no producer. Adjacent holes of one epoch are merged. Every offset therefore stays covered by a batch.
- The last batches of each unexpired producer keep their batch headers even if no record remains, so that retries can
  still be deduplicated (P2).
- Records without a key and batches that cannot be decoded are unchanged.
- Aborted batches are emptied, and data batches lose their transactional flag. A transaction marker expires like a
  tombstone (T9).
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Container, Sequence
from contextlib import ExitStack
from itertools import compress
from typing import NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.records.builder import hole_batch
from flyq.records.decoding.slices import body_in_place, open_slices
from flyq.records.header import BatchHeader, parse_header
from flyq.records.markers import is_marker, is_transactional_data, without_transaction
from flyq.records.rewriting.rewrite import emptied_batch, filter_body
from flyq.records.rewriting.slice_filter import filter_slices
from flyq.storage.compaction.key_map import KeyMap, Latest
from flyq.storage.compaction.run_filter import FilteredRun

_MAX_HOLE_OFFSETS = 2**31 - 1


class OutputBatch(NamedTuple):
    """A batch of the compacted log. `unchanged` means that it is byte-identical to the source batch."""

    base_offset: int
    next_offset: int
    max_timestamp: int
    data: Buffer
    unchanged: bool


class OutputRun(NamedTuple):
    """Consecutive batches of the compacted log. `unchanged` means that they are byte-identical to the source."""

    data: Buffer
    unchanged: bool


class CompactionFilter:
    """Filters consecutive batches. Pass them in order to `feed_run` or `feed`, then call `end`; all return output.

    Args:
        key_map: The latest offset of each key in the range not yet compacted, up to `below`.
        below: Only batches that start below this offset are compacted.
        expired: Tombstones below this offset are removed.
        protected: The base offsets of batches that must not become holes.
        log_start: Holes are not merged across this offset.
        evicted: The ids of producers evicted from the partition's producer state. Their batch headers are kept too.
            Otherwise a replica that catches up would mistake a retry for a new batch.
        is_aborted: Returns whether a transactional batch is aborted. If it is not, the batch is treated as committed.
        end: The end offset of the last segment being compacted. A transaction marker that ends there is kept.
    """

    def __init__(
        self,
        key_map: KeyMap,
        below: int,
        expired: int,
        protected: Collection[int],
        log_start: int = 0,
        evicted: Container[int] = (),
        is_aborted: Callable[[BatchHeader], bool] | None = None,
        end: int = -1,
    ) -> None:
        self.records_before = self.records_after = 0
        self.tombstone_horizon = 0
        """The offset after the last expired tombstone or marker that was removed, or 0 if there was none."""
        self.last_tombstone = -1
        """The offset of the last tombstone or marker that was kept."""
        self._key_map = key_map
        self._compact_below = below
        self._tombstones_expired_below = expired
        self._protected_offsets = protected
        self._evicted = evicted
        self._is_aborted = is_aborted
        self._end = end
        self._log_start = log_start
        self._hole: tuple[int, int, int] | None = None
        """The first offset, next offset and leader epoch of the pending hole, which later batches may still extend."""
        self._original_hole: Buffer | None = None
        """The original bytes of the pending hole, if it is unchanged from the source."""

    def feed_run(self, run: memoryview) -> tuple[int, Sequence[OutputBatch | OutputRun]]:
        """Like `feed`, for one or more batches at the start of `run`. Also returns the size of those batches."""
        header = parse_header(run)
        limit, expired = self._merge_limit(header.base_offset), self._tombstones_expired_below
        if filtered := self._key_map.filter_run(run, limit, expired, self._protected_offsets, self._evicted):
            return filtered.size, self._emit_run(filtered)
        size = header.size
        return size, self.feed(header, run[:size])

    def _merge_limit(self, start: int) -> int:
        """Return the offset up to which the batches from `start` are compacted, and their holes can all be merged."""
        limit = min(self._compact_below, (start if self._hole is None else self._hole[0]) + _MAX_HOLE_OFFSETS)
        return self._log_start if start < self._log_start < limit else limit

    def _emit_run(self, filtered: FilteredRun) -> list[OutputBatch | OutputRun]:
        self.records_before += filtered.records_before
        self.records_after += filtered.records_after
        self.tombstone_horizon = max(self.tombstone_horizon, filtered.tombstone_horizon)
        self.last_tombstone = max(self.last_tombstone, filtered.last_tombstone)
        written: list[OutputBatch | OutputRun] = []
        for data, unchanged in filtered.parts:
            header = parse_header(data)
            if header.is_hole:
                written += self._extend_hole(header, data if unchanged else None)
            else:
                written += [*self.end(), OutputRun(data, unchanged)]
        return written

    def feed(self, header: BatchHeader, batch: memoryview) -> list[OutputBatch]:
        """Filter the next batch, whose checksum the caller has verified. Raises `RecordTooLarge`."""
        if header.base_offset >= self._compact_below:
            return self._emit(header, batch, unchanged=True)
        if header.is_hole:
            return self._extend_hole(header, bytes(batch))
        if is_marker(header):
            return self._filter_marker(header, batch)
        if is_transactional_data(header):
            return self._resolve(header, batch)
        if header.record_count == 0:
            if self._keeps_header(header):
                return self._emit(header, batch, unchanged=True)
            return self._extend_hole(header)
        self.records_before += header.record_count
        return self._filter_records(header, batch)

    def _filter_marker(self, header: BatchHeader, batch: memoryview) -> list[OutputBatch]:
        """Remove a transaction marker if it has expired.

        A marker expires only after an earlier compaction pass has applied its outcome to the transaction's batches.
        Removing it raises `tombstone_horizon`, because a follower that has those batches but not the marker could never
        learn the outcome.

        An expired marker is kept if it is the last batch, because some Kafka clients stall on a log that ends in holes
        (T10). Such a marker does not update `last_tombstone`, or it would trigger compaction repeatedly.
        """
        if header.base_offset >= self._tombstones_expired_below:
            self.last_tombstone = max(self.last_tombstone, header.base_offset)
        elif header.next_offset != self._end:
            self.tombstone_horizon = max(self.tombstone_horizon, header.next_offset)
            return self._extend_hole(header)
        return self._emit(header, batch, unchanged=True)

    def _resolve(self, header: BatchHeader, batch: memoryview) -> list[OutputBatch]:
        """Clear a batch's transactional flag, drop its records if it is aborted, and filter it like any other."""
        if self._is_aborted is None:
            raise ValueError(f"the outcome of the transactional batch at offset {header.base_offset} is unknown")
        if self._is_aborted(header):
            self.records_before += header.record_count
            batch = memoryview(emptied_batch(header))
        plain = without_transaction(batch)
        written = self.feed(parse_header(plain), memoryview(plain))
        return [out._replace(unchanged=False) if out.base_offset == header.base_offset else out for out in written]

    def _filter_records(self, header: BatchHeader, batch: memoryview) -> list[OutputBatch]:
        count, filtered = self._filter_in_place(header, batch) or self._filter_decoded(header, batch)
        self.records_after += count
        if filtered is not None:
            # Bytes 35 to 42 of the batch header hold the maximum timestamp.
            return self._emit(header, filtered, max_timestamp=int.from_bytes(filtered[35:43], "big"))
        if count:
            return self._emit(header, batch, unchanged=True)
        if self._keeps_header(header):
            return self._emit(header, emptied_batch(header))
        return self._extend_hole(header)

    def _filter_in_place(self, header: BatchHeader, batch: memoryview) -> tuple[int, bytearray | None] | None:
        """Like `_filter_decoded`, but return None if the batch is large or malformed."""
        body = body_in_place(batch, header)
        if body is None or (latest := self._key_map.latest_in_body(header, body)) is None:
            return None
        kept = self._kept_records(header, latest)
        count = kept.count(1)
        if count in (0, header.record_count):
            return count, None
        return count, filter_body(header, body, kept)

    def _filter_decoded(self, header: BatchHeader, batch: memoryview) -> tuple[int, bytearray | None]:
        """Return the number of records that are kept, and the new batch unless those are all or none."""
        with ExitStack() as stack:
            try:
                slices = stack.enter_context(open_slices(batch, header))
            except (CorruptBatch, UnsupportedCodec):  # the producer sent an undecodable body; keep it
                return header.record_count, None
            # A slice is a run of consecutive records. A large batch is decoded one slice at a time.
            kept = b"".join(self._kept_records(header, self._key_map.latest_in_slice(part)) for part in slices)
            count = kept.count(1)
            if count in (0, header.record_count):
                return count, None
            return count, filter_slices(batch, header, slices, array("i", compress(range(len(kept)), kept)))

    def _kept_records(self, header: BatchHeader, latest: Latest) -> bytearray:
        """Return a byte for each record: 1 if it is the latest of its key and not an expired tombstone, else 0."""
        kept, tombstones = latest
        for number, delta in tombstones:
            offset = header.base_offset + delta
            if offset < self._tombstones_expired_below:
                self.tombstone_horizon = max(self.tombstone_horizon, offset + 1)
                kept[number] = 0
            else:
                self.last_tombstone = max(self.last_tombstone, offset)
        return kept

    def _keeps_header(self, header: BatchHeader) -> bool:
        return header.base_offset in self._protected_offsets or header.producer_id in self._evicted

    def _emit(
        self, header: BatchHeader, data: Buffer, *, unchanged: bool = False, max_timestamp: int = -1
    ) -> list[OutputBatch]:
        timestamp = header.max_timestamp if max_timestamp < 0 else max_timestamp
        output = tuple.__new__(OutputBatch, (header.base_offset, header.next_offset, timestamp, data, unchanged))
        return [output] if self._hole is None else [*self.end(), output]

    def _extend_hole(self, header: BatchHeader, original: bytes | None = None) -> list[OutputBatch]:
        """Add a batch's offsets to the pending hole, or start one. `original` is the batch, if it is already a hole."""
        hole, out = self._hole, []
        if hole is not None and (
            hole[2] != header.leader_epoch
            or header.base_offset == self._log_start
            or header.next_offset - hole[0] > _MAX_HOLE_OFFSETS
        ):
            out = self.end()
            hole = None
        first = header.base_offset if hole is None else hole[0]
        self._hole = (first, header.next_offset, header.leader_epoch)
        self._original_hole = original if hole is None else None
        return out

    def end(self) -> list[OutputBatch]:
        """Finish and return the pending hole, if any."""
        if self._hole is None:
            return []
        first, next_offset, epoch = self._hole
        self._hole = None
        data = self._original_hole or hole_batch(first, next_offset - 1, epoch)
        return [OutputBatch(first, next_offset, 0, data, self._original_hole is not None)]
