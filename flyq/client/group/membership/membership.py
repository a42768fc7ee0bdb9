"""Shares a `GroupMember` between the heartbeat thread and the application's thread (O3).

The lock is held for one state machine step at a time. `may_deliver` reads an immutable `View` without locking.

Each assignment of a partition has a serial number, which callers pass when they deliver or commit records. Records read
before a partition was lost and reassigned are therefore rejected, however long the application's loop was blocked.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Literal, NamedTuple, TypeAlias

from flyq.client.group.membership.member import (
    Assigned,
    FindCoordinator,
    GroupMember,
    Lost,
    PartitionKey,
    Rejected,
    Revoked,
    Send,
    State,
    Waiting,
)
from flyq.model.errors import FlyqError, NotAuthorized
from flyq.model.messages.group import GroupHeartbeatRequest, GroupHeartbeatResponse

Serials: TypeAlias = Mapping[PartitionKey, int]
"""Partitions, each with the serial number of its assignment."""


class PartitionsAssigned(NamedTuple):
    """These partitions were assigned. Fetch their committed offsets first (O2)."""

    partitions: Serials


class PartitionsRevoked(NamedTuple):
    """The coordinator revoked these partitions: finish, commit, then call `Membership.released`."""

    partitions: Serials


class PartitionsLost(NamedTuple):
    """These partitions may already belong to another member."""

    partitions: Serials
    reason: str


class Joined(NamedTuple):
    member: bytes


class HeartbeatFailed(NamedTuple):
    """The coordinator is unreachable, rejects the member or makes it wait. The member keeps retrying.

    `fatal` means that retries cannot help until the cause is removed. `Accepted` follows if it is.
    """

    error: FlyqError
    fatal: bool = False


class Accepted(NamedTuple):
    """A heartbeat has succeeded after a fatal `HeartbeatFailed`."""


class Left(NamedTuple):
    """The member has left the group."""


class Progress(NamedTuple):
    """How far the coordinator is in assigning these topics: `ASSIGNING`, `AWAITING_RELEASE` or `ASSIGNED`."""

    topics: frozenset[str]
    progress: int


class PauseChanged(NamedTuple):
    """One of the group's pauses has begun or ended (O12). The fields are those of the client's event."""

    kind: Literal["group_paused", "group_resumed"]
    message: str


Event: TypeAlias = (
    Progress
    | PartitionsAssigned
    | PartitionsRevoked
    | PartitionsLost
    | Joined
    | HeartbeatFailed
    | Accepted
    | Left
    | PauseChanged
)


class CommitIdentity(NamedTuple):
    """The member ID, epoch and sequence number of a commit (O1).

    `still_owned` is the subset of the partitions to commit that the member still owns.
    """

    member: bytes
    epoch: int
    seq: int
    still_owned: frozenset[PartitionKey]


class View(NamedTuple):
    """The partitions whose records may be delivered, and until when (monotonic seconds, including system suspend)."""

    serials: Serials
    until: float
    state: State


_EMPTY_VIEW = View(MappingProxyType({}), float("-inf"), State.JOINING)


class Membership:
    """A thread-safe wrapper of `GroupMember`.

    `on_events` receives the events in order, and must not block. `wake_driver` wakes the task that calls `step`.
    """

    def __init__(
        self, member: GroupMember, clock: Callable[[], float], on_events: Callable[[list[Event]], None]
    ) -> None:
        self.group = member.group
        self.view = _EMPTY_VIEW
        self.wake_driver: Callable[[], None] = lambda: None
        self._member = member
        self._clock = clock
        self._on_events = on_events
        self._lock = threading.Lock()
        self._serial = 0
        self._serials: dict[PartitionKey, int] = {}
        self._announced_member_id: bytes | None = None
        self._left = False
        self._is_rejected = False
        self._progress: tuple[frozenset[str], int] | None = None
        self._pauses: list[str] = []
        self._reported_error_type: type[FlyqError] | None = None
        self._busy_since: float | None = clock()
        self._idle_at = float("-inf")

    # -- for the application's loop, without the lock --------------------------------------------------------

    def may_deliver(self, key: PartitionKey, serial: int) -> bool:
        """Whether a record of this assignment may be delivered now. Check this before each record (O3)."""
        view = self.view
        return view.serials.get(key) == serial and self._clock() < view.until

    def may_finish(self, key: PartitionKey, serial: int) -> bool:
        """Whether the member still owns the partition, even if it is being revoked."""
        return self._serials.get(key) == serial and self._clock() < self.view.until

    @property
    def has_pauses(self) -> bool:
        """Whether an operator has paused any part of the group, as of the last heartbeat."""
        return bool(self._member.pauses)

    def mark_busy(self, since: float | None = None) -> None:
        """Report that the application began processing at `since` (default: now). Restarts `max_poll_interval_ms`."""
        self._busy_since = self._clock() if since is None else since
        if self.view.state is State.IDLE:
            self.wake_driver()

    def mark_waiting(self) -> None:
        """Suspend `max_poll_interval_ms` while the application waits for records."""
        self._busy_since = None
        if self.view.state is State.IDLE:
            self.wake_driver()

    # -- for the application's loop --------------------------------------------------------------------------

    def commit_identity(self, partitions: Serials) -> CommitIdentity:
        """Return the identity for a new commit of these partitions. Retries of the commit must reuse that identity."""
        with self._lock:
            still_owned = frozenset(key for key, serial in partitions.items() if self._serials.get(key) == serial)
            if not still_owned:
                return CommitIdentity(self._member.member_id, 0, 0, still_owned)
            return CommitIdentity(*self._member.next_commit_identity(), still_owned)

    def released(self, partitions: Serials) -> None:
        """Release these partitions. All work on them must have ended."""
        with self._lock:
            released = [key for key, serial in partitions.items() if self._serials.get(key) == serial]
            for key in released:
                del self._serials[key]
            self._member.released(released, self._clock())
            self._publish()
        self.wake_driver()

    def subscribe(self, topics: Iterable[str]) -> None:
        with self._lock:
            self._progress = None
            self._member.subscribe(list(topics), self._clock())
        self.wake_driver()

    def leave(self, *, static: bool = False) -> None:
        """Start leaving the group; a `Left` event follows. `static` keeps the partitions reserved for a restart."""
        with self._lock:
            now = self._clock()
            if not static:
                self._member.released(list(self._serials), now)
            self._serials.clear()
            self._member.leave(now, static=static)
            self._publish()
        self.wake_driver()

    # -- for the heartbeat thread ----------------------------------------------------------------------------

    def step(self) -> tuple[list[Send | FindCoordinator], float]:
        """Return the requests to send now, and the latest time on `clock` at which to call this again."""
        with self._lock:
            now = self._clock()
            self._poll(now)
            self._member.tick(now)
            if self._member.state is State.IDLE and self.view.state is not State.IDLE:
                self._idle_at = now
            due = self._member.next_due
            if self._member.state is State.IDLE:
                due = float("inf")
            return self._process_outputs(), due

    def _poll(self, now: float) -> None:
        """Pass the application's last poll time to the member.

        An `IDLE` member left the group because it exceeded `max_poll_interval_ms`. It rejoins only after a new poll.
        """
        busy = self._busy_since
        if self._member.state is not State.IDLE:
            self._member.polled(now if busy is None else busy)
        elif busy is None or busy > self._idle_at:
            self._member.polled(now)

    def on_response(
        self, request: GroupHeartbeatRequest, response: GroupHeartbeatResponse
    ) -> list[Send | FindCoordinator]:
        with self._lock:
            self._member.on_response(request, response, self._clock())
            if response.error or request.member != self._member.member_id:
                return self._process_outputs()
            was_rejected, self._is_rejected, self._reported_error_type = self._is_rejected, False, None
            return self._process_outputs([Accepted()] if was_rejected else None)

    def failed(self, request: GroupHeartbeatRequest, error: FlyqError) -> list[Send | FindCoordinator]:
        """Handle a heartbeat that failed or is overdue."""
        with self._lock:
            self._member.on_no_response(request, self._clock())
            return self._process_outputs(self._failure_events(error))

    def lookup_failed(self, error: FlyqError) -> None:
        """Report a failed coordinator lookup. `NotAuthorized` is fatal."""
        with self._lock:
            fatal = isinstance(error, NotAuthorized)
            self._is_rejected |= fatal
            self._process_outputs([HeartbeatFailed(error, fatal=True)] if fatal else self._failure_events(error))

    def _failure_events(self, error: FlyqError) -> list[Event]:
        """Return an event for the error, unless it repeats the type last reported and no heartbeat succeeded since."""
        if self._reported_error_type is type(error):
            return []
        self._reported_error_type = type(error)
        return [HeartbeatFailed(error)]

    def coordinator_found(self, leader_epoch: int) -> None:
        with self._lock:
            self._member.coordinator_found(leader_epoch, self._clock())

    @property
    def leader_epoch(self) -> int:
        """The highest leader epoch known for the group's coordinator."""
        return self._member.leader_epoch

    @property
    def has_left(self) -> bool:
        """Whether the member has left, so that no more heartbeats are needed."""
        return self._member.state is State.LEFT

    # -- called with the lock held ---------------------------------------------------------------------------

    def _process_outputs(self, events: list[Event] | None = None) -> list[Send | FindCoordinator]:
        """Drain the member's outputs: publish the view, send events to the application's loop, and return requests."""
        new_events: list[Event] = [] if events is None else events
        requests: list[Send | FindCoordinator] = []
        for out in self._member.take():
            if isinstance(out, Assigned):
                assigned = {key: self._assign_serial(key) for key in out.partitions}
                new_events.append(PartitionsAssigned(assigned))
            elif isinstance(out, Revoked):
                new_events.append(
                    PartitionsRevoked({key: self._serials[key] for key in out.partitions if key in self._serials})
                )
            elif isinstance(out, Lost):
                lost = {key: self._serials.pop(key) for key in out.partitions if key in self._serials}
                new_events.append(PartitionsLost(lost, out.reason))
            elif isinstance(out, Rejected):
                self._is_rejected = True
                new_events.append(HeartbeatFailed(out.error, fatal=True))
            elif isinstance(out, Waiting):
                new_events.append(HeartbeatFailed(out.error))
            else:
                requests.append(out)
        if self._member.state is State.MEMBER and self._announced_member_id != self._member.member_id:
            self._announced_member_id = self._member.member_id
            new_events.insert(0, Joined(self._announced_member_id))
        if self._member.progress is not None and self._member.progress != self._progress:
            self._progress = self._member.progress
            new_events.append(Progress(*self._progress))
        if self._member.pauses != self._pauses:
            new_events += self._pause_events()
        if self._member.state is State.LEFT and not self._left:
            self._left = True
            new_events.append(Left())
        self._publish()
        if new_events:
            self._on_events(new_events)
        return requests

    def _pause_events(self) -> list[PauseChanged]:
        before, after = self._pauses, self._member.pauses
        self._pauses = after
        ended = [PauseChanged("group_resumed", f"this pause has ended: {text}") for text in before if text not in after]
        return ended + [PauseChanged("group_paused", text) for text in after if text not in before]

    def _assign_serial(self, key: PartitionKey) -> int:
        self._serial += 1
        self._serials[key] = self._serial
        return self._serial

    def _publish(self) -> None:
        member = self._member
        usable = {key: serial for key, serial in self._serials.items() if key not in member.releasing}
        self.view = View(MappingProxyType(usable), member.delivers_until, member.state)
