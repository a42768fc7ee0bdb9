"""Iterates over decoded records without updating positions and group offsets for each one.

Code that reads or changes positions or group offsets first calls `PartitionState.close_cursor`, which applies the
cursor's progress. The consumer then repeats all its checks for the next record and opens another cursor. The cursor
itself checks only the two things that can change while the event loop is not running: the time, and the snapshot of the
assignment (`view`) that the heartbeat thread publishes (O3).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from flyq.client.records import ConsumerRecord
from flyq.host import raw
from flyq.host.clock import BOOT_CLOCK
from flyq.records.decoding.sequence import RecordSequence

_CLOCK = BOOT_CLOCK
_REPORT_SECONDS = 0.001
"""Seconds between the cursor's progress reports to the group member, which enforces `max_poll_interval_ms`."""


class Member(Protocol):
    """The part of a group membership that a cursor uses."""

    @property
    def view(self) -> object: ...

    def mark_busy(self, since: float) -> None:
        """Report that the application has been processing records since this time."""


class Cursor:
    """Yields `records[at:]`.

    With a `member`, iteration stops once the assignment changes (`member.view` is no longer `view`), or at the time
    `until`, when the group session expires.
    """

    def __init__(
        self,
        records: Sequence[ConsumerRecord] | RecordSequence,
        at: raw.i64,
        member: Member | None = None,
        view: object = None,
        until: raw.Seconds = 0.0,
    ) -> None:
        self._records: Any = records
        self._sequence: RecordSequence | None = self._records if type(self._records) is RecordSequence else None
        self._at, self._end = at, len(records)
        self._member: Any = member
        self._view, self._until, self._report_at = view, until, 0.0
        self._is_stopped = False
        self._stops: list[int] = []  # where a stopped iteration ends; the first thread to append decides

    def __iter__(self) -> Cursor:
        return self

    def __next__(self) -> ConsumerRecord:
        record = self.take()
        if record is None:
            raise StopIteration
        return record  # type: ignore[no-any-return]

    def take(self) -> Any:
        """Return the next record and count it as yielded, or return None if the iteration must stop."""
        at: raw.i64 = self._at
        if at >= self._end or (self._member is not None and not self._is_assigned()):
            return None
        # Build the record before counting it, or an interruption in between would skip it.
        record = self._records[at] if self._sequence is None else self._sequence.record(at)
        if self._at != at:  # a signal handler has taken it meanwhile
            return self.take()
        # This needs no lock: either `stop` sees the increment, or this sees the flag.
        self._at = at + 1
        if self._is_stopped:
            self._stops.append(at)
            if self._stops[0] <= at:
                return None
        return record

    def _is_assigned(self) -> raw.Flag:
        if self._is_stopped:
            return False
        now: raw.Seconds = raw.clock_seconds(_CLOCK)
        if now >= self._report_at:
            self._report_at = now + _REPORT_SECONDS
            self._member.mark_busy(now)  # reports progress, which restarts the `max_poll_interval_ms` timer
            now = raw.clock_seconds(_CLOCK)
        return self._member.view is self._view and now < self._until

    def stop(self) -> int:
        """End the iteration, from any thread. Return the index of the first record that was not yielded."""
        self._is_stopped = True
        self._stops.append(self._at)
        return self._stops[0]
