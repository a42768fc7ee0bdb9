"""The records that one call of a handler has sent under `run(exactly_once=...)`. `send_buffer.py` adds them."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, TypeAlias

import msgspec

from flyq.client.producer.checked_record import CheckedRecord
from flyq.model.errors import FlyqError

if TYPE_CHECKING:
    from flyq.client.producer.send_buffer import SendBuffer

Send: TypeAlias = CheckedRecord

OUTPUT_TOPIC = "output_topic"
"""The detail that names the topic in the error of a handler's send, if the topic cannot be used."""


class AttemptOutput(msgspec.Struct, eq=False):
    """The records that one call of a handler has sent.

    Attributes:
        sends: The records sent so far, or None once the call has ended.
        unchecked: The records whose validation needs a metadata request.
        unstarted: One item for each send whose coroutine has not been awaited. Unlike a counter, it is thread-safe.
        error: The first failed send, which fails the attempt even if the handler catches it.
        on_late_send: Set once the call has succeeded. A later send would be missing from the record's output.
    """

    buffer: SendBuffer
    sends: list[Send] | None = []
    size: int = 0
    unchecked: list[Send] = []
    unstarted: list[None] = []
    error: FlyqError | None = None
    on_late_send: Callable[[FlyqError], None] | None = None


current_output: ContextVar[AttemptOutput | None] = ContextVar("flyq_output", default=None)
"""The output of the attempt to which the caller belongs. Tasks that a handler starts inherit it."""
