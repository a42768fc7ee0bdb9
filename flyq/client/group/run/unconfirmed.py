"""The unconfirmed records of a group's run: their keys continue, but no commit passes them.

A record is finished once its sends are stored. If one is refused, the record becomes a dead letter. Any other failure
stops the run. After a timeout, the producer's `TimeoutFence` fails the later sends to that partition until then.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.handlers.failure import Failure
from flyq.client.handlers.unconfirmed import Returned, UnconfirmedAttempts, UnconfirmedInputs
from flyq.client.records import ConsumerRecord


class Source(NamedTuple):
    """A partition, between two seeks."""

    owned: AssignedPartition
    tracker: CommitTracker


ReturnedRecords = Returned[Source, ConsumerRecord]


class Run(Protocol):
    """What `UnconfirmedRecords` may ask of its runner."""

    @property
    def is_stopping(self) -> bool: ...

    @property
    def is_giving_up_partitions(self) -> bool: ...

    def collect(self) -> None:
        """Record the progress of passes and threads."""

    def finish(self, source: Source, records: list[ConsumerRecord]) -> None:
        """Let commits pass these records."""

    def give_up(self, source: Source, record: ConsumerRecord, failure: Failure) -> None:
        """Write the dead letter of a record whose output has failed, or stop."""

    def poll_and_dispatch(self) -> None: ...

    def call_in_loop(self, function: Callable[[None], None], argument: None) -> None: ...


class UnconfirmedRecords(UnconfirmedAttempts[Source, ConsumerRecord]):
    def __init__(self, inputs: UnconfirmedInputs, run: Run) -> None:
        super().__init__(inputs)
        self._run = run
        self._fence = self._producer._timeout_fence
        self._holds_fence = False

    # -- outcomes --------------------------------------------------------------------------------------------

    def _record_of(self, item: ConsumerRecord) -> ConsumerRecord:
        return item

    def _attempt_number(self, item: ConsumerRecord) -> int:
        return 1

    def collect(self) -> None:
        self._run.collect()

    def _is_urgent(self) -> bool:
        return self._run.is_giving_up_partitions

    def _on_stored(self, source: Source, items: list[ConsumerRecord]) -> None:
        self._run.finish(source, items)

    def _on_failure(self, source: Source, item: ConsumerRecord, failure: Failure) -> None:
        self._run.give_up(source, item, failure)

    def _on_progress(self) -> None:
        self._review_fence()
        self._run.poll_and_dispatch()

    # -- timeouts --------------------------------------------------------------------------------------------

    def attach(self) -> None:
        self._fence.attach(self)
        self.window.is_closed = self._fence.is_up

    def detach(self) -> None:
        self._fence.detach(self)

    def on_timeout(self) -> bool:
        """Keep later sends from being stored. The producer calls this, possibly in another thread."""
        self.window.is_closed = True
        for call in self._attempts.running.copy():
            call.may_defer = False  # its send may be the one that has timed out, so its key must wait
        self._run.call_in_loop(self._hold_fence, None)
        return True

    def _hold_fence(self, _: None) -> None:
        self._holds_fence = self.window.is_closed = True
        self._loop.call_soon(self._review_fence)  # the producer has yet to fail the deliveries

    def _review_fence(self) -> None:
        """Release the fence once no send can follow a failed one of the same key."""
        if self._holds_fence:
            self._run.collect()
            if not self.window.used and not self._run.is_stopping:
                self._holds_fence = False
                self._fence.release(self)

    def on_lowered(self) -> None:
        self._run.call_in_loop(self._resume, None)

    def _resume(self, _: None) -> None:
        self.window.is_closed = self._holds_fence or self._fence.is_up  # another run may hold it
        self._run.poll_and_dispatch()
