"""The coordinator's in-memory member state.

This state is lost on failover, so a new coordinator extends every member's session (O4).
"""

from __future__ import annotations

from collections.abc import Hashable, Set
from typing import ClassVar, NamedTuple, TypeAlias

from flyq.metadata.commands.group_commands import JoinGroup, RemoveMember, SetClassicGroup, SetMember, StoredMember
from flyq.metadata.image.group_image import MemberState, PartitionKey
from flyq.model.errors import FlyqError
from flyq.model.messages import departures
from flyq.model.messages.core import Message
from flyq.model.messages.group import JOIN, LEAVE_STATIC, GroupHeartbeatRequest, Subscription

FAILOVER_GRACE_SECONDS = 1.5
"""A new coordinator extends sessions by this much, because its predecessor could renew them until it was fenced."""
PROPOSAL_RETRY_SECONDS = 1.0
"""A proposal is repeated if the metadata does not show it after this long."""

NEVER = float("inf")

Token: TypeAlias = Hashable
"""The caller's opaque identifier for a request."""


class Moment(NamedTuple):
    """The time and lease state that accompany each call to a coordinator.

    `now` is monotonic time in seconds, and `wall_ms` is the time stored in commands. `lease` is whether this broker
    holds its lease (L9); without it, no session is extended.
    """

    now: float
    wall_ms: int
    lease: bool


class MemberResponse(NamedTuple):
    """The response to a request, or the error with which it fails."""

    token: Token
    response: Message | FlyqError


class Propose(NamedTuple):
    """A command to propose. Report a rejection to the coordinator's `refused` method; `key` identifies the command."""

    key: tuple[str, bytes, bytes]
    command: JoinGroup | SetMember | RemoveMember | SetClassicGroup

    @property
    def purpose(self) -> Hashable:
        """A value that is equal for all retries of one proposal. While one is in flight, the others are redundant."""
        previous = self.command.previous if isinstance(self.command, SetMember | SetClassicGroup) else None
        return self.key, self.command.leader_epoch, previous


class Wait(NamedTuple):
    """A join that must wait for the other protocol's members (O11). Pass it to `Handover`, which sends `response`."""

    response: MemberResponse
    reason: str
    group: bytes
    member: bytes
    instance: bytes | None
    client_id: str
    host: str
    is_classic: bool


Output: TypeAlias = MemberResponse | Propose | Wait


class KafkaHeartbeat(GroupHeartbeatRequest):
    """A KIP-848 heartbeat (O8).

    `epoch` is the member epoch in Kafka's 32-bit form (see `kafka_member_epoch`). `owned` is valid only if
    `reports_owned` is set, because Kafka clients omit the list while it is unchanged.
    """

    subscription: Subscription = Subscription()
    reports_owned: bool = False


class Eviction(KafkaHeartbeat):
    """An administrator's request to remove a KIP-848 member, which is handled like that member's own leave."""


class KafkaShareHeartbeat(KafkaHeartbeat):
    """The heartbeat of a Kafka client in a share group (Q12)."""

    share: ClassVar[bool] = True


class Cause(NamedTuple):
    """Why a member departs: a reason of `flyq.model.messages.departures`, and the client's own explanation."""

    reason: str
    client_reason: str = ""

    @classmethod
    def of_leave(cls, request: GroupHeartbeatRequest) -> Cause:
        if isinstance(request, Eviction):
            return cls(departures.REMOVED)
        reason = departures.LEFT_TEMPORARILY if request.epoch == LEAVE_STATIC else departures.LEFT
        return cls(reason, printable(request.reason))

    def departure(self, member: MemberState | StoredMember, at_ms: int) -> departures.Departure:
        member_id = member.member_id if isinstance(member, MemberState) else member.member
        return departures.Departure(at_ms, member_id, member.instance, member.client_id, member.host, *self)


class PendingMember:
    """A joining member that is not in the metadata yet."""

    __slots__ = ("abandoned", "proposed_at", "request", "token")

    def __init__(self, token: Token, request: GroupHeartbeatRequest, now: float) -> None:
        self.token: Token | None = token
        self.request = request
        self.proposed_at = now
        self.abandoned = False
        """Whether the member left before its join was applied. If so, it is removed once it is in the metadata."""


