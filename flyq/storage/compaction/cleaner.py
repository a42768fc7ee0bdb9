"""One compaction pass: map the keys of the dirty section, then write replacement segments (S8).

The dirty section is the part of the log that has not been compacted yet. The key map holds each key's latest offset.

A pass runs in a worker without locks: sealed segments below the high watermark are never modified, only replaced.
`Log.swap` installs the result if the source segments are unchanged. Memory use is the key map plus I/O buffers.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Collection, Container, Iterator, Sequence

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptBatch, NotReady, StorageFull, UnsupportedCodec
from flyq.records.decoding.slices import Slice, body_in_place, open_slices
from flyq.records.header import BatchHeader, parse_header
from flyq.records.markers import is_transactional_data
from flyq.records.reader import record_offsets
from flyq.records.rewriting.rewrite import emptied_batch
from flyq.storage.compaction.key_map import MAX_KEY_MAP_OFFSETS, KeyMap, slots_for
from flyq.storage.compaction.record_filter import CompactionFilter, OutputBatch
from flyq.storage.compaction.strategy import fits
from flyq.storage.compaction.swap_writer import SwapWriter
from flyq.storage.files.failures import storage_error
from flyq.storage.segment.epochs import LeaderEpochCache, epoch_check
from flyq.storage.segment.scan import BASE_OFFSET, Damage, scan_runs
from flyq.storage.segment.segment import Segment, corrupt

_MAX_SEGMENT_OFFSETS = 2**31
"""The most offsets in one segment, so that relative offsets fit in 32 bits."""
MAX_RUN_BATCHES = 512
"""The most batches that are processed between two calls of the throttle."""


class CompactionAborted(Exception):
    """The pass was cancelled, because its segments are no longer part of the log."""


class PassSource(msgspec.Struct, frozen=True):
    """The state of a log at the start of a pass.

    Attributes:
        segments: The segments that may be compacted.
        generation: The log's generation, which changes when the log is truncated or reset.
        compacted_to: The first offset that has not been compacted.
        tombstones_expired_below: Tombstones below this offset are removed.
        protected_offsets: The base offsets of each producer's last batches, whose headers must be kept (P2).
        evicted_producers: The ids of producers evicted from the producer table. Their batch headers are kept too.
        min_free_bytes: The disk space that must remain free.
        new_segment: Creates the segment object for a replacement with the given base offset.
        is_aborted: Returns whether a batch's transaction was aborted. Every transaction in `segments` has ended,
            because they are below the last stable offset (T9).
    """

    fs: FileSystem
    directory: str
    segments: tuple[Segment, ...]
    generation: int
    epochs: LeaderEpochCache
    compacted_to: int
    log_start: int
    tombstones_expired_below: int
    protected_offsets: Collection[int]
    evicted_producers: Container[int]
    segment_bytes: int
    min_free_bytes: int
    new_segment: Callable[[int], Segment]
    is_aborted: Callable[[BatchHeader], bool]


class PreparedSwap(msgspec.Struct, eq=False):
    """A new segment, written durably to files with the suffix `.swap`, that is ready to replace its `sources`.

    `horizon` is the offset after the last expired tombstone or transaction marker that was removed, or 0. `swapped` is
    None until the swap has been attempted, and then says whether the segment was installed.
    """

    sources: tuple[Segment, ...]
    segment: Segment
    generation: int
    horizon: int
    swapped: bool | None = None
    trimmed_to: int = 0
    """For a result of `trim`, the log start offset below which the batches were emptied (S7). Otherwise 0."""
    resolved_to: int = 0
    """For a result of `rewrite`, the offset below which no batch is transactional after the swap (T9). Otherwise 0."""


class PassReport(msgspec.Struct):
    """Statistics of a pass. The segment counts and sizes cover only the segments that were replaced."""

    read_bytes: int = 0
    written_bytes: int = 0
    records_before: int = 0
    records_after: int = 0
    keys: int = 0
    segments_before: int = 0
    segments_after: int = 0
    size_before: int = 0
    size_after: int = 0


class CompactionPass:
    """One pass over a log.

    Call `build_key_map`, then swap in each result of `rewrite` before requesting the next, then call
    `LogCompaction.save_progress`.

    `budget` limits the key map's size in bytes. If the keys do not fit, the pass covers part of the dirty section and
    the next pass continues from there. `pace` is a throttling callback: it receives the number of bytes read or
    written, and may block, or raise to cancel the pass.

    Methods raise `CompactionAborted`, `CorruptLog`, `StorageFull`, `StorageFailed`, `RecordTooLarge`.
    """

    def __init__(self, source: PassSource, budget: int, salt: bytes, pace: Callable[[int], None]) -> None:
        self.source = source
        self.report = PassReport()
        self.last_tombstone = -1
        """The offset of the last tombstone or transaction marker that was kept."""
        self.end_offset = max(source.compacted_to, source.segments[0].base_offset)
        """The end of the range that this pass compacts. `build_key_map` advances it."""
        self._pace = pace
        self._dirty_bytes = sum(segment.size for segment in source.segments if segment.next_offset > self.end_offset)
        self.clean_bytes = sum(segment.size for segment in source.segments) - self._dirty_bytes
        """The size of the clean section when the pass started."""
        self._mapped_bytes = self._dirty_bytes
        """How much of the dirty section the pass covers. It is lowered if the key map fills."""
        span = min(max(source.segments[-1].next_offset - self.end_offset, 0), MAX_KEY_MAP_OFFSETS - 1)
        self._map = KeyMap(self.end_offset, slots_for(budget, span), salt)

    @property
    def generation(self) -> int:
        """The log's generation when the pass started."""
        return self.source.generation

    @property
    def tombstones_expired_below(self) -> int:
        """The offset below which tombstones are removed."""
        return self.source.tombstones_expired_below

    @property
    def remaining_bytes(self) -> int:
        """The size of the dirty section, reduced by the share of the pass that is done. Any thread may read it."""
        mapped = self._mapped_bytes
        to_read = self.clean_bytes + 2 * mapped
        return self._dirty_bytes - mapped * min(self.report.read_bytes, to_read) // (to_read or 1)

    # -- the keys -------------------------------------------------------------------------------------------

    def build_key_map(self) -> None:
        """Map the keys of the dirty section until the key map is full, and advance `end_offset` accordingly."""
        self._map_dirty_section()
        if self.end_offset < self.source.segments[-1].next_offset:
            self._mapped_bytes = min(self.report.read_bytes, self._dirty_bytes)

    def _map_dirty_section(self) -> None:
        start = self.end_offset
        for segment in self.source.segments:
            if segment.next_offset <= start:
                continue
            for run in self._runs(segment, max(start, segment.base_offset)):
                if not self._map_run(segment, run, start + MAX_KEY_MAP_OFFSETS - 1):
                    return

    def _map_run(self, segment: Segment, run: memoryview, limit: int) -> bool:
        """Add a run's keys to the key map. Return False at a batch that may not fit, or that ends after `limit`."""
        while run:
            size, next_offset = self._map.put_run(run, limit)
            if size:
                self._on_read(segment, size)
            else:
                header, batch = self._first_batch(segment, run)
                size, next_offset = len(batch), header.next_offset
                if next_offset > limit:
                    return False
                if not self._map_batch(header, batch):
                    if not len(self._map):
                        raise ValueError(
                            f"the key map of {self._map.size} bytes is too small for the keys of one batch"
                        )
                    return False
            self.report.keys = len(self._map)
            self.end_offset = next_offset
            run = run[size:]
        return True

    def _is_discarded(self, header: BatchHeader) -> bool:
        """Return whether the batch is transactional and its records must be dropped.

        That is the case if it was aborted, or if it is below the log start offset, where outcomes are no longer known.
        """
        if not is_transactional_data(header):
            return False
        try:
            return header.next_offset <= self.source.log_start or self.source.is_aborted(header)
        except NotReady:  # retention or a truncation changed the log during the pass
            raise CompactionAborted from None

    def _map_batch(self, header: BatchHeader, batch: memoryview) -> bool:
        """Add a batch's keys to the key map, or return False if they may not fit. An undecodable batch is skipped."""
        if not header.record_count or self._is_discarded(header):
            return True
        if (body := body_in_place(batch, header)) is not None and self._map.put_body(header, body):
            return True
        with contextlib.suppress(CorruptBatch, UnsupportedCodec), open_slices(batch, header) as slices:
            if len(slices) > 1 and not self._map.has_room(header.record_count):
                return False
            for batch_slice in slices:
                newest = _latest_offsets(batch_slice)
                if not self._map.has_room(len(newest)):
                    return False
                self._map.put(newest)
        return True

    # -- the segments ---------------------------------------------------------------------------------------

    def rewrite(self) -> Iterator[PreparedSwap]:
        """Yield the replacement segments in order.

        Small adjacent segments are merged. An unchanged segment is rewritten only as part of a merge.
        """
        remaining = [segment for segment in self.source.segments if segment.base_offset < self.end_offset]
        while remaining:
            sources, prepared = self._prepare(remaining)
            del remaining[: len(sources)]
            if prepared is not None:
                yield prepared

    def _prepare(self, remaining: list[Segment]) -> tuple[list[Segment], PreparedSwap | None]:
        """Compact as many of the oldest segments as fit into one. Return them and their replacement, if any."""
        source, sources = self.source, remaining[:1]
        record_filter = CompactionFilter(
            self._map,
            self.end_offset,
            source.tombstones_expired_below,
            source.protected_offsets,
            source.log_start,
            source.evicted_producers,
            self._is_discarded,
            source.segments[-1].next_offset,
        )
        writer = SwapWriter(
            source.fs, source.directory, remaining[0], source.new_segment(remaining[0].base_offset), self._on_write
        )
        with self._abandon_on_error(writer, remaining[0]):
            while True:
                self._check_disk_space(sources[-1].size)
                self._filter_segment(sources[-1], record_filter, writer)
                following = remaining[len(sources) : len(sources) + 1]
                if not following or not fits(
                    following[0].info, writer.size, remaining[0].base_offset, source.segment_bytes, _MAX_SEGMENT_OFFSETS
                ):
                    break
                writer.start_writing()
                sources += following
            for written in record_filter.end():
                writer.add(written)
            replacement = writer.finish()
        self.last_tombstone = max(self.last_tombstone, record_filter.last_tombstone)
        self._update_report(sources, record_filter, replacement)
        if replacement is None:
            return sources, None
        horizon, resolved_to = record_filter.tombstone_horizon, min(self.end_offset, replacement.next_offset)
        return sources, PreparedSwap(tuple(sources), replacement, source.generation, horizon, resolved_to=resolved_to)

    def _filter_segment(self, segment: Segment, record_filter: CompactionFilter, writer: SwapWriter) -> None:
        for run in self._runs(segment, segment.base_offset):
            position = 0
            while position < len(run):
                size, output = record_filter.feed_run(run[position:])
                self._on_read(segment, size)
                for written in output:
                    writer.add(written)
                position += size

    def trim(self, kept_bytes: int) -> PreparedSwap | None:
        """Empty the batches of the oldest segment that are below the log start offset, without compacting (S7).

        The batch headers are kept, because producer state is derived from them. `kept_bytes` is the disk space that the
        replacement segment needs.
        """
        source, segment = self.source, self.source.segments[0]
        self._check_disk_space(kept_bytes)
        writer = SwapWriter(
            source.fs, source.directory, segment, source.new_segment(segment.base_offset), self._on_write
        )
        with self._abandon_on_error(writer, segment):
            for header, batch in self._batches(segment):
                keep = header.next_offset > source.log_start or not header.record_count
                data = batch if keep else emptied_batch(header)
                writer.add(OutputBatch(header.base_offset, header.next_offset, header.max_timestamp, data, keep))
            replacement = writer.finish()
        if replacement is None:
            return None
        return PreparedSwap((segment,), replacement, source.generation, 0, trimmed_to=source.log_start)

    @contextlib.contextmanager
    def _abandon_on_error(self, writer: SwapWriter, first: Segment) -> Iterator[None]:
        """Remove the new segment's files after any error."""
        try:
            yield
        except OSError as error:
            with contextlib.suppress(OSError):
                writer.abandon()
            # A retired segment has been removed from the log, and the partition's directory may have been deleted too.
            if first.retired:
                raise CompactionAborted from None
            raise storage_error(error, f"rewriting a segment of {self.source.directory}") from error
        except BaseException:
            writer.abandon()
            raise

    def _check_disk_space(self, needed_bytes: int) -> None:
        """Raise `StorageFull` unless the new segment fits. The old segments use their space until the swap."""
        free = self.source.fs.disk_usage(self.source.directory).free
        if free < needed_bytes + self.source.min_free_bytes:
            raise StorageFull(
                f"rewriting a segment of {self.source.directory} needs {needed_bytes} bytes plus a reserve of "
                f"{self.source.min_free_bytes}; only {free} are free"
            )

    def _update_report(
        self, sources: Sequence[Segment], record_filter: CompactionFilter, new_segment: Segment | None
    ) -> None:
        report = self.report
        report.records_before += record_filter.records_before
        report.records_after += record_filter.records_after
        if new_segment is not None:
            report.segments_before += len(sources)
            report.segments_after += 1
            report.size_before += sum(segment.size for segment in sources)
            report.size_after += new_segment.size

    def _on_write(self, size: int) -> None:
        self.report.written_bytes += size
        self._pace(size)

    # -- reading --------------------------------------------------------------------------------------------

    def _on_read(self, segment: Segment, size: int) -> None:
        self.report.read_bytes += size
        self._pace(size)
        if segment.retired:
            raise CompactionAborted

    def _first_batch(self, segment: Segment, run: memoryview) -> tuple[BatchHeader, memoryview]:
        header = parse_header(run)
        size = header.size
        self._on_read(segment, size)
        return header, run[:size]

    def _batches(self, segment: Segment) -> Iterator[tuple[BatchHeader, memoryview]]:
        for run in self._runs(segment, segment.base_offset):
            position = 0
            while position < len(run):
                header, batch = self._first_batch(segment, run[position:])
                yield header, batch
                position += len(batch)

    def _runs(self, segment: Segment, start: int) -> Iterator[memoryview]:
        """Yield the verified batches whose base offset is at least `start` (S5), in runs.

        The caller reports its progress to `_on_read`, because a whole run can take too long to wait for the throttle.
        """
        epochs = self.source.epochs
        check = epoch_check(epochs)

        def limit_at(offset: int) -> int:
            epoch_end = epochs.span(offset)[1]
            return min(epoch_end, start) if offset < start else epoch_end

        try:
            first = segment.locate(start)
            expected = segment.base_offset + first.relative
            for position, fields, _, run in scan_runs(
                segment.file(), first.position, segment.size, expected, limit_at=limit_at, max_batches=MAX_RUN_BATCHES
            ):
                if reason := check(fields):
                    raise Damage(position, fields[BASE_OFFSET], reason)
                if fields[BASE_OFFSET] >= start:
                    yield run
                else:
                    self._on_read(segment, len(run))
        except Damage as damage:
            if segment.retired:
                raise CompactionAborted from None
            raise corrupt(segment, damage.offset, str(damage)) from None
        except FileNotFoundError:
            if segment.retired:
                raise CompactionAborted from None
            raise corrupt(segment, segment.base_offset, "the file is missing") from None
        except OSError as error:
            if error.errno == errno.EIO:
                raise corrupt(segment, segment.base_offset, f"disk read error: {error}") from error
            raise storage_error(error, f"reading {segment.path}") from error


def _latest_offsets(batch_slice: Slice) -> dict[bytes, int]:
    """Return the latest offset of each key in the slice."""
    header, columns, _ = batch_slice
    if columns.keys is None:
        return {}
    newest = dict(zip(columns.keys, record_offsets(header, columns), strict=True))
    newest.pop(None, None)
    return newest  # type: ignore[return-value]
