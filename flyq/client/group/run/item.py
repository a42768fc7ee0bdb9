"""A record of `consumer.run`, and its states. No I/O."""

from __future__ import annotations

import asyncio
from enum import IntEnum, auto

import msgspec

from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.handlers.call import Sends
from flyq.client.handlers.outages import Outage
from flyq.client.records import ConsumerRecord
from flyq.model.errors import FlyqError


class State(IntEnum):  # hashed much faster than an `Enum`
    """A record's state. From `WAITING` to `SUSPENDED`, it has started, and the later records of its key wait for it."""

    QUEUED = auto()
    """In the scheduler, it waits for the earlier records of its key and for a place in `concurrency`."""
    WAITING = auto()
    """No attempt is in progress, as during a backoff. It keeps its place."""
    RUNNING = auto()
    """Its attempt is in progress, or the dead letter after that. The time counts towards `max_poll_interval_ms`."""
    SUSPENDED = auto()
    """It waits for its `RetryAfter` delay, or for its dead letter under `flyq worker`, without a place."""
    UNCONFIRMED = auto()
    """Its first attempt has returned, and `UnconfirmedRecords` waits for its sends. Its key is free."""
    FINISHED = auto()
    """It has succeeded, or its dead letter is written. Only this state lets a commit pass the record."""
    SPLIT = auto()
    """It is a batch that has failed, and its parts have taken its place."""
    LEFT = auto()
    """This run will not finish it, because the run is stopping or the record is stale."""


# Python 3.11 is slow to look members up in their class.
QUEUED, WAITING, RUNNING, UNCONFIRMED = State.QUEUED, State.WAITING, State.RUNNING, State.UNCONFIRMED
SUSPENDED, FINISHED, SPLIT, LEFT = State.SUSPENDED, State.FINISHED, State.SPLIT, State.LEFT


class Item(msgspec.Struct, eq=False):
    """A polled record, or a batch of them.

    Attributes:
        attempts: The number of attempts that have begun, including the `uncounted` ones.
        running_since: When it last entered `RUNNING`, on the session's clock.
        letter_error: Why its dead letter could not be written.
        successor: The task that took the record over for a retry, or from one that waits for a hung handler.
        outage: The outage that has failed its latest attempt.
        uncounted: The number of attempts that do not count, because `Retry.outage_on` names their errors.
        sends: What its `UNCONFIRMED` attempt has sent.
        has_returned: Whether its handler has returned and freed its key, and only its dead letter remains.
    """

    owned: AssignedPartition
    tracker: CommitTracker
    record: ConsumerRecord
    attempts: int = 0
    state: State = QUEUED
    running_since: float = 0.0
    letter_error: FlyqError | None = None
    successor: asyncio.Task[None] | None = None
    outage: Outage | None = None
    uncounted: int = 0
    sends: Sends | None = None
    has_returned: bool = False

    @property
    def attempt_number(self) -> int:
        """The number of its latest attempt, for the retry policy."""
        return self.attempts - self.uncounted

    def requeued(self) -> Item:
        """Return the item that takes this one's place in the scheduler."""
        return Item(self.owned, self.tracker, self.record, self.attempts, outage=self.outage, uncounted=self.uncounted)

    @property
    def is_stale(self) -> bool:
        """Whether the partition was lost, or its position was moved, after the record was read."""
        return self.owned.is_removed or self.tracker is not self.owned.tracker