class ActiveMember:
    """A member that is in the metadata.

    `expires_at` is the end of its session. `owned` is the set of partitions that it has reported in its current
    epoch, or None before the first report. The set only shrinks within an epoch. `left_temporarily` and
    `leaves_temporarily` mark a static member that has left or is about to.
    `topics` and `subscription` are set when a heartbeat changes them, and override the stored values.
    `release_deadline` is when the member must have released its revoked partitions.
    `seq` is the sequence number of the last heartbeat recorded in the current epoch, or -1.
    `pending_leave` is a request to leave that has not had its response yet.
    `next_check_at` is when the coordinator will next check the member's deadlines.
    `cause` is why the member is departing, until that has been reported.
    """

    __slots__ = (
        "cause",
        "expires_at",
        "fenced",
        "leaves_temporarily",
        "leaving",
        "left_temporarily",
        "next_check_at",
        "owned",
        "pending_leave",
        "proposed_at",
        "release_deadline",
        "removal_proposed_at",
        "seq",
        "subscription",
        "topics",
    )

    def __init__(self, expires_at: float) -> None:
        self.expires_at = expires_at
        self.next_check_at = NEVER
        self.owned: frozenset[PartitionKey] | None = None
        self.seq = -1
        self.subscription: Subscription | None = None
        self.topics: tuple[str, ...] | None = None
        self.proposed_at = float("-inf")
        self.removal_proposed_at = float("-inf")
        self.release_deadline: float | None = None
        self.cause: Cause | None = None
        self.fenced = False
        self.leaving = False
        self.leaves_temporarily = False
        self.left_temporarily = False
        self.pending_leave: tuple[Token, GroupHeartbeatRequest] | None = None

    @property
    def is_departing(self) -> bool:
        """Whether the member is fenced or leaving, so that it gets no new partitions or session extensions."""
        return self.fenced or self.leaving

    def note_cause(self, cause: Cause) -> None:
        """Keep the first cause: a member that was fenced also leaves or times out."""
        self.cause = self.cause or cause

    def record_heartbeat(self, state: MemberState, request: GroupHeartbeatRequest) -> bool:
        """Record the owned partitions from a heartbeat.

        Return True if this is the member's first report in its epoch, or if it has released a partition.
        """
        if request.epoch != state.epoch or request.seq <= self.seq:
            return False
        self.seq = request.seq
        owned = frozenset(request.owned) & state.assigned.keys()
        before, self.owned = self.owned, owned if self.owned is None else owned & self.owned
        return before is None or self.owned != before

    def sent(self, assigned: frozenset[PartitionKey]) -> None:
        """Do nothing. `ActiveKafkaMember` overrides this to record the assignment sent in a heartbeat response."""

    def released(self, state: MemberState) -> frozenset[PartitionKey]:
        """Return the assigned partitions that the member no longer owns, whether or not they were revoked (O4)."""
        return frozenset() if self.owned is None else frozenset(state.assigned.keys() - self.owned)

    def assumed_owned(self, state: MemberState) -> Set[PartitionKey]:
        """Return the partitions that the member must be assumed to own."""
        return state.assigned.keys() if self.owned is None else self.owned

    def next_due(self) -> float:
        """Return the member's next deadline."""
        due = self.expires_at
        if self.release_deadline is not None and not self.is_departing:
            due = min(due, self.release_deadline)
        if self.leaving and not self.left_temporarily:
            due = min(due, self.removal_proposed_at + PROPOSAL_RETRY_SECONDS)
        return due

    def reset_epoch_state(self) -> None:
        """Reset the per-epoch state after the member's epoch has changed."""
        self.owned = None
        self.seq = -1
        self.proposed_at = float("-inf")


class ActiveKafkaMember(ActiveMember):
    """A KIP-848 member (O8).

    Kafka clients adopt a new epoch before they take its partitions. A partition that is missing from a heartbeat
    therefore counts as released only if the coordinator has also revoked it.
    """

    __slots__ = ("_last_sent", "_may_own", "_newest_epoch")

    def __init__(self, expires_at: float, state: MemberState) -> None:
        super().__init__(expires_at)
        self._last_sent = frozenset(state.assigned)
        self._may_own = self._last_sent
        """The partitions that the member last reported as owned, plus all that were sent to it since."""
        self._newest_epoch = 0

    def record_heartbeat(self, state: MemberState, request: GroupHeartbeatRequest) -> bool:
        """Release the revoked partitions that the member no longer reports. Return whether any were released."""
        assert isinstance(request, KafkaHeartbeat)
        if request.epoch == JOIN:
            self._may_own = frozenset()
        elif request.epoch >= self._newest_epoch:
            self._newest_epoch = request.epoch
            if request.reports_owned:
                self._may_own = frozenset(request.owned)
        if request.epoch != state.epoch:
            return False
        before = self.assumed_owned(state)
        self.owned = (self._may_own | self._last_sent).intersection(before)
        return self.owned != before

    def sent(self, assigned: frozenset[PartitionKey]) -> None:
        """Record the assignment sent to the member, which may take these partitions at any time from now on."""
        self._last_sent = assigned
        self._may_own |= assigned


def printable(text: str) -> str:
    """Return `text` as the metadata accepts it: at most 255 printable ASCII characters."""
    return "".join(c if " " <= c <= "~" else "?" for c in text[:255])
