"""Where a partition's reported transaction markers are, so that a leader can tell which ones its log has lost (T11)."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from flyq.model.limits import MAX_ABORTS_PER_PARTITION

LogPosition: TypeAlias = tuple[int, int]
"""(leader epoch, offset). Positions compare in the order in which they were written, also across data losses."""
NO_POSITION: LogPosition = (-1, 0)


class ReportedAbort(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """An abort marker of this producer id and epoch, which ends at or before `end`."""

    producer_id: int
    producer_epoch: int
    end: LogPosition


class MarkerHistory(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The markers that a partition's leaders have reported.

    Attributes:
        end: Every reported marker ends at or before this position, which the whole ISR had reached.
        index: The highest Raft index of their decisions.
        aborts: The latest abort markers.
        older_aborts_end: Every other abort marker ends at or before this position.
    """

    end: LogPosition = NO_POSITION
    index: int = 0
    aborts: tuple[ReportedAbort, ...] = ()
    older_aborts_end: LogPosition = NO_POSITION

    def with_marker(self, end: LogPosition, index: int, abort: ReportedAbort | None) -> MarkerHistory:
        """Return the history after the report of a marker. `abort` is None for a commit marker."""
        aborts, older_end = self.aborts if abort is None else (*self.aborts, abort), self.older_aborts_end
        if len(aborts) > MAX_ABORTS_PER_PARTITION:
            aborts, older_end = aborts[1:], max(older_end, aborts[0].end)
        return MarkerHistory(max(self.end, end), max(self.index, index), aborts, older_end)

    def aborts_end(self, producer_id: int, producer_epoch: int) -> LogPosition:
        """Return a position at or before which all reported abort markers of this producer id and epoch end."""
        own = (a.end for a in self.aborts if (a.producer_id, a.producer_epoch) == (producer_id, producer_epoch))
        return max((self.older_aborts_end, *own))


NO_MARKERS = MarkerHistory()
