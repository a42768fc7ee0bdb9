"""Description in numbers, checkpoints."""

from __future__ import annotations

from flyq.storage.files.log_types import LogDescription, LogNumbers, SegmentDescription
from flyq.storage.log.log_index import LogIndex
from flyq.storage.segment.details import SegmentDetails, details_of
from flyq.storage.segment.segment import Segment


class LogUpkeep(LogIndex):
    """See `log.Log`."""

    def describe(self) -> LogDescription:
        """The log in numbers: segments, bytes, index density and staleness. No I/O."""
        segments = tuple(self._describe(segment) for segment in self._segments)
        return LogDescription(
            self._start,
            self._end,
            self._flushed,
            self._high_watermark,
            sum(segment.size for segment in segments),
            sum(segment.index_entries for segment in segments),
            sum(segment.index_bytes for segment in segments),
            sum(segment.stale for segment in segments),
            self._state.compacted_to,
            segments,
        )

    def numbers(self) -> LogNumbers:
        """The log in a few sums; no I/O."""
        segments = self._segments
        indexes = [segment.index for segment in segments]
        return LogNumbers(
            self.size_bytes,
            segments[-1].next_offset - segments[0].base_offset,
            len(indexes),
            sum([index.entries for index in indexes]),
            sum([index.size for index in indexes]),
        )

    def _describe(self, segment: Segment) -> SegmentDescription:
        index = segment.index
        return SegmentDescription(*segment.info, index.entries, index.size, index.tag, bool(self._why_stale(segment)))

    def segment_details(self, seconds: float) -> dict[int, SegmentDetails]:
        """Worker: by base offset, what the disk tells of each segment. Records are counted for so long at the most."""
        until = self._clock.monotonic() + seconds

        def go_on() -> bool:
            return self._clock.monotonic() < until

        compacted_to = self._state.compacted_to
        return {s.base_offset: details_of(self._fs, s, compacted_to, go_on) for s in self._segments}

    def checkpoint(self) -> None:
        """Worker: write pending index entries and, if it changed, the state with the recovery point, durably. Raises
        `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._check_usable()
            self._write_journal(1)
            state = self._present_state()
            if state == self._state:
                return
            try:
                self._save(state)
            except OSError as error:
                self._fail(error, "writing a checkpoint")
