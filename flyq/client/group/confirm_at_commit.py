"""Implements `consumer.run(confirm="commit")`: a record is finished when its handler returns, and commits wait.

One task confirms the sends of finished records, by the same rules as for a single attempt. Every commit chooses its
offsets first, and then waits for that task. A send that fails can no longer be retried with its record, so it ends the
run. A run that ends with sends that are not confirmed rewinds the consumer to its last commit, as a crash would.
A `CommitWindow` therefore keeps the unconfirmed output small enough to be stored during a stop.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from flyq.client.events import log
from flyq.client.group.assignment import AssignedPartition, CommitTracker
from flyq.client.group.commit_window import CommitWindow
from flyq.client.group.confirmation import Confirmation, ConfirmationInputs, writable_at
from flyq.client.group.transaction_offsets import TransactionOffsets
from flyq.client.handlers.call import Call
from flyq.client.handlers.failure import describe
from flyq.client.handlers.sends import TrackedSends, Unconfirmed, close_stored
from flyq.host import accelerator
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import CommitFailed, DeliveryFailed, FlyqError

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.client.group import _runner

MAX_UNCONFIRMED = 20_000
"""The largest window, in records. `buffer_memory` does not limit those that have sent nothing."""
_MAX_NAMED_PARTITIONS = 20

_REDELIVERED = "the records since the last commit will be delivered again"


class ConfirmAtCommit(Confirmation):
    """Commits wait for the sends of the finished records."""

    def __init__(self, inputs: ConfirmationInputs, *, offsets: TransactionOffsets) -> None:
        super().__init__(inputs)
        self._offsets = offsets
        self._finished: list[Unconfirmed] = self._run.attempts.finished_sends
        self._confirming: list[Unconfirmed] = []
        """The sends that `_confirm_loop` has taken from `_finished`, and has yet to confirm."""
        self._window = CommitWindow(MAX_UNCONFIRMED)
        self._confirmation_due = asyncio.Event()
        self._waiters: list[asyncio.Future[FlyqError | None]] = []
        self._refusal: FlyqError | None = None
        """Why no further send will be confirmed."""
        self._confirm_task: asyncio.Task[None] | None = None

    def begin(self) -> None:
        self._session.committer.confirm_output = self._request_confirmation
        self._confirm_task = start_loop("flyq-confirm", self._confirm_loop, on_failure=self.stop_without_committing)
        self._confirm_task.add_done_callback(lambda _: self._refuse_commits(self._not_acknowledged()))
        super().begin()

    def on_progress(self) -> None:
        if self._finished:
            self._confirmation_due.set()

    def check_room(self) -> bool:
        return self._room_within(self._window.size) > 0

    def room_to_start(self) -> int:
        """The records that were polled may exceed the window, but not by more than its size."""
        return self._room_within(2 * self._window.size)

    def _room_within(self, limit: int) -> int:
        """Return how many more attempts fit. If none does, the run waits, so the output must not linger."""
        room = max(0, limit - self._count_unconfirmed())
        if not room and not self._waiters:
            self._request_confirmation()
        return room

    def new_store(self, tracker: CommitTracker, call: Call) -> _runner.Store:
        unfinished = tracker.in_order_from(call.record.offset)
        return _runner.SendsStore(tracker, unfinished, self._settings.producer, self._finished)

    # -- confirmation ----------------------------------------------------------------------------------------

    def _count_unconfirmed(self) -> int:
        return len(self._confirming) + len(self._finished)

    def _request_confirmation(self) -> asyncio.Future[FlyqError | None]:
        """Return a future that gets None once the sends of the records finished so far are stored, or else an error.

        The futures complete in order, so that commits do not overtake each other.
        """
        waiter: asyncio.Future[FlyqError | None] = self._loop.create_future()
        if self._refusal is not None:
            waiter.set_result(self._refusal)
            return waiter
        self._waiters.append(waiter)
        self._confirmation_due.set()
        if self._count_unconfirmed():
            self._skip_linger()
        return waiter

    def _skip_linger(self) -> None:
        """Start a flush. Nothing waits for it, because it also covers other senders' records."""
        producer = self._settings.producer
        if self._settings.has_blocking_producer:
            producer._flush_soon()
        else:
            self._cluster.own(start_loop("flyq-flush", producer._writer.flush, on_failure=self._refuse_commits))

    async def _confirm_loop(self) -> None:
        confirming, finished = self._confirming, self._finished
        while self._refusal is None:
            await self._confirmation_due.wait()
            self._confirmation_due.clear()
            confirming += finished
            finished.clear()
            waiters, taken, started = len(self._waiters), len(confirming), self._loop.time()
            await asyncio.sleep(0)  # starts the tasks that the handlers have created
            if waiters and confirming:  # some may have been sent since the waiters' own flush
                self._skip_linger()
            while confirming:
                if not (count := close_stored(confirming)):
                    sends = TrackedSends.of(confirming[0], 0.0)
                    try:
                        await sends.confirm()
                    except Exception as error:
                        self._refuse_commits(self._failed(error, sends.failed_topic))
                        return
                del confirming[: count or 1]
            if taken:  # the producer usually has the consumer's client, and so its throttle times
                throttle_seconds = max(0.0, writable_at(self._cluster) - (now := self._loop.time()))
                self._window.confirmed(taken, now - started, throttle_seconds)
            self._wake_waiters(waiters)
            self._run.poll_and_dispatch()

    def _wake_waiters(self, count: int) -> None:
        for waiter in self._waiters[:count]:
            if not waiter.done():
                waiter.set_result(self._refusal)
        del self._waiters[:count]

    def _refuse_commits(self, error: FlyqError) -> None:
        """Fail the commits that wait and all later ones, and end the run."""
        if self._refusal is None:
            self._refusal = error
            self._wake_waiters(len(self._waiters))
            if self._session.committer.confirm_output == self._request_confirmation:
                log.warning("the run is stopping: %s", error.message)  # a run in a task may never be awaited
                self.stop_without_committing(error)

    def _not_acknowledged(self) -> FlyqError:
        return CommitFailed(f"the run stopped before its output was acknowledged, so {_REDELIVERED}{self._repeats()}")

    def _failed(self, cause: Exception, topic: str | None) -> DeliveryFailed:
        destination = "" if topic is None else f"; it was sent to topic {topic!r}"
        message = f"a handler's send failed, so {_REDELIVERED}: {describe(cause).summary}{destination}{self._repeats()}"
        error = DeliveryFailed(message, {"error": type(cause).__name__})
        error.__cause__ = cause
        return error

    def _repeats(self) -> str:
        """Name the records that have started since the last commit, as the end of a message."""
        ranges = list(filter(None, map(_uncommitted_range, self._session.assignments.by_key.values())))
        if len(ranges) > _MAX_NAMED_PARTITIONS:
            ranges[_MAX_NAMED_PARTITIONS:] = [f"those of {len(ranges) - _MAX_NAMED_PARTITIONS} more partitions"]
        return f"; the input that will repeat is {', '.join(ranges)}" if ranges else ""

    # -- ending ----------------------------------------------------------------------------------------------

    async def wait_for_output(self) -> None:
        await self._request_confirmation()

    async def end(self, commit_seconds: float) -> None:
        assert self._confirm_task is not None
        if self._refusal is None:
            await super().end(commit_seconds)
        else:  # after the rewind, closing could move the group back behind a commit that is still in flight
            with suppress(TimeoutError):
                async with asyncio.timeout(commit_seconds):
                    await self._session.committer.wait_until_idle()
        self._session.committer.confirm_output = None
        self._confirm_task.cancel()
        if not self._count_unconfirmed():
            self._wake_waiters(len(self._waiters))
            return
        if self._refusal is None:
            self._refuse_commits(error := self._not_acknowledged())
            self._cluster.events.emit("commit_failed", self._cluster.explain(error.message), error="CommitFailed")
        self._offsets.rewind_partitions()
        for sends in (*self._confirming, *self._finished):
            TrackedSends.of(sends, 0.0).dismiss()
        await super().end(commit_seconds)  # without an offset, a partition's next owner could start at the log end


def _uncommitted_range(owned: AssignedPartition) -> str | None:
    first, last = owned.rewind_offset, owned.highest_started
    if owned.tp is None or not owned.has_uncommitted or not 0 <= first <= last:
        return None
    return f"{owned.tp.topic}-{owned.tp.partition} offsets {first} to {last}"
