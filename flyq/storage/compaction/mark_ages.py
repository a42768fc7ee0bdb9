"""Lets tombstones expire although the times of their compaction marks are in the future. No I/O.

Either the clock was ahead when such a mark was made, or it is behind now. So the stored time is kept, and the mark ages
by the monotonic clock from when this process first saw it. That age is never too high.
"""

from __future__ import annotations

from itertools import accumulate

from flyq.storage.compaction.strategy import Marks, marks_after


class MarkAges:
    """When each mark of one log was first seen, in monotonic milliseconds."""

    __slots__ = ("_first_seen",)

    def __init__(self) -> None:
        self._first_seen: dict[tuple[int, int], int] = {}

    def corrected(self, marks: Marks, now_ms: int, monotonic_ms: int) -> Marks:
        """Return the marks, with each future time replaced by the time at which the mark was first seen."""
        self._first_seen = seen = {mark: self._first_seen.get(mark, monotonic_ms) for mark in marks}
        return tuple(
            (offset, time_ms if time_ms <= now_ms else now_ms - (monotonic_ms - seen_ms))
            for (offset, time_ms), seen_ms in seen.items()
        )

    def after_pass(
        self, marks: Marks, removed_below: int, cleaned_to: int, now_ms: int, monotonic_ms: int, *, has_tombstones: bool
    ) -> Marks:
        """Return the marks to store, like `marks_after`. Their corrected times decide which marks are merged."""
        corrected, stored = self.corrected(marks, now_ms, monotonic_ms), dict(marks)
        offsets = dict(marks_after(corrected, removed_below, cleaned_to, now_ms, has_tombstones=has_tombstones))
        return tuple(zip(offsets, accumulate((stored.get(offset, now_ms) for offset in offsets), max), strict=True))
