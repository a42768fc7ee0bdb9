"""The records that one call of a handler has sent under `run(exactly_once=...)`. `send_buffer.py` adds them."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Protocol, TypeAlias

from flyq.client.producer.checked_record import CheckedRecord
from flyq.model.errors import FlyqError

Send: TypeAlias = CheckedRecord

OUTPUT_TOPIC = "output_topic"
"""The detail that names the topic in the error of a handler's send, if the topic cannot be used."""


class OutputBuffer(Protocol):
    async def check(self, attempt: AttemptOutput) -> None:
        """Validate the attempt's `unchecked` records."""


class AttemptOutput:
    """The records that one call of a handler has sent.

    Attributes:
        sends: The records sent so far, or None once the call has ended.
        unchecked: The records whose validation needs a metadata request.
        unstarted: One item for each send whose coroutine has not been awaited. Unlike a counter, it is thread-safe.
        error: The first failed send, which fails the attempt even if the handler catches it.
        on_late_send: Set once the call has succeeded. A later send would be missing from the record's output.
    """

    def __init__(self, buffer: OutputBuffer) -> None:
        self.buffer = buffer
        self.sends: list[Send] | None = []
        self.size = 0
        self.unchecked: list[Send] = []
        self.unstarted: list[None] = []
        self.error: FlyqError | None = None
        self.on_late_send: Callable[[FlyqError], None] | None = None


current_output: ContextVar[AttemptOutput | None] = ContextVar("flyq_output", default=None)
"""The output of the attempt to which the caller belongs. Tasks that a handler starts inherit it."""
