"""Gives each attempt of an exactly-once run its own buffer for sends, and keeps those of the attempts that succeed."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Token, copy_context
from typing import Any, NamedTuple

from flyq.client.group.exactly_once.outputs import Outputs, OutputTracker, RecordOutput
from flyq.client.handler_batches import HandlerBatch
from flyq.client.handlers.call import Call, Series
from flyq.client.handlers.output.buffered_sends import BufferedSends
from flyq.client.producer.transactions.attempt import current_output
from flyq.client.producer.transactions.send_buffer import SendBuffer
from flyq.host import raw
from flyq.model.errors import FlyqError


class OutputTarget(NamedTuple):
    """Where the attempts of a run send.

    Attributes:
        producer: The handler's `producer` argument, or None.
        max_bytes: The size of `outputs` at which a series ends.
        keeps_records: Whether a dead letter may still replace a record's output.
    """

    outputs: Outputs
    buffer: SendBuffer
    producer: Any
    on_lost_output: Callable[[FlyqError], None]
    max_bytes: int
    keeps_records: bool


class OutputSeries(Series):
    """Continues `inner` while there is room for its output."""

    def __init__(self, inner: Series | None, target: OutputTarget, tracker: OutputTracker) -> None:
        self._inner = inner
        self._outputs, self._buffer, self._producer, self._on_lost_output, self._max_bytes, self._keeps_records = target
        self._tracker = tracker

    def begin(self, call: Call) -> Token[Any]:
        # Attempts cannot share this, or a send from a leftover task would join another record's output.
        call.sends = sends = BufferedSends(self._buffer, self._producer, self._on_lost_output)
        token = current_output.set(sends)
        call.context = copy_context()
        return token

    def keep(self, call: Call) -> None:
        """Move a successful attempt's records to `outputs`, unless they have been moved."""
        assert type(call.sends) is BufferedSends
        sends: BufferedSends = call.sends
        if not (records := sends.records):
            return
        sends.records = None
        record, sent = call.record, tuple(records)
        raw.untrack(sent)  # its content is immutable
        entry = RecordOutput(record.offset, record.leader_epoch, sent, sends.size)
        if type(record) is HandlerBatch:
            entry.batch_end, entry.leader_epoch = record.records[-1].offset, record.records[-1].leader_epoch
        elif self._keeps_records:
            entry.record = record
            entry.size += len(record.value or b"")
        self._outputs.add(self._tracker, entry)

    def advance(self, call: Call) -> bool:
        self.keep(call)
        if self._inner is None or self._outputs.size >= self._max_bytes or not self._inner.advance(call):
            return False
        self.begin(call)
        return True
