"""Iterates over decoded records without updating positions and group offsets for each one.

Code that reads or changes positions or group offsets first calls `PartitionState.close_cursor`, which applies the
cursor's progress. The consumer then repeats all its checks for the next record and opens another cursor. The cursor
itself checks only the two things that can change while the event loop is not running: the time, and the snapshot of the
assignment (`view`) that the heartbeat thread publishes (O3).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from operator import length_hint
from typing import TYPE_CHECKING, Protocol

from flyq.client.records import ConsumerRecord
from flyq.host import accelerator
from flyq.host.clock import boot_time

_REPORT_SECONDS = 0.001
"""Seconds between the cursor's progress reports to the group member, which enforces `max_poll_interval_ms`."""


class Member(Protocol):
    """The part of a group membership that a cursor uses."""

    @property
    def view(self) -> object: ...

    def mark_busy(self, since: float) -> None:
        """Report that the application has been processing records since this time."""


class PythonCursor:
    """Yields `records[at:]`.

    With a `member`, iteration stops once the assignment changes (`member.view` is no longer `view`), or at the time
    `until`, when the group session expires.
    """

    __slots__ = ("_end", "_member", "_pending", "_until", "_view")

    def __init__(
        self,
        records: Sequence[ConsumerRecord],
        at: int,
        member: Member | None = None,
        view: object = None,
        until: float = 0.0,
    ) -> None:
        self._pending = iter(records[at:])
        self._end = len(records)
        self._member = member
        self._view = view
        self._until = until

    def __iter__(self) -> Iterator[ConsumerRecord]:
        return self._pending if self._member is None else self._while_member(self._member)

    def _while_member(self, member: Member) -> Iterator[ConsumerRecord]:
        view = self._view
        while length_hint(self._pending):
            # Report progress, which restarts the `max_poll_interval_ms` timer.
            member.mark_busy(now := boot_time())
            deadline = min(now + _REPORT_SECONDS, self._until)
            if boot_time() >= self._until or member.view is not view:
                return
            for record in self._pending:
                yield record
                if boot_time() >= deadline or member.view is not view:
                    break

    def stop(self) -> int:
        """End the iteration, from any thread. Return the index of the first record that was not yielded."""
        self._end -= len(list(self._pending))  # draining a list iterator is atomic under the GIL
        return self._end


if TYPE_CHECKING or not accelerator.ENABLED:
    Cursor = PythonCursor

    def with_shortcut(generator: AsyncIterator[ConsumerRecord], current: list[Cursor]) -> AsyncIterator[ConsumerRecord]:
        """Return an iterator that behaves like `generator`.

        `current` must hold a cursor only while resuming the generator would just yield that cursor's next record.
        The compiled version then takes the record itself, which is faster.
        """
        return generator
else:
    from flyq.client.consumer import _cursor

    Cursor, with_shortcut = _cursor.Cursor, _cursor.Shortcut
