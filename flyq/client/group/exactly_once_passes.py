"""Adds passes to exactly-once runs. Like `passes.py`, it adds no rule."""

from __future__ import annotations

from contextvars import copy_context
from typing import TYPE_CHECKING

from flyq.client.group.assignment import CommitTracker
from flyq.client.group.exactly_once import ExactlyOnceRunner
from flyq.client.group.outputs import OutputTracker
from flyq.client.group.passes import Pass, PassRunner, Polled
from flyq.client.handlers.call import Call, Series
from flyq.client.producer.attempt import current_output
from flyq.host import accelerator

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.client.group import _runner


class ExactlyOncePassRunner(PassRunner, ExactlyOnceRunner):
    """An `ExactlyOnceRunner` that calls handlers in passes."""

    def _rest_of_series(self, tracker: CommitTracker, call: Call, series: Series) -> Series:
        """Continue the series while there is room for its output."""
        assert isinstance(tracker, OutputTracker)
        while True:
            self._keep_output(tracker, call)
            if self._outputs.size >= self._max_output_bytes or next(series, None) is None:
                return
            # Attempts cannot share this, or a send from a leftover task would join another record's output.
            call.sends = self._new_sends()
            current_output.set(call.sends)
            call.context = copy_context()
            yield call

    def _new_store(self, current: Pass, call: Call, polled: Polled) -> _runner.Store:
        tracker, keeps_records = polled.tracker, self._settings.dead_letter_topic is not None
        assert isinstance(tracker, OutputTracker)
        ready = self._outputs.ready_queue(tracker)
        unfinished = None if ready is None else tracker.in_order_from(call.record.offset)
        return _runner.OutputStore(tracker, unfinished, self._outputs, ready, self._max_output_bytes, keeps_records)
