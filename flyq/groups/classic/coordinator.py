"""The coordinator of the classic groups on one broker, without I/O, clock or randomness.

A group changes in memory first. The responses are delayed until that change is stored in the metadata (O6).
A `Checkpoint` is a copy of a group that is being stored, together with the responses that wait for it.
A `Baseline` holds the members as of the last stored checkpoint, so that only changed members need comparing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from flyq.groups.classic.checkpoint import Baseline, Checkpoint, restore
from flyq.groups.classic.group import ClassicGroup, DelayedResponse
from flyq.groups.coordinator import MAX_PENDING_JOINS, JoinRateLimiter
from flyq.groups.members import (
    PROPOSAL_RETRY_SECONDS,
    Cause,
    MemberResponse,
    Moment,
    Output,
    Propose,
    Token,
    Wait,
    printable,
)
from flyq.groups.other_protocol import (
    FOR_INSTANCE,
    FOR_OTHER_MEMBERS,
    MAX_WAITING_CLIENTS,
    WAITING_SECONDS,
    waiting_error,
)
from flyq.groups.recent import Recent
from flyq.metadata.commands.group_commands import SetClassicGroup, StoredMember
from flyq.metadata.controller.group_type import wrong_type_text
from flyq.metadata.image.consumer_protocol import is_consumer
from flyq.metadata.image.delta import GroupsDelta
from flyq.metadata.image.group_configs import MAX_MEMBERS, numeric_config
from flyq.metadata.image.group_image import GroupState, OffsetsPartition
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import (
    BrokerBusy,
    FencedInstance,
    FlyqError,
    GroupFull,
    InconsistentGroupProtocol,
    InvalidRequest,
    InvalidSessionTimeout,
    LeaseExpired,
    NotAvailable,
    NotCoordinator,
    RebalanceInProgress,
    UnknownMember,
)
from flyq.model.limits import MAX_CLASSIC_MEMBER_BYTES, MAX_CLASSIC_SESSION_MS, MAX_MEMBER_ID, MIB
from flyq.model.messages import departures
from flyq.model.messages.group import OTHER_PROTOCOL
from flyq.model.messages.kafka_group import (
    ClassicHeartbeatRequest,
    EvictMembersRequest,
    JoinGroupRequest,
    LeaveGroupRequest,
    SyncGroupRequest,
)

STORE_TIMEOUT_SECONDS = 5.0
"""A request fails if its change is not stored within this time, so that the client looks for another coordinator."""
MAX_UNSTORED_BYTES = 32 * MIB
"""Limit on the member data, of all groups, that is only in memory. `MAX_OFFSETS_PARTITION_BYTES` limits stored data."""


@dataclass(slots=True)
class _Entry:
    group_id: bytes
    leader_epoch: int
    group: ClassicGroup
    checkpoint: Checkpoint | None = None
    baseline: Baseline = field(default_factory=Baseline)
    stored_index: int = 0
    """The Raft index of the last command that stored the group (`classic_index`), as last read from the metadata."""
    due: float = 0.0
    """When the group's timeouts must next be checked. 0.0 means at the next tick."""


