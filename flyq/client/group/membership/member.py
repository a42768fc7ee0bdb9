"""The client's state machine for group membership (O2-O4). No I/O; time and randomness are arguments.

The session is measured from when the last successful heartbeat was sent, so it expires in the client before the
coordinator reassigns any partition. Within a member epoch the assignment only shrinks; additions need a higher epoch.

A static member also has a lease, which is shorter than a session. Without the lease it keeps its partitions but
delivers nothing, so that a new process with the same instance id can take them over before the session expires.

A member that gives up its id repeats a leave request for it until the coordinator confirms. A new coordinator would
otherwise reserve that id's partitions for another whole session.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from enum import Enum
from typing import NamedTuple, TypeAlias

from flyq.model.errors import (
    FencedMember,
    FlyqError,
    GroupFull,
    InvalidConfig,
    InvalidName,
    InvalidRequest,
    LeaseExpired,
    NotAuthorized,
    NotCoordinator,
    UnknownApi,
    UnknownMember,
    WrongGroupType,
    error_from_code,
)
from flyq.model.messages.group import (
    JOIN,
    LEAVE,
    LEAVE_STATIC,
    STATIC_LEASE_SECONDS,
    STATIC_PREFIX,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    is_waiting,
)
from flyq.model.messages.share import ShareHeartbeatRequest

RETRY_SECONDS = 1.0
"""The delay before a heartbeat without a response is repeated."""
BACKOFF_SECONDS = 0.3
"""The delay after a retriable error."""
MAX_PENDING_HEARTBEATS = 16
"""How many heartbeats may await a response. Beyond it, the oldest is forgotten and its response ignored."""
MAX_FORMER_IDS = 8
"""How many former ids may await the confirmation that they have left. Beyond it, the oldest is left to expire."""

PartitionKey: TypeAlias = tuple[int, int]
"""A topic ID and a partition number."""


class State(Enum):
    JOINING = "joining"
    MEMBER = "member"
    LEAVING = "leaving"
    IDLE = "idle"
    """Out of the group because `max_poll_interval_ms` was exceeded. The next call of `polled` rejoins."""
    LEFT = "left"


class Send(NamedTuple):
    """Send this heartbeat to the coordinator, and pass the request and its response to `on_response`."""

    request: GroupHeartbeatRequest


class FindCoordinator(NamedTuple):
    """Look up the coordinator, then call `coordinator_found`."""


class Assigned(NamedTuple):
    """These partitions were assigned. Before consuming, fetch their committed offsets with a read barrier (O2)."""

    partitions: tuple[PartitionKey, ...]
    epoch: int


class Revoked(NamedTuple):
    """Finish the work on these partitions, commit, then call `released`. The member owns them until then."""

    partitions: tuple[PartitionKey, ...]


class Lost(NamedTuple):
    """These partitions may already belong to another member: drop them without committing."""

    partitions: tuple[PartitionKey, ...]
    reason: str


class Rejected(NamedTuple):
    """The coordinator rejected the member with an error that may be permanent. The member keeps retrying slowly."""

    error: FlyqError


class Waiting(NamedTuple):
    """The member can join only once the group's classic members have left (O11). It keeps retrying."""

    error: FlyqError


Output: TypeAlias = Send | FindCoordinator | Assigned | Revoked | Lost | Rejected | Waiting

_FATAL_ERRORS = (GroupFull, InvalidConfig, InvalidName, InvalidRequest, NotAuthorized, UnknownApi, WrongGroupType)


