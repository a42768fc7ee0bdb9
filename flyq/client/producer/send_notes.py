"""Tells `FailedRecords` who sends, without doing so for every record of the same sender."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from flyq.host import raw

if TYPE_CHECKING:
    from flyq.client.producer.send_periods import SendPeriod


class SendNotes:
    """Calls `note_send`, unless the last call came from the same context. Each thread and task has its own."""

    __slots__ = ("_mark", "_note_send")

    def __init__(self, note_send: Callable[[], SendPeriod | None] | None) -> None:
        self._note_send = note_send
        self._mark: object = None

    def note(self) -> SendPeriod | None:
        """Call this in the sender's thread or task, before its record can fail. Returns the result of any call."""
        if self._note_send is None or raw.is_marked_context(self._mark):
            return None
        self._mark = raw.context_mark()  # set first, because a flush may forget it during the call
        try:
            return self._note_send()
        except BaseException:
            self._mark = None
            raise

    def forget_context(self) -> None:
        """Make the next send count, whoever makes it."""
        self._mark = None
