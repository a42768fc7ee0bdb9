"""How a run stores its outcomes and commits them.

A `Runner` holds one `Confirmation`. Its subclass in `exactly_once/` writes output and offsets in transactions. They
use only the part of the runner that `Run` names.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple, Protocol

from flyq.client.cluster.cluster import Cluster
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.membership.session import GroupSession
from flyq.client.handlers.attempts import Attempts
from flyq.client.handlers.call import Call, Series
from flyq.client.handlers.dead_letters import DeadLetters
from flyq.client.handlers.failure import Failure
from flyq.client.handlers.settings import RunSettings
from flyq.client.records import ConsumerRecord
from flyq.model.errors import ClientClosed, FlyqError

MakeAttempts = Callable[[Call, Series | None], Coroutine[Any, Any, Failure | None]]


class Run(Protocol):
    """What a `Confirmation` may ask of its runner."""

    @property
    def attempts(self) -> Attempts: ...

    @property
    def is_stopping(self) -> bool: ...

    def has_backlog(self) -> bool:
        """Whether polled records wait outside the scheduler."""

    def on_capacity_freed(self) -> None:
        """Decide again whether to poll."""

    def poll_and_dispatch(self) -> None:
        """Also start the queued records that may run, and drop the stale ones."""

    def set_error(self, error: BaseException | None) -> None:
        """Make the run raise `error` when it ends, unless it already has one."""

    def request_stop(self) -> None:
        """End the run once the handlers in flight have finished."""

    def abandon(self, error: FlyqError) -> None:
        """End the run now, and count none of the records in flight as finished."""

    def on_lost_output(self, error: FlyqError) -> None:
        """End the run, because a handler's send was refused and the handler may still succeed. Thread-safe."""

    def call_in_loop(self, function: Callable[[FlyqError], None], argument: FlyqError) -> None:
        """Call a function on the run's event loop. Thread-safe."""

    async def stop(self, deadline: float | None) -> None:
        """Stop the run and wait for it to end."""

    async def hand_over(self, closing: asyncio.Task[None]) -> bool:
        """Return whether the run waits for `closing` instead of the caller."""


class ConfirmationInputs(NamedTuple):
    """What a runner gives to every kind of `Confirmation`."""

    run: Run
    cluster: Cluster
    session: GroupSession
    settings: RunSettings
    dead_letters: DeadLetters


class Confirmation:
    """A record is finished only once its sends are stored, so every finished record may be committed."""

    def __init__(self, inputs: ConfirmationInputs) -> None:
        self._run = inputs.run
        self._cluster = inputs.cluster
        self._session = inputs.session
        self._settings = inputs.settings
        self._dead_letters = inputs.dead_letters
        self._loop = asyncio.get_running_loop()

    # -- start and end ---------------------------------------------------------------------------------------

    def begin(self) -> None:
        self._session.set_auto_commits(True)
        self._session.start_committing()

    def stop_without_committing(self, error: FlyqError) -> None:
        """End the run, and commit none of the records that are in flight."""
        self._run.abandon(error)

    async def end(self, commit_seconds: float) -> None:
        """Make the last commit."""
        try:
            async with asyncio.timeout(commit_seconds):
                await self._session.commit_processed()
        except (TimeoutError, ClientClosed):
            pass  # the commit is retried when the consumer closes, and any failure is reported then
        # If the commit failed, auto-commit stays on to retry it, until the application reads or seeks.
        if not self._session.assignments.offsets_to_commit():
            self._session.restore_auto_commits()

    # -- limits ----------------------------------------------------------------------------------------------

    def check_room(self) -> bool:
        """Return whether there is room for the output of more records. If not, hasten its confirmation."""
        return True

    def is_full_of_early_output(self) -> bool:
        """Whether output that waits for earlier records keeps every partition from being polled."""
        return False

    # -- records ---------------------------------------------------------------------------------------------

    def new_tracker(self, owned: AssignedPartition) -> CommitTracker:
        return CommitTracker()

    def attempt_for(self, tracker: CommitTracker) -> MakeAttempts:
        """Return the function that makes attempts at the tracker's records."""
        return self._run.attempts.make

    async def send_dead_letter(
        self, tracker: CommitTracker, record: ConsumerRecord, attempts: int, failure: Failure
    ) -> None:
        await self._dead_letters.send(record, attempts, failure)