class GroupMember:
    """One consumer's membership. `take` returns the outputs produced since its last call.

    Times are monotonic seconds that, where supported, include any time that the system was suspended.
    `new_id` generates a random member id for each join. A member of a share group (`share`) owns no partitions.
    """

    def __init__(
        self,
        group: bytes,
        topics: Collection[str],
        now: float,
        new_id: Callable[[], bytes],
        *,
        instance: bytes | None = None,
        assignor: str = "",
        rebalance_timeout_ms: int = 300_000,
        share: bool = False,
    ) -> None:
        self._share = share
        self.group = group
        self.topics = sorted(set(topics))
        self.state = State.JOINING
        self._id_prefix = b"" if instance is None else STATIC_PREFIX
        self.member_id = self._id_prefix + new_id()
        self.epoch = JOIN
        self.leader_epoch = 0
        """The highest coordinator epoch seen. A response with a lower epoch is from a former coordinator."""
        self.owned: set[PartitionKey] = set()
        self.releasing: set[PartitionKey] = set()
        self.progress: tuple[frozenset[str], int] | None = None
        """The topics in the last accepted heartbeat, and how far the coordinator is in assigning their partitions:
        `ASSIGNING`, `AWAITING_RELEASE` or `ASSIGNED`."""
        self.pauses: list[str] = []
        """A sentence about each of the group's pauses, from the last accepted heartbeat."""
        self._new_id = new_id
        self._instance = instance
        self._assignor = assignor
        self._rebalance_timeout_ms = rebalance_timeout_ms
        self._seq = 0
        self._accepted_seq = 0
        self._commit_seq = 0
        self._sent: dict[int, float] = {}
        self._session_until = float("-inf")
        self._lease_seconds = float("inf") if instance is None else STATIC_LEASE_SECONDS
        self._lease_until = float("-inf")
        self._next_heartbeat_at = now
        self._interval = RETRY_SECONDS
        self._polled_at = now
        self._has_reported_wait = False
        self._leave_epoch = LEAVE
        self._former_ids: dict[bytes, tuple[int, str, float]] = {}
        """For each id that was given up: the epoch and reason of its leave request, and when that was last sent."""
        self._out: list[Output] = []

    def take(self) -> list[Output]:
        out, self._out = self._out, []
        return out

    # -- for the application --------------------------------------------------------------------------------

    @property
    def delivers_until(self) -> float:
        """When the session or the lease expires, unless a heartbeat succeeds first. No record may follow (O3)."""
        is_member = self.state in (State.MEMBER, State.LEAVING)
        return min(self._session_until, self._lease_until) if is_member else float("-inf")

    def polled(self, now: float) -> None:
        """Record that the application has polled or is otherwise alive. An idle member rejoins."""
        self._polled_at = now
        if self.state is State.IDLE:
            self._join_as_new_member(now)

    def next_commit_identity(self) -> tuple[bytes, int, int]:
        """Return the (member, epoch, seq) of a new commit. Retries of that commit must reuse these values (O1)."""
        self._commit_seq += 1
        return self.member_id, self.epoch, self._commit_seq

    def released(self, partitions: Iterable[PartitionKey], now: float) -> None:
        """Release these partitions. Their work must have ended, and their last commit succeeded or been abandoned."""
        released = self.owned & set(partitions)
        if released:
            self.owned -= released
            self.releasing -= released
            self._heartbeat_now(now)

    def subscribe(self, topics: Collection[str], now: float) -> None:
        self.topics = sorted(set(topics))
        self.progress = None
        self._heartbeat_now(now)

    def leave(self, now: float, *, static: bool = False) -> None:
        """Start leaving the group, and deliver no more records. Work on the owned partitions must have ended.

        With `static`, a static member keeps its partitions for the next process with the same instance id.
        """
        if self.state in (State.LEFT, State.LEAVING):
            return
        if self.state is State.IDLE:
            self.state = State.LEFT
            return
        self._leave_epoch = LEAVE_STATIC if static and self._instance is not None else LEAVE
        self.state = State.LEAVING
        self._heartbeat_now(now)

    # -- time -----------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Apply timeouts and send a due heartbeat. Call this at `next_due` and after every other input."""
        if self.state is State.MEMBER and now >= self._session_until:
            self._session_expired("the session timed out without a heartbeat response", now)
        # After max_poll_interval_ms without a poll, leave, so that the partitions are reassigned.
        if self.state is State.MEMBER and now - self._polled_at >= self._rebalance_timeout_ms / 1000:
            self._leave_epoch = LEAVE
            self._give_up_id(LEAVE, "the time between polls exceeded max_poll_interval_ms", now)
            self.state = State.IDLE
        if self.state not in (State.IDLE, State.LEFT) and now >= self._next_heartbeat_at:
            for member_id, (epoch, reason, sent) in list(self._former_ids.items()):
                if now - sent >= RETRY_SECONDS:
                    self._send_leave(member_id, epoch, reason, now)
            self._send(self._request_epoch(), now)

    @property
    def next_due(self) -> float:
        """The time at which `tick` must next be called."""
        if self.state in (State.IDLE, State.LEFT):
            return float("inf")
        if self.state is State.MEMBER:
            return min(
                self._next_heartbeat_at, self._session_until, self._polled_at + self._rebalance_timeout_ms / 1000
            )
        return self._next_heartbeat_at

    def _request_epoch(self) -> int:
        return self._leave_epoch if self.state is State.LEAVING else self.epoch

    def _heartbeat_now(self, now: float) -> None:
        self._next_heartbeat_at = min(self._next_heartbeat_at, now)

    def _send(self, epoch: int, now: float) -> None:
        self._queue_request(self.member_id, epoch, sorted(self.owned))
        self._sent[self._seq] = now
        if len(self._sent) > MAX_PENDING_HEARTBEATS:
            del self._sent[next(iter(self._sent))]
        self._next_heartbeat_at = now + min(self._interval, RETRY_SECONDS)

    def _give_up_id(self, epoch: int, reason: str, now: float) -> None:
        """Drop all partitions, and make the current id leave the group."""
        self._drop(reason)
        self._send_leave(self.member_id, epoch, reason, now)
        if len(self._former_ids) > MAX_FORMER_IDS:
            del self._former_ids[next(iter(self._former_ids))]

    def _send_leave(self, former_id: bytes, epoch: int, reason: str, now: float) -> None:
        self._former_ids[former_id] = epoch, reason, now
        self._queue_request(former_id, epoch, [], reason)

    def _queue_request(self, member_id: bytes, epoch: int, owned: list[PartitionKey], reason: str = "") -> None:
        self._seq += 1
        self._out.append(
            Send(
                (ShareHeartbeatRequest if self._share else GroupHeartbeatRequest)(
                    self.group,
                    member_id,
                    epoch,
                    self._seq,
                    self.leader_epoch,
                    owned,
                    list(self.topics),
                    self._rebalance_timeout_ms,
                    self._instance,
                    self._assignor,
                    reason,
                )
            )
        )

    # -- responses ------------------------------------------------------------------------------------------

    def on_response(self, request: GroupHeartbeatRequest, response: GroupHeartbeatResponse, now: float) -> None:
        """Apply the response to `request`, unless its leader epoch, member epoch or `seq` is stale (O4)."""
        if request.epoch < 0 and response.error in (0, UnknownMember.code):
            self._former_ids.pop(request.member, None)
        sent = self._sent.pop(request.seq, None)
        if request.member != self.member_id or sent is None or self.state in (State.LEFT, State.IDLE):
            return
        if request.seq < self._accepted_seq or response.leader_epoch < self.leader_epoch:
            return
        self.leader_epoch = response.leader_epoch
        if response.error:
            self._failed(request, error_from_code(response.error, response.message, response.details), now)
            return
        if request.epoch < 0:  # LEAVE or LEAVE_STATIC
            self._finish_leaving()
            return
        if response.epoch < self.epoch:
            return
        self._accepted_seq = request.seq
        self._has_reported_wait = False
        self.pauses = response.pauses
        self._apply_success(response, sent, now)
        if self.state is State.MEMBER:
            self.progress = (frozenset(request.topics or ()), response.progress)

    def on_no_response(self, request: GroupHeartbeatRequest, now: float) -> None:
        """Handle a heartbeat that failed or is overdue: the coordinator may have moved."""
        if request.member == self.member_id and self.state not in (State.LEFT, State.IDLE):
            self._next_heartbeat_at = min(self._next_heartbeat_at, now + BACKOFF_SECONDS)
            self._out.append(FindCoordinator())

    def coordinator_found(self, leader_epoch: int, now: float) -> None:
        self.leader_epoch = max(self.leader_epoch, leader_epoch)
        self._heartbeat_now(now)

    def _apply_success(self, response: GroupHeartbeatResponse, sent: float, now: float) -> None:
        """Apply a successful response: extend the session from the heartbeat's send time, and apply the assignment."""
        self._session_until = max(self._session_until, sent + response.session_ms / 1000)
        self._lease_until = max(self._lease_until, sent + self._lease_seconds)
        self._interval = max(0.01, min(response.heartbeat_ms / 1000, self._lease_seconds / 3))
        if self.state is State.LEAVING:
            return
        if now >= self._session_until:
            self._session_expired("the heartbeat response arrived after the session timed out", now)
            return
        if now >= self._lease_until:  # a process with the same instance id may have taken over the partitions
            self._heartbeat_now(now)
            return
        self.state = State.MEMBER
        self._next_heartbeat_at = sent + self._interval
        assigned = set(() if self._share else response.assigned)
        added: set[PartitionKey] = set()
        if response.epoch > self.epoch:
            self.epoch = response.epoch
            added = assigned - self.owned
            self.owned |= added
            # The coordinator waits for a heartbeat that lists the owned partitions at this epoch.
            self._heartbeat_now(now)
            if added:
                self._out.append(Assigned(tuple(sorted(added)), self.epoch))
        revoked = self.owned - assigned - self.releasing
        if revoked:
            self.releasing |= revoked
            self._out.append(Revoked(tuple(sorted(revoked))))

    def _failed(self, request: GroupHeartbeatRequest, error: FlyqError, now: float) -> None:
        if self.state is State.LEAVING and isinstance(error, UnknownMember | FencedMember | NotAuthorized):
            self._finish_leaving()
            return
        if isinstance(error, FencedMember) or (isinstance(error, NotAuthorized) and self.state is State.MEMBER):
            self._give_up_id(LEAVE, error.message, now)
            self._join_as_new_member(now)
        elif isinstance(error, UnknownMember) and request.epoch != JOIN:
            self._drop(error.message)
            self._join_as_new_member(now)
        if isinstance(error, UnknownMember | FencedMember):
            return
        # A coordinator that is cut off from the controller never learns that it was replaced.
        if isinstance(error, NotCoordinator | LeaseExpired):
            self._out.append(FindCoordinator())
        if is_waiting(error) and self.state is State.JOINING and not self._has_reported_wait:
            self._has_reported_wait = True
            self._out.append(Waiting(error))
        if isinstance(error, _FATAL_ERRORS):
            self._out.append(Rejected(error))
            # The other rejections count towards the group's join rate, so they are retried less often.
            self._next_heartbeat_at = now + (1 if isinstance(error, NotAuthorized) else 10) * RETRY_SECONDS
            return
        self._next_heartbeat_at = now + BACKOFF_SECONDS

    def _finish_leaving(self) -> None:
        self._drop("the member has left the group")
        self.state = State.LEFT

    def _session_expired(self, reason: str, now: float) -> None:
        """Drop all partitions and rejoin with a new id. A static member's new id inherits them, if still reserved."""
        self._give_up_id(LEAVE if self._instance is None else LEAVE_STATIC, reason, now)
        self._join_as_new_member(now)

    def _drop(self, reason: str) -> None:
        lost = tuple(sorted(self.owned))
        self.owned.clear()
        self.releasing.clear()
        self._session_until = float("-inf")
        if lost:
            self._out.append(Lost(lost, reason))

    def _join_as_new_member(self, now: float) -> None:
        self.state = State.JOINING
        self.member_id = self._id_prefix + self._new_id()
        self.epoch = JOIN
        self._sent.clear()
        self._commit_seq = 0
        self._interval = RETRY_SECONDS
        self._next_heartbeat_at = now
