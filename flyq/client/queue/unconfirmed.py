"""The jobs whose handlers have returned, until their sends are stored. They stay locked, but occupy no handler."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress

from flyq.client.handlers.failure import Failure
from flyq.client.handlers.output.sends import TrackedSends
from flyq.client.handlers.unconfirmed import UnconfirmedAttempts, UnconfirmedInputs
from flyq.client.queue.locked_jobs import LockedJob
from flyq.client.queue.shared_jobs import SharedJobs
from flyq.client.records import ConsumerRecord

_COLLECT_SECONDS = 0.002
"""How long the loop lets a thread's jobs accumulate. Waking it for each would cost more than a short job."""


class UnconfirmedJobs(UnconfirmedAttempts[None, LockedJob]):
    """`on_failure` gives a job whose send has failed its outcome, and `is_stopping` tells whether the run is."""

    def __init__(
        self,
        inputs: UnconfirmedInputs,
        jobs: SharedJobs,
        on_failure: Callable[[LockedJob, Failure], None],
        is_stopping: Callable[[], bool],
    ) -> None:
        super().__init__(inputs)
        self._jobs = jobs
        self._fail = on_failure
        self._is_stopping = is_stopping
        self._uncollected: deque[tuple[LockedJob, TrackedSends]] = deque()
        self._is_collection_due = False

    def may_defer(self) -> bool:
        """Whether there is room for another job. Otherwise its attempt waits for its own sends. Thread-safe."""
        return self.has_room(len(self._uncollected))

    def defer(self, job: LockedJob, sends: TrackedSends) -> None:
        """Accept the job once its sends are stored. Thread-safe."""
        self._uncollected.append((job, sends))
        if not self._is_collection_due:
            self._is_collection_due = True
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._loop.call_later, _COLLECT_SECONDS, self._collect_due)

    def _collect_due(self) -> None:
        self._is_collection_due = False
        self.collect()

    def collect(self) -> None:
        if count := len(self._uncollected):
            returned = self.open(None)
            for _ in range(count):
                job, sends = self._uncollected.popleft()
                returned.items.append(job)
                returned.sends.append(sends)
            self.window.used += count
            if self._is_stopping() or not self.has_room():
                self.hasten()

    def _record_of(self, item: LockedJob) -> ConsumerRecord:
        return item.record

    def _attempt_number(self, item: LockedJob) -> int:
        return item.count

    def _is_urgent(self) -> bool:
        return self._is_stopping()

    def _on_stored(self, source: None, items: list[LockedJob]) -> None:
        self._jobs.accept_all(items)

    def _on_failure(self, source: None, item: LockedJob, failure: Failure) -> None:
        self._fail(item, failure)

    def _on_progress(self) -> None:
        """No job waits for room."""
