"""The sends of a handler under `run(exactly_once=...)`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flyq.client.producer.failures.misuse import NOT_AWAITED, misuse
from flyq.client.producer.transactions.attempt import AttemptOutput, OutputBuffer, Send
from flyq.model.errors import FlyqError


class BufferedSends(AttemptOutput):
    """The sends of one attempt of an exactly-once run, which its producer buffers for a transaction."""

    def __init__(self, buffer: OutputBuffer, producer: Any, on_lost_output: Callable[[FlyqError], None]) -> None:
        AttemptOutput.__init__(self, buffer)
        self.producer = producer
        self.on_lost_output = on_lost_output
        self.records: list[Send] | None = None

    def needs_confirmation(self) -> bool:
        self.records, self.sends = self.sends, None
        if self.error is not None:
            raise self.error
        if self.unstarted:
            self.on_lost_output(misuse(NOT_AWAITED))
        self.on_late_send = self.on_lost_output
        return len(self.unchecked) > 0

    async def confirm(self) -> None:
        await self.buffer.check(self)