class ClassicCoordinator:
    """Handles the requests of classic groups.

    A request method either raises `FlyqError` or queues a response, now or later. The caller collects the queued
    responses and proposals with `take`. `unique_id` returns a new UUID as text.
    """

    def __init__(self, broker_id: int, image: MetadataImage, moment: Moment, unique_id: Callable[[], bytes]) -> None:
        self._me = broker_id
        self.image = image
        self._unique_id = unique_id
        self._entries: dict[bytes, _Entry] = {}
        self._unstored_bytes: Counter[bytes] = Counter()
        self._join_limiter = JoinRateLimiter()
        self._taken_over: Recent[tuple[bytes, bytes | None], None] = Recent(WAITING_SECONDS, MAX_WAITING_CLIENTS)
        """The (group, instance id) of each static client that waits for the classic members to leave (O11)."""
        self._out: list[Output] = []
        self.departed: list[tuple[bytes, departures.Departure]] = []
        """The departures that the metadata has confirmed, each with its group. The caller removes them."""
        self.rebalances: Counter[bytes] = Counter()
        self.metadata(image, GroupsDelta((), (), (), restored=True), moment)

    def take(self) -> list[Output]:
        """Return the responses and proposals since the last call."""
        out, self._out = self._out, []
        return out

    # -- requests -------------------------------------------------------------------------------------------

    def join(
        self, token: Token, request: JoinGroupRequest, moment: Moment, client_id: str = "", host: str = ""
    ) -> None:
        """Handle JoinGroup."""
        self.check(request.group, moment)
        state = self._state(request.group)
        size = sum(len(metadata) for _, metadata in request.protocols)
        if not request.min_session_ms <= request.session_ms <= MAX_CLASSIC_SESSION_MS:
            raise InvalidSessionTimeout(
                f"the session timeout must be from {request.min_session_ms} to {MAX_CLASSIC_SESSION_MS} ms"
            )
        if size > MAX_CLASSIC_MEMBER_BYTES:
            raise InvalidRequest(f"a member's metadata can have at most {MAX_CLASSIC_MEMBER_BYTES} bytes, not {size}")
        if state.share:
            raise InconsistentGroupProtocol(wrong_type_text(request.group, is_share=True))
        if state.pauses and not is_consumer(request.protocol_type, request.protocols):
            raise BrokerBusy("the group is paused, and only plain consumers can join it until it is resumed")
        client_id, host = printable(client_id), printable(host)
        if reason := self._reason_to_wait(request, state):
            self._check_not_replaced(request)
            if not is_consumer(request.protocol_type, request.protocols):
                raise InconsistentGroupProtocol("the group has members that do not use the classic protocol")
            response = MemberResponse(token, waiting_error(reason))
            wait = Wait(response, reason, request.group, b"", request.instance, client_id, host, is_classic=True)
            self._out.append(wait)
            return
        if not request.member and not self._join_limiter.may_join(request.group, moment.now):
            raise BrokerBusy("too many members are joining; retry with backoff")
        self._reserve_unstored_bytes(request.group, size)
        member = StoredMember(
            request.member or self._new_member_id(request.instance or client_id.encode()),
            request.instance,
            client_id,
            host,
            request.session_ms,
            request.rebalance_timeout_ms,
            request.protocols,
        )
        entry = self._entry(request.group, moment)
        entry.due = 0.0
        entry.group.join(token, request, member, numeric_config(state.configs, MAX_MEMBERS), moment.now)
        self._store(entry, moment)

    def _reason_to_wait(self, request: JoinGroupRequest, state: GroupState) -> str | None:
        if state.classic is None and len(state.members):
            return FOR_OTHER_MEMBERS
        # A replaced process that was refused a commit rejoins without its member id, like one that is rolled back.
        return FOR_INSTANCE if (request.group, request.instance) in self._taken_over else None

    def sync(self, token: Token, request: SyncGroupRequest, moment: Moment) -> None:
        """Handle SyncGroup."""
        entry = self._entry_for_request(request, moment)
        self._reserve_unstored_bytes(request.group, sum(len(assignment) for _, assignment in request.assignments))
        entry.due = 0.0
        entry.group.sync(token, request, self._state(request.group), moment.now)
        if entry.group.responses:
            self._store(entry, moment)

    def heartbeat(self, request: ClassicHeartbeatRequest, moment: Moment) -> None:
        """Handle Heartbeat. No response is queued: the heartbeat has succeeded unless this raises."""
        self._entry_for_request(request, moment).group.heartbeat(request, moment.now)

    def leave(self, token: Token, request: LeaveGroupRequest, moment: Moment) -> None:
        """Handle LeaveGroup."""
        self.check(request.group, moment)
        entry = self._entry(request.group, moment)
        entry.due = 0.0
        reason = departures.REMOVED if isinstance(request, EvictMembersRequest) else departures.LEFT
        response = entry.group.leave(request.members, Cause(reason, printable(request.reason)), moment.now)
        entry.group.responses.append(DelayedResponse(token, b"", response))
        self._store(entry, moment)

    def fence(self, group_id: bytes, member_id: bytes, moment: Moment) -> bool:
        """Remove a member at an operator's request. Return False if the group has no such member."""
        entry = self._entries.get(group_id)
        if entry is None or member_id not in entry.group.members:
            return False
        entry.due = 0.0
        entry.group.leave([(member_id, None)], Cause(departures.REMOVED), moment.now)
        return True

    def late_members(self, group_id: bytes) -> tuple[bytes, ...]:
        """Return the members that the group's rebalance waits for."""
        entry = self._entries.get(group_id)
        return () if entry is None else entry.group.late_members()

    def replace_instance(self, group_id: bytes, instance: bytes, moment: Moment) -> None:
        """Remove the static member whose instance id a waiting client has, and fence its process (O11)."""
        self._taken_over.put((group_id, instance), None, moment.now)
        entry = self._entries.get(group_id)
        if entry is not None and entry.group.remove_static(instance, moment.now):
            entry.due = 0.0
            self._store(entry, moment)

    def check(self, group_id: bytes, moment: Moment) -> None:
        """Raise `NotCoordinator` or `LeaseExpired` unless this broker may respond to the group's members."""
        if self.image.groups is None or self._partition(group_id).coordinator != self._me:
            raise NotCoordinator
        if not moment.lease:
            raise LeaseExpired("the coordinator's lease has expired; retry")

    def _entry_for_request(self, request: ClassicHeartbeatRequest, moment: Moment) -> _Entry:
        self.check(request.group, moment)
        self._check_not_replaced(request)
        if request.group not in self._entries:
            raise UnknownMember
        return self._entries[request.group]

    def _check_not_replaced(self, request: JoinGroupRequest | ClassicHeartbeatRequest) -> None:
        """Raise `FencedInstance` if the sender's instance id now belongs to a client that uses another protocol."""
        if not request.member or request.instance is None:
            return
        state = self._state(request.group)
        has_other_holder = state.classic is None and request.instance in state.instances
        if has_other_holder or (request.group, request.instance) in self._taken_over:
            raise FencedInstance

    def _reserve_unstored_bytes(self, group_id: bytes, size: int) -> None:
        if len(self._unstored_bytes) >= MAX_PENDING_JOINS or self._unstored_bytes.total() > MAX_UNSTORED_BYTES:
            raise BrokerBusy("too many group changes are waiting to be stored; retry with backoff")
        self._unstored_bytes[group_id] += size

    def _new_member_id(self, prefix: bytes) -> bytes:
        suffix = b"-" + self._unique_id()
        return prefix[: MAX_MEMBER_ID - len(suffix)].decode(errors="ignore").encode() + suffix

    # -- metadata and time ----------------------------------------------------------------------------------

    def metadata(self, image: MetadataImage, delta: GroupsDelta, moment: Moment) -> None:
        """Update the groups after the metadata has changed."""
        self.image = image
        if image.groups is None:
            return
        partitions = image.groups.partitions
        changed = [group_id for number, group_id in delta.groups if partitions[number].coordinator == self._me]
        if delta.restored or delta.coordinators:
            for old in list(self._entries.values()):
                if old.leader_epoch != self._partition(old.group_id).leader_epoch:
                    self._fail(old, lambda _: NotCoordinator("the group's coordinator has changed"), moment)
                    self._forget(old)
            own = [p.groups for p in partitions if p.coordinator == self._me]
            classic = [group_id for groups in own for group_id, state in groups.items() if state.classic is not None]
            changed = sorted({*self._entries, *classic})
        for group_id in changed:
            state, entry = self._state(group_id), self._entries.get(group_id)
            if entry is None:
                if state.classic is not None and len(state.members):
                    self._entry(group_id, moment)
                continue
            if state.unapplied_pauses:
                entry.due = 0.0
            if entry.stored_index != state.classic_index:
                self._store(entry, moment)

    def refused(self, command: SetClassicGroup, error: FlyqError, moment: Moment) -> None:
        """Handle a rejected proposal.

        If `command` can never be applied, the group reverts to its stored state. Otherwise it is proposed again.
        """
        entry = self._entries.get(command.group)
        if entry is None or entry.checkpoint is None or entry.checkpoint.in_flight != command:
            return
        if not isinstance(error, GroupFull | InconsistentGroupProtocol | InvalidRequest):
            return
        if OTHER_PROTOCOL in error.details:  # another join was applied first; `join` decides about the retry (O11)
            error = waiting_error(FOR_OTHER_MEMBERS)
        affected = {member.member for member in command.members}
        self._fail(entry, lambda member: error if member in affected else RebalanceInProgress(), moment)
        before = entry.group.members
        entry.group, entry.checkpoint, entry.due = restore(self._state(command.group), moment.now), None, 0.0
        for member_id in before.keys() & entry.group.members.keys():
            entry.group.members[member_id].expires = before[member_id].expires

    def tick(self, moment: Moment) -> None:
        """Apply timeouts and repeat proposals. Call it about every 0.1 s."""
        now = moment.now
        self._taken_over.expire(now)
        for entry in [e for e in self._entries.values() if now >= e.due or e.checkpoint is not None]:
            entry.group.follow_pauses(self._state(entry.group_id), now)
            entry.due = entry.group.tick(moment.now)
            self._store(entry, moment)
            if entry.checkpoint is not None and moment.now - entry.checkpoint.created_at > STORE_TIMEOUT_SECONDS:
                self._fail(entry, lambda _: NotAvailable("the group's state could not be stored in time"), moment)

    def _partition(self, group_id: bytes) -> OffsetsPartition:
        assert self.image.groups is not None
        return self.image.groups.partition_of(group_id)

    def _state(self, group_id: bytes) -> GroupState:
        return self._partition(group_id).groups.get(group_id) or GroupState()

    def _entry(self, group_id: bytes, moment: Moment) -> _Entry:
        if group_id not in self._entries:
            group = restore(self._state(group_id), moment.now)
            self._entries[group_id] = _Entry(group_id, self._partition(group_id).leader_epoch, group)
        return self._entries[group_id]

    def _forget(self, entry: _Entry) -> None:
        del self._entries[entry.group_id], self._unstored_bytes[entry.group_id], self.rebalances[entry.group_id]

    def _store(self, entry: _Entry, moment: Moment) -> None:
        """Finish the checkpoint in progress, then start one for whatever has changed since."""
        if entry.checkpoint is not None and not self._advance(entry, entry.checkpoint, moment):
            return
        entry.checkpoint = Checkpoint(entry.group, entry.baseline, moment.now)
        if not self._advance(entry, entry.checkpoint, moment):
            return
        entry.checkpoint = None
        if entry.group.members:
            del self._unstored_bytes[entry.group_id]
        elif entry.group.issued_ids:
            # The group has no members, but it has issued member ids to clients that have not joined with them yet.
            # It stays in `_unstored_bytes` so that it counts towards the group limit in `_reserve_unstored_bytes`.
            self._unstored_bytes[entry.group_id] = 0
        else:
            self._forget(entry)

    def _advance(self, entry: _Entry, checkpoint: Checkpoint, moment: Moment) -> bool:
        """Propose the checkpoint's next command. Once the checkpoint is stored, queue its responses and return True."""
        state, command = self._state(entry.group_id), checkpoint.in_flight
        entry.stored_index = state.classic_index
        if command is None or command.previous != state.classic_index:
            command = checkpoint.next_command(entry.group_id, state, entry.leader_epoch, moment.wall_ms)
            if command is not None and command.generation.number != (state.classic.number if state.classic else 0):
                self.rebalances[entry.group_id] += 1
        elif moment.now - checkpoint.proposed_at < PROPOSAL_RETRY_SECONDS:
            return False
        if command is not None:
            checkpoint.in_flight, checkpoint.proposed_at = command, moment.now
            self._out.append(Propose(("classic", entry.group_id, b""), command))
            return False
        entry.baseline = Baseline(checkpoint.members, state.members)
        for member, cause in checkpoint.departed:
            self.departed.append((entry.group_id, cause.departure(member, moment.wall_ms)))
        for token, member_id, response in checkpoint.responses:
            self._out.append(MemberResponse(token, response if moment.lease else LeaseExpired()))
            if member_id in entry.group.members:
                entry.group.members[member_id].extend_session(moment.now)
        return True

    def _fail(self, entry: _Entry, error_for: Callable[[bytes], FlyqError], moment: Moment) -> None:
        entry.group.abort(RebalanceInProgress(), moment.now)
        entry.due = 0.0
        for responses_to_fail in (entry.checkpoint.responses if entry.checkpoint else [], entry.group.responses):
            self._out += [MemberResponse(token, error_for(member_id)) for token, member_id, _ in responses_to_fail]
            responses_to_fail.clear()
