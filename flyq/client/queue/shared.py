"""The state that a worker's application thread shares with the heartbeat thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from flyq.client.events import EventKind, Notifier
from flyq.client.output_gate import NOT_ACCEPTED, OutputGate
from flyq.client.queue.held_accepts import HeldAccepts
from flyq.client.queue.locked_jobs import LockedJob
from flyq.client.queue.retentions import Retentions
from flyq.client.queue.shared_jobs import SharedJobs
from flyq.host.concurrency.tasks import report_failure
from flyq.model import errors
from flyq.model.errors import FlyqError

_FATAL_ERRORS = (
    errors.AuthenticationFailed,
    errors.InternalTopic,
    errors.InvalidRequest,
    errors.NotAuthorized,
    errors.WrongGroupType,
)


def is_fatal(error: FlyqError) -> bool:
    """Whether retrying cannot help until the request, credentials or configuration change."""
    return isinstance(error, _FATAL_ERRORS) or "cluster_replaced" in error.details


class Shared:
    """Created in the application's event loop, in which the callbacks run.

    Attributes:
        on_change: Called when jobs have arrived or were returned, and when `error` is set.
        on_overdue: Called with a job that has exceeded the job timeout.
    """

    def __init__(self, group: bytes, job_seconds: float, events: Notifier) -> None:
        self.group = group
        self.waits_for_topics = False
        self.jobs = SharedJobs(job_seconds, lambda: self.wake_driver())
        self.gate = OutputGate(NOT_ACCEPTED)
        self.gate.on_refusal = lambda: self.on_change()
        self.accepts = HeldAccepts(self.gate, self.jobs, self.post, lambda: self.wake_driver())
        self.retentions = Retentions()
        self.member: bytes | None = None
        self.error: FlyqError | None = None
        self.wake_driver: Callable[[], None] = lambda: None
        self.on_change: Callable[[], None] = lambda: None
        self.on_overdue: Callable[[LockedJob], None] = lambda job: None
        self._events = events
        self._loop = asyncio.get_running_loop()

    def raise_error(self) -> None:
        """Raise the pending error, once. The heartbeat thread reports it again if its cause remains."""
        error, self.error = self.error, None
        if error is not None:
            raise error

    # -- for the heartbeat thread ----------------------------------------------------------------------------

    def post(self, function: Callable[..., object], *args: Any) -> None:
        """Call a function in the application's event loop."""
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(function, *args)

    def notify(self) -> None:
        self.post(lambda: self.on_change())

    def overdue(self, job: LockedJob) -> None:
        self.post(lambda: self.on_overdue(job))

    def emit(self, kind: EventKind, message: str, **facts: Any) -> None:
        self.post(partial(self._events.emit, kind, message, **facts))

    def fail_unexpectedly(self, name: str, cause: Exception) -> FlyqError:
        """Raise an error in the application, which would otherwise wait for jobs forever. Return that error."""
        report_failure(name, cause)
        error = FlyqError(f"the background task {name} failed with {type(cause).__name__}: {cause}")
        error.__cause__ = cause
        self.fail(error)
        return error

    def fail(self, error: FlyqError) -> None:
        self.error = error
        self.notify()
