"""Where a partition's reported transaction markers are, so that a leader can tell which ones its log has lost (T11)."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from flyq.model.limits import MAX_MARKERS_PER_PARTITION

LogPosition: TypeAlias = tuple[int, int]
"""(leader epoch, offset). Positions compare in the order in which they were written, also across data losses."""
NO_POSITION: LogPosition = (-1, 0)


class ReportedMarker(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A marker of this producer id and epoch, which ends at or before `end`."""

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
        commits: The last commit marker of each of the latest producers.
    """

    end: LogPosition = NO_POSITION
    index: int = 0
    aborts: tuple[ReportedMarker, ...] = ()
    older_aborts_end: LogPosition = NO_POSITION
    commits: tuple[ReportedMarker, ...] = ()

    def with_marker(self, marker: ReportedMarker, index: int, *, commit: bool) -> MarkerHistory:
        """Return the history after the report of a marker, whose decision has the Raft `index`."""
        aborts, older_end, commits = self.aborts, self.older_aborts_end, self.commits
        if commit:
            others = (other for other in commits if other.producer_id != marker.producer_id)
            commits = (*others, marker)[-MAX_MARKERS_PER_PARTITION:]
        elif len(aborts := (*aborts, marker)) > MAX_MARKERS_PER_PARTITION:
            aborts, older_end = aborts[1:], max(older_end, aborts[0].end)
        return MarkerHistory(max(self.end, marker.end), max(self.index, index), aborts, older_end, commits)

    def aborts_end(self, producer_id: int, producer_epoch: int) -> LogPosition:
        """Return a position at or before which all reported abort markers of this producer id and epoch end."""
        return max(self.older_aborts_end, _last_end(self.aborts, producer_id, producer_epoch))

    def commit_end(self, producer_id: int, producer_epoch: int) -> LogPosition:
        """Return the position of the last commit marker of this producer id and epoch, or `NO_POSITION` if unknown."""
        return _last_end(self.commits, producer_id, producer_epoch)


def _last_end(markers: tuple[ReportedMarker, ...], producer_id: int, producer_epoch: int) -> LogPosition:
    ends = (m.end for m in markers if m.producer_id == producer_id and m.producer_epoch == producer_epoch)
    return max(ends, default=NO_POSITION)


NO_MARKERS = MarkerHistory()
