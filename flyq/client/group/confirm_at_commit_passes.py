"""Adds passes to runs with `confirm="commit"`. Like `passes.py`, it adds no rule."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flyq.client.group.confirm_at_commit import ConfirmAtCommitRunner
from flyq.client.group.passes import Pass, PassRunner, Polled
from flyq.client.handlers.call import Call
from flyq.host import accelerator

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.client.group import _runner


class ConfirmAtCommitPassRunner(PassRunner, ConfirmAtCommitRunner):
    """A `ConfirmAtCommitRunner` that calls handlers in passes."""

    def _new_store(self, current: Pass, call: Call, polled: Polled) -> _runner.Store:
        unfinished = polled.tracker.in_order_from(call.record.offset)
        return _runner.SendsStore(polled.tracker, unfinished, self._settings.producer, self.attempts.finished_sends)
