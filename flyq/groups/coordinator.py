"""The group coordinator for the offsets partitions that one broker leads, without I/O, clock or randomness (O4).

Members, epochs and assignments are stored in the metadata, and every command carries the coordinator's leader epoch.
In memory, the coordinator keeps only deadlines, target assignments and the partitions that each member last reported
as owned. It keeps no member state for empty groups.

Below, `live` is a member's in-memory state (`ActiveMember`), as opposed to its state in the metadata (`MemberState`).
`token` is the caller's identifier for a request. `moment` has the current time and whether this broker holds its lease,
without which another broker may already have become the coordinator.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from heapq import heappop, heappush

from msgspec.structs import replace

from flyq.groups.active import REBALANCE_HEARTBEAT_MS, ActiveGroup
from flyq.groups.assignors import ASSIGNORS
from flyq.groups.members import (
    FAILOVER_GRACE_SECONDS,
    NEVER,
    PROPOSAL_RETRY_SECONDS,
    ActiveKafkaMember,
    ActiveMember,
    Cause,
    KafkaHeartbeat,
    MemberResponse,
    Moment,
    Output,
    PendingMember,
    Propose,
    Token,
    Wait,
    printable,
)
from flyq.groups.other_protocol import FOR_CLASSIC_MEMBERS, waiting_error
from flyq.groups.pauses.status import announce_pauses
from flyq.groups.target import shared_partitions, without_paused
from flyq.metadata.commands.group_commands import JoinGroup, RemoveMember
from flyq.metadata.controller.group_type import wrong_type_text
from flyq.metadata.image.delta import GroupsDelta
from flyq.metadata.image.group_configs import HEARTBEAT_MS, MAX_MEMBERS, SESSION_MS, numeric_config
from flyq.metadata.image.group_image import GroupState, MemberState
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.share_configs import SHARE_HEARTBEAT_MS, SHARE_SESSION_MS
from flyq.model.errors import (
    BrokerBusy,
    FencedInstance,
    FencedMember,
    FlyqError,
    GroupFull,
    InvalidRequest,
    LeaseExpired,
    NotCoordinator,
    NotReady,
    UnknownMember,
    WrongGroupType,
)
from flyq.model.messages import departures
from flyq.model.messages.group import (
    ASSIGNED,
    JOIN,
    LEAVE,
    LEAVE_STATIC,
    OTHER_PROTOCOL,
    STATIC_LEASE_SECONDS,
    STATIC_PREFIX,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    Subscription,
)
from flyq.model.names import check_topic_name
from flyq.model.plugin_status import PluginFailure
from flyq.model.token_bucket import TokenBucket

MAX_PENDING_JOINS = 10_000
"""Limit on members, across all groups, whose join is not in the metadata yet."""
JOIN_TIMEOUT_SECONDS = 10.0
"""A join is dropped if the metadata does not show it after this long. Clients retry sooner."""

MemberKey = tuple[bytes, bytes]
"""(group, member)"""
JOIN_BURST = 1_000.0
"""The number of joins that a group may make in a burst: enough for all its members to start at once."""
JOINS_PER_SECOND = 20.0
MAX_RATE_LIMITED_GROUPS = 1_000


class JoinRateLimiter:
    """Limits joins per group, so that a member in a restart loop delays only its own group."""

    def __init__(self) -> None:
        self._buckets: dict[bytes, TokenBucket] = {}

    def may_join(self, group: bytes, now: float) -> bool:
        """Count a join and return True, or return False if the group has exceeded its join rate."""
        bucket = self._buckets.pop(group, None) or TokenBucket(JOINS_PER_SECOND, JOIN_BURST, now)
        self._buckets[group] = bucket
        if len(self._buckets) > MAX_RATE_LIMITED_GROUPS:
            del self._buckets[next(iter(self._buckets))]  # least recently used
        if allowed := bucket.has(1, now):
            bucket.take(1, now)
        return allowed


class GroupCoordinator:
    """Handles heartbeats, metadata changes and timeouts. `take` returns the resulting responses and proposals."""

    def __init__(self, broker_id: int, image: MetadataImage, moment: Moment) -> None:
        self._me = broker_id
        self.image = image
        self._leader_epochs: dict[int, int] = {}
        self._groups: dict[bytes, ActiveGroup] = {}
        self._pending_groups: set[bytes] = set()
        self._joining: dict[MemberKey, PendingMember] = {}
        self._deadlines: list[tuple[float, bytes, bytes]] = []
        self._join_limiter = JoinRateLimiter()
        self._out: list[Output] = []
        self.departed: list[tuple[bytes, departures.Departure]] = []
        """The departures that the metadata has confirmed, each with its group. The caller removes them."""
        self.rebalances: Counter[bytes] = Counter()
        """Per group, the number of times that this coordinator has changed the target assignment."""
        if image.groups is not None:
            self._update_leadership((p.number for p in image.groups.partitions), moment)

    def take(self) -> list[Output]:
        """Return the responses and proposals since the last call."""
        out, self._out = self._out, []
        return out

    def subscription(self, group_id: bytes, member_id: bytes) -> Subscription | None:
        """Return the latest subscription of a KIP-848 member, which may not be stored yet."""
        group = self._groups.get(group_id)
        state = group.state.members.get(member_id) if group is not None else None
        if group is None or state is None or state.kafka is None:
            return None
        return group.live[member_id].subscription or state.kafka.subscription

    # -- metadata -------------------------------------------------------------------------------------------

    def metadata(self, image: MetadataImage, delta: GroupsDelta, topics: Iterable[str] | None, moment: Moment) -> None:
        """Apply a metadata change. `topics` names the topics that gained or lost partitions, or is None if unknown."""
        self.image = image
        if image.groups is None:
            return
        if delta.restored:  # a snapshot replaced the metadata, so any group may have changed
            self._update_leadership((p.number for p in image.groups.partitions), moment)
            with_members = [
                g for p in self._leader_epochs for g, s in image.groups.partitions[p].groups.items() if len(s.members)
            ]
            for group_id in {*self._groups, *with_members}:
                self._group_changed(group_id, moment)
        else:
            self._update_leadership(delta.coordinators, moment)
            for partition, group_id in delta.groups:
                if partition in self._leader_epochs:
                    self._group_changed(group_id, moment)
        changed_topics = None if topics is None or delta.restored else set(topics)
        if changed_topics is None or changed_topics:
            for group in self._groups.values():
                if changed_topics is None or any(
                    not changed_topics.isdisjoint(m.topics) for m in group.state.members.values()
                ):
                    group.schedule_rebalance(moment.now)

    def _update_leadership(self, partitions: Iterable[int], moment: Moment) -> None:
        """Start or stop coordinating these offsets partitions, as the metadata requires."""
        groups = self.image.groups
        assert groups is not None
        for number in partitions:
            partition = groups.partitions[number]
            leads = partition.coordinator == self._me
            if leads and self._leader_epochs.get(number) == partition.leader_epoch:
                continue
            if self._leader_epochs.pop(number, None) is not None:
                self._unload_partition(number)
            if leads:
                self._leader_epochs[number] = partition.leader_epoch
                for group_id, state in partition.groups.items():
                    if len(state.members) and state.classic is None:
                        self._load_group(group_id, state, moment)

    def _load_group(self, group_id: bytes, state: GroupState, moment: Moment) -> None:
        """Start coordinating a group.

        Its members' sessions get extra time, because the previous coordinator may just have renewed those sessions.
        """
        group = self._groups[group_id] = ActiveGroup(group_id, state, self._pending_groups)
        for member in state.members.values():
            self._track_member(group, member, moment.now + member.session_ms / 1000 + FAILOVER_GRACE_SECONDS)
        group.schedule_rebalance(moment.now)

    def _track_member(self, group: ActiveGroup, member: MemberState, expires_at: float) -> ActiveMember:
        live = ActiveMember(expires_at) if member.kafka is None else ActiveKafkaMember(expires_at, member)
        group.live[member.member_id] = live
        # A static member that has left temporarily counts as leaving, but keeps its partitions until its session ends.
        live.left_temporarily = live.leaving = member.left_temporarily
        self._schedule_check(group.group_id, member.member_id, live, expires_at)
        return live

    def _schedule_check(self, group_id: bytes, member_id: bytes, live: ActiveMember, due: float) -> None:
        """Schedule a check of the member at `due`, unless an earlier one is scheduled.

        Only the heap entry that matches `live.next_check_at` is valid; the others are skipped.
        """
        if due < live.next_check_at:
            live.next_check_at = due
            heappush(self._deadlines, (due, group_id, member_id))

    def _unload_partition(self, number: int) -> None:
        """Stop coordinating an offsets partition, and fail its waiting requests with `NotCoordinator`."""
        assert self.image.groups is not None
        error = NotCoordinator(f"the coordinator of __consumer_offsets partition {number} has changed")
        for group_id in [g for g in self._groups if self.image.groups.partition_of(g).number == number]:
            for live in self._groups.pop(group_id).live.values():
                self._fail_pending_leave(live, error)
        for group_id in [g for g in self.rebalances if self.image.groups.partition_of(g).number == number]:
            del self.rebalances[group_id]
        for key in [k for k in self._joining if self.image.groups.partition_of(k[0]).number == number]:
            joining = self._joining.pop(key)
            if joining.token is not None:
                self._respond_error(joining.token, joining.request, error)

    def _group_changed(self, group_id: bytes, moment: Moment) -> None:
        """Update a group after its state in the metadata has changed."""
        groups = self.image.groups
        assert groups is not None
        stored = groups.group(group_id)
        if stored is None:
            self.rebalances.pop(group_id, None)
        state = stored if stored is not None and stored.classic is None else GroupState()
        group = self._groups.get(group_id)
        if group is None:
            if not len(state.members):
                return
            group = self._groups[group_id] = ActiveGroup(group_id, GroupState(), self._pending_groups)
        before, group.state = group.state, state
        if before.configs != state.configs or before.pauses is not state.pauses:
            group.schedule_rebalance(moment.now)
        if before.pauses is not state.pauses and group.target is not None:
            # The response that announces a pause also revokes, so that no record uses its last attempt in between.
            group.target = without_paused(self.image, state, group.target)
        if before.members is state.members:
            return
        changed = sorted(state.members.changed_keys(before.members))
        for member_id in changed:
            if member_id not in state.members:
                self._report_departure(group, before.members[member_id], moment)
                self._member_removed(group, member_id, moment)
        for member in filter(None, map(state.members.get, changed)):
            live = group.live.get(member.member_id)
            earlier = before.members.get(member.member_id)
            if live is None:
                self._member_joined(group, member, moment)
            elif earlier is not None and earlier.epoch != member.epoch:
                live.reset_epoch_state()
                if live.topics == member.topics:
                    live.topics = None
            if live is not None and member.left_temporarily and not live.left_temporarily:
                self._report_departure(group, member, moment)
                self._static_member_left(group, member, live, moment)
        # Only the changed members need marking: those that wait for a freed partition are still in `to_reconcile`.
        group.mark_for_reconcile(changed)
        if not len(state.members):
            del self._groups[group_id]

    def _member_joined(self, group: ActiveGroup, member: MemberState, moment: Moment) -> None:
        live = self._track_member(group, member, moment.now + member.session_ms / 1000)
        # A returning static member keeps its partitions until the target assignment is recomputed.
        if group.target is not None:
            group.target[member.member_id] = set(member.assigned)
        group.schedule_rebalance(moment.now)
        joining = self._joining.pop((group.group_id, member.member_id), None)
        if joining is None:
            return
        if joining.abandoned:
            live.note_cause(Cause(departures.LEFT))
            live.leaving = True
            self._schedule_check(group.group_id, member.member_id, live, moment.now)
        if joining.token is not None:
            self._respond(joining.token, joining.request, group, member, live, moment)

    def _report_departure(self, group: ActiveGroup, member: MemberState, moment: Moment) -> None:
        live = group.live[member.member_id]
        if live.cause is None and live.left_temporarily:
            return  # a static member has returned under a new id
        cause, live.cause = live.cause or Cause(departures.UNKNOWN), None
        self.departed.append((group.group_id, cause.departure(member, moment.wall_ms)))

    def _member_removed(self, group: ActiveGroup, member_id: bytes, moment: Moment) -> None:
        live = group.live.pop(member_id)
        if live.pending_leave is not None:
            token, request = live.pending_leave
            self._queue_response(token, request, GroupHeartbeatResponse(epoch=request.epoch))
        group.schedule_rebalance(moment.now)

    def _static_member_left(self, group: ActiveGroup, member: MemberState, live: ActiveMember, moment: Moment) -> None:
        live.left_temporarily = live.leaving = True
        live.expires_at = moment.now + member.session_ms / 1000
        self._schedule_check(group.group_id, member.member_id, live, live.expires_at)
        if live.pending_leave is not None:
            (token, request), live.pending_leave = live.pending_leave, None
            self._queue_response(token, request, GroupHeartbeatResponse(epoch=request.epoch))

    def refused(self, key: tuple[str, bytes, bytes], error: FlyqError, moment: Moment) -> None:
        """Handle a rejected proposal, which has changed nothing.

        `key` is (kind, group id, member id). The kind is "join", "remove", or "set" for a change to a member.
        """
        kind, group_id, member_id = key
        if kind == "join":
            joining = self._joining.pop((group_id, member_id), None)
            if OTHER_PROTOCOL in error.details and self._stored(group_id).has_only_consumers:
                error = waiting_error(FOR_CLASSIC_MEMBERS)  # a classic consumer's join was applied first (O11)
            if joining is not None and joining.token is not None:
                self._respond_error(joining.token, joining.request, error)
            return
        group = self._groups.get(group_id)
        live = group.live.get(member_id) if group is not None else None
        if kind == "set" and live is not None:
            # Backdate `proposed_at`, so that the retry, built from current metadata, waits a tenth of the usual delay.
            live.proposed_at = moment.now - 0.9 * PROPOSAL_RETRY_SECONDS

    def _stored(self, group_id: bytes) -> GroupState:
        assert self.image.groups is not None
        return self.image.groups.group(group_id) or GroupState()

    # -- commands -------------------------------------------------------------------------------------------

    def _reconcile(self, group: ActiveGroup, members: Iterable[bytes], moment: Moment) -> None:
        groups = self.image.groups
        assert groups is not None
        for command in group.reconcile(members, groups.partition_of(group.group_id).leader_epoch, moment.now):
            self._out.append(Propose(("set", group.group_id, command.member), command))

    def _remove(
        self, group: ActiveGroup, member_id: bytes, live: ActiveMember, moment: Moment, *, left_temporarily: bool
    ) -> None:
        """Propose the member's removal, repeatedly until it is applied. The member's heartbeats must fail meanwhile.

        With `left_temporarily`, a static member is only marked as temporarily absent, and keeps its partitions.
        """
        state = group.state.members.get(member_id)
        if state is None or moment.now - live.removal_proposed_at < PROPOSAL_RETRY_SECONDS:
            return
        live.removal_proposed_at = moment.now
        self._schedule_check(group.group_id, member_id, live, moment.now + PROPOSAL_RETRY_SECONDS)
        assert self.image.groups is not None
        epoch = self.image.groups.partition_of(group.group_id).leader_epoch
        left_temporarily = left_temporarily and state.instance is not None
        joined = state.kafka.joined if state.kafka else None
        command = RemoveMember(epoch, group.group_id, member_id, moment.wall_ms, left_temporarily, joined)
        self._out.append(Propose(("remove", group.group_id, member_id), command))

    # -- responses ------------------------------------------------------------------------------------------

    def _respond(
        self,
        token: Token,
        request: GroupHeartbeatRequest,
        group: ActiveGroup,
        state: MemberState,
        live: ActiveMember,
        moment: Moment,
    ) -> None:
        """Respond to a heartbeat and extend the session, unless the member is leaving or this broker has no lease.

        The coordinator counts the session from now, and the member from when it sent the heartbeat. The member
        therefore sees the session expire first (O3).
        """
        if live.is_departing:
            self._respond_error(token, request, FencedMember(f"member {request.member.hex()} is being removed"))
            return
        if not moment.lease:
            self._respond_error(token, request, LeaseExpired("the coordinator's lease has expired; retry"))
            return
        live.expires_at = moment.now + state.session_ms / 1000
        if group.state.share:
            self._queue_response(token, request, self._share_response(group, state, live))
            return
        assignment = group.assignment_to_send(state, live)
        live.sent(assignment)
        if live.assumed_owned(state) - assignment:
            if live.release_deadline is None:
                live.release_deadline = moment.now + state.rebalance_timeout_ms / 1000
                self._schedule_check(group.group_id, state.member_id, live, live.release_deadline)
        else:
            live.release_deadline = None
        interval = numeric_config(group.state.configs, HEARTBEAT_MS)
        if group.has_pending_change(state, live):
            interval = min(interval, REBALANCE_HEARTBEAT_MS)
        response = GroupHeartbeatResponse(
            epoch=state.epoch, assigned=sorted(assignment), session_ms=state.session_ms, heartbeat_ms=interval
        )
        response.progress = group.progress(state)
        if group.state.pauses:
            announce_pauses(group.state, response)
        self._queue_response(token, request, response)

    def _share_response(self, group: ActiveGroup, state: MemberState, live: ActiveMember) -> GroupHeartbeatResponse:
        configs = group.state.configs
        key = HEARTBEAT_MS if HEARTBEAT_MS in configs and SHARE_HEARTBEAT_MS not in configs else SHARE_HEARTBEAT_MS
        response = GroupHeartbeatResponse(
            epoch=state.epoch,
            assigned=shared_partitions(self.image, state.topics if live.topics is None else live.topics),
            session_ms=state.session_ms,
            heartbeat_ms=min(numeric_config(configs, key), state.session_ms // 3),
            progress=ASSIGNED,
        )
        if group.state.pauses:
            announce_pauses(group.state, response)
        return response

    def _fail_pending_leave(self, live: ActiveMember, error: FlyqError) -> None:
        if live.pending_leave is not None:
            (token, request), live.pending_leave = live.pending_leave, None
            self._respond_error(token, request, error)

    def _respond_error(self, token: Token, request: GroupHeartbeatRequest, error: FlyqError) -> None:
        self._queue_response(token, request, _error_response(error))

    def _queue_response(self, token: Token, request: GroupHeartbeatRequest, response: GroupHeartbeatResponse) -> None:
        self._out.append(self._addressed(token, request, response))

    def _addressed(
        self, token: Token, request: GroupHeartbeatRequest, response: GroupHeartbeatResponse
    ) -> MemberResponse:
        groups = self.image.groups
        response.seq = request.seq
        response.leader_epoch = groups.partition_of(request.group).leader_epoch if groups is not None else 0
        return MemberResponse(token, response)

    # -- heartbeats -----------------------------------------------------------------------------------------

    def heartbeat(
        self, token: Token, request: GroupHeartbeatRequest, moment: Moment, *, client_id: str = "", host: str = ""
    ) -> None:
        """Handle a heartbeat. Its response is queued, now or later, for the caller to collect with `take`."""
        try:
            self._check(request, moment)
            group = self._groups.get(request.group)
            state = group.state.members.get(request.member) if group is not None else None
            if group is None or state is None:
                self._handle_unknown_member(token, request, moment, printable(client_id), printable(host))
                return
            live = group.live[request.member]
            if request.share != group.state.share:
                raise WrongGroupType(wrong_type_text(request.group, is_share=group.state.share))
            if isinstance(request, KafkaHeartbeat) != (state.kafka is not None):
                raise InvalidRequest(f"member id {request.member.hex()} is in use by a client of another protocol")
            self._check_instance(request)
            if request.epoch in (LEAVE, LEAVE_STATIC):
                self._leave(token, request, group, live, moment)
            elif isinstance(request, KafkaHeartbeat):
                self._handle_kafka_heartbeat(token, request, group, state, live, moment)
            else:
                self._handle_heartbeat(token, request, group, state, live, moment)
        except FlyqError as error:
            self._respond_error(token, request, error)

    def _check(self, request: GroupHeartbeatRequest, moment: Moment) -> None:
        groups = self.image.groups
        if groups is None:
            raise NotReady("consumer groups are not initialized yet; retry")
        partition = groups.partition_of(request.group)
        if request.leader_epoch > partition.leader_epoch:
            raise NotReady("the request's coordinator epoch is newer than this broker's; retry")
        if partition.number not in self._leader_epochs:
            raise NotCoordinator(
                f"broker {partition.coordinator} coordinates the group",
                {"coordinator": partition.coordinator, "leader_epoch": partition.leader_epoch},
            )
        if not moment.lease:
            raise LeaseExpired("the coordinator's lease has expired; retry")

    def _check_instance(self, request: GroupHeartbeatRequest) -> None:
        """Check that a KIP-848 member still holds the instance id that it sends.

        Members that use FlyQ's own protocol are not checked: if replaced, they rejoin and wait until the id is free.
        """
        if not isinstance(request, KafkaHeartbeat) or request.instance is None or request.epoch == JOIN:
            return
        group = self._groups.get(request.group)
        holder = group.state.instances.get(request.instance) if group is not None else None
        if holder is None:
            raise UnknownMember("no member of the group has this instance id")
        if holder != request.member:
            raise FencedInstance("another member has taken over this instance id")

    def _handle_unknown_member(
        self, token: Token, request: GroupHeartbeatRequest, moment: Moment, client_id: str, host: str
    ) -> None:
        """Handle a heartbeat from a member that is not in the metadata."""
        key = (request.group, request.member)
        joining = self._joining.get(key)
        if request.epoch != JOIN:
            if joining is not None and request.epoch < 0:
                joining.abandoned = True
            self._check_instance(request)
            raise UnknownMember(f"the group has no member {request.member.hex()}")
        if joining is not None:
            if joining.token is not None:
                self._respond_error(joining.token, joining.request, NotReady("superseded by a newer heartbeat"))
            joining.token, joining.request = token, request
            if moment.now - joining.proposed_at >= PROPOSAL_RETRY_SECONDS:
                joining.proposed_at = moment.now
                self._propose_join(request, client_id, host)
            return
        if self._must_wait(request):
            _check_subscription(request)
            response = self._addressed(token, request, _error_response(waiting_error(FOR_CLASSIC_MEMBERS)))
            wait = Wait(response, FOR_CLASSIC_MEMBERS, *key, request.instance, client_id, host, is_classic=False)
            self._out.append(wait)
            return
        self._check_join(request, moment)
        self._release_instance(request, moment)
        self._joining[key] = PendingMember(token, request, moment.now)
        self._propose_join(request, client_id, host)

    def _must_wait(self, request: GroupHeartbeatRequest) -> bool:
        """Whether a consumer joins a group of classic consumers (O11). The controller refuses other mixtures."""
        group = self._stored(request.group)
        return not request.share and group.classic is not None and len(group.members) > 0 and group.has_only_consumers

    def replace_instance(self, group_id: bytes, instance: bytes, moment: Moment) -> None:
        """Remove the static member whose instance id a waiting classic client has, if it no longer consumes (O11)."""
        group = self._groups.get(group_id)
        holder = None if group is None else group.state.instances.get(instance)
        if group is None or holder is None:
            return
        if group.live[holder].left_temporarily or _has_lost_lease(group, holder, moment.now):
            self._evict(group_id, holder, Cause(departures.REPLACED), moment)

    def _release_instance(self, request: GroupHeartbeatRequest, moment: Moment) -> None:
        """Free the instance id that a joining member requests, if the lease of its current holder has expired (O4).

        The holder is marked as temporarily absent, so that the joining member can inherit its partitions.
        """
        group = self._groups.get(request.group)
        holder = None if group is None or request.instance is None else group.state.instances.get(request.instance)
        if group is not None and holder is not None and _has_lost_lease(group, holder, moment.now):
            live = group.live[holder]
            live.note_cause(Cause(departures.REPLACED))
            live.leaving = live.leaves_temporarily = True
            self._remove(group, holder, live, moment, left_temporarily=True)

    def _check_join(self, request: GroupHeartbeatRequest, moment: Moment) -> None:
        if len(self._joining) >= MAX_PENDING_JOINS or not self._join_limiter.may_join(request.group, moment.now):
            raise BrokerBusy("too many members are joining; retry with backoff")
        _check_subscription(request)
        group = self._groups.get(request.group)
        if group is None or (request.instance is not None and request.instance in group.state.instances):
            return  # the group cannot overflow: it is empty, or a static member replaces its predecessor
        if len(group.state.members) >= numeric_config(group.state.configs, MAX_MEMBERS):
            raise GroupFull(f"the group is full: it has {len(group.state.members)} members")

    def _propose_join(self, request: GroupHeartbeatRequest, client_id: str, host: str) -> None:
        groups = self.image.groups
        assert groups is not None
        state = groups.group(request.group)
        configs = state.configs if state is not None else {}
        command = JoinGroup(
            groups.partition_of(request.group).leader_epoch,
            request.group,
            request.member,
            list(request.topics or ()),
            request.rebalance_timeout_ms,
            numeric_config(configs, SHARE_SESSION_MS if request.share and SHARE_SESSION_MS in configs else SESSION_MS),
            request.instance,
            client_id,
            host,
            request.assignor,
            request.subscription if isinstance(request, KafkaHeartbeat) else None,
            request.share,
        )
        self._out.append(Propose(("join", request.group, request.member), command))

    def _leave(
        self, token: Token, request: GroupHeartbeatRequest, group: ActiveGroup, live: ActiveMember, moment: Moment
    ) -> None:
        """Handle a leave request. The response waits until the metadata shows the removal."""
        if live.left_temporarily and isinstance(request, KafkaHeartbeat) and request.epoch == LEAVE:
            self._evict(request.group, request.member, Cause.of_leave(request), moment)
        elif live.left_temporarily:
            self._queue_response(token, request, GroupHeartbeatResponse(epoch=request.epoch))
            return
        if live.pending_leave is not None:
            self._respond_error(*live.pending_leave, NotReady("superseded by a newer heartbeat"))
        live.pending_leave = (token, request)
        live.note_cause(Cause.of_leave(request))
        live.leaving = True
        live.leaves_temporarily = request.epoch == LEAVE_STATIC
        self._remove(group, request.member, live, moment, left_temporarily=live.leaves_temporarily)

    def _handle_kafka_heartbeat(
        self,
        token: Token,
        request: KafkaHeartbeat,
        group: ActiveGroup,
        state: MemberState,
        live: ActiveMember,
        moment: Moment,
    ) -> None:
        if request.epoch == JOIN and live.is_departing:
            # A rejoining member has released all its partitions.
            self._evict(request.group, request.member, Cause(departures.REPLACED), moment)
            raise NotReady("the previous membership under this id is being removed; retry")
        epoch = JOIN if request.epoch == JOIN else state.resolve_epoch(request.epoch)
        if epoch is None:
            raise FencedMember(f"the member never had epoch {request.epoch}; release all partitions and rejoin")
        topics = state.topics if live.topics is None else live.topics
        requested_topics = topics if request.topics is None else tuple(sorted(set(request.topics)))
        if requested_topics != topics or request.subscription != self.subscription(request.group, request.member):
            live.topics, live.subscription = requested_topics, request.subscription
            group.schedule_rebalance(moment.now)
        self._handle_heartbeat(token, replace(request, epoch=epoch, topics=None), group, state, live, moment)

    def _handle_heartbeat(
        self,
        token: Token,
        request: GroupHeartbeatRequest,
        group: ActiveGroup,
        state: MemberState,
        live: ActiveMember,
        moment: Moment,
    ) -> None:
        if live.is_departing:
            raise FencedMember(f"member {request.member.hex()} is being removed")
        if request.epoch > state.epoch:
            raise NotReady("the request's member epoch is newer than this broker's; retry")
        if live.record_heartbeat(state, request):
            group.mark_for_reconcile((state.member_id,))
            self._reconcile(group, (state.member_id,), moment)
        if request.topics is not None and request.epoch != JOIN:
            topics = tuple(sorted(set(request.topics)))
            if topics != (state.topics if live.topics is None else live.topics) and topics:
                for topic in topics:
                    check_topic_name(topic)
                live.topics = topics
                group.schedule_rebalance(moment.now)
        self._respond(token, request, group, state, live, moment)

    # -- time -----------------------------------------------------------------------------------------------

    def tick(self, moment: Moment) -> None:
        """Apply timeouts and advance rebalances. Call it about every 0.1 s, and after each batch of inputs."""
        self._expire(moment)
        self._expire_pending_joins(moment.now)
        for group_id in sorted(self._pending_groups):
            group = self._groups.get(group_id)
            if group is None or group.is_idle:
                self._pending_groups.discard(group_id)
                continue
            if group.rebalance_at is not None and moment.now >= group.rebalance_at:
                self.rebalances[group_id] += group.recompute_target(self.image)
            if group.to_reconcile:
                self._reconcile(group, group.to_reconcile, moment)

    def retry_failed_assignors(self) -> dict[bytes, PluginFailure]:
        """Run each assignor that has failed again, and return the remaining failures by group id."""
        failures = {}
        for group_id, group in self._groups.items():
            if group.plugin_status.failures and group.rebalance_at is None:
                self.rebalances[group_id] += group.recompute_target(self.image)
            if failure := group.plugin_status.failures.get(ASSIGNORS.kind):
                failures[group_id] = failure
        return failures

    def _expire(self, moment: Moment) -> None:
        """Handle expired sessions, members that release partitions too late, and removals to be proposed again."""
        while self._deadlines and self._deadlines[0][0] <= moment.now:
            due, group_id, member_id = heappop(self._deadlines)
            group = self._groups.get(group_id)
            live = group.live.get(member_id) if group is not None else None
            if group is not None and live is not None and live.next_check_at == due:
                live.next_check_at = NEVER
                self._check_member(group, member_id, live, moment)
                self._schedule_check(group_id, member_id, live, max(live.next_due(), moment.now + 0.01))

    def _check_member(self, group: ActiveGroup, member_id: bytes, live: ActiveMember, moment: Moment) -> None:
        if live.release_deadline is not None and moment.now >= live.release_deadline and not live.is_departing:
            live.note_cause(Cause(departures.REBALANCE_TIMEOUT))
            live.fenced = True
            group.schedule_rebalance(moment.now)
        if moment.now >= live.expires_at:
            live.note_cause(Cause(departures.SESSION_TIMEOUT))
            live.leaving, live.leaves_temporarily = True, False
            group.schedule_rebalance(moment.now)
        if live.leaving and (moment.now >= live.expires_at or not live.left_temporarily):
            self._remove(group, member_id, live, moment, left_temporarily=live.leaves_temporarily)

    def _expire_pending_joins(self, now: float) -> None:
        for key in [k for k, joining in self._joining.items() if now - joining.proposed_at > JOIN_TIMEOUT_SECONDS]:
            joining = self._joining.pop(key)
            if joining.token is not None:
                self._respond_error(joining.token, joining.request, NotReady("joining the group timed out; retry"))

    def _evict(self, group_id: bytes, member_id: bytes, cause: Cause, moment: Moment) -> None:
        """End a member's session now."""
        group = self._groups[group_id]
        live = group.live[member_id]
        live.note_cause(cause)
        live.expires_at = moment.now
        self._check_member(group, member_id, live, moment)
        self._schedule_check(group_id, member_id, live, moment.now)

    def fence(self, group_id: bytes, member_id: bytes, moment: Moment) -> bool:
        """Fence a member at an operator's request. Return False if this coordinator has no such member.

        The member's heartbeats fail from now on. It is removed when it leaves, or when its session expires.
        """
        group = self._groups.get(group_id)
        live = group.live.get(member_id) if group is not None else None
        if group is None or live is None:
            return False
        live.fenced = True
        live.note_cause(Cause(departures.REMOVED))
        group.schedule_rebalance(moment.now)
        return True


def _error_response(error: FlyqError) -> GroupHeartbeatResponse:
    return GroupHeartbeatResponse(error=error.code, message=error.message, details=error.details or None)


def _check_subscription(request: GroupHeartbeatRequest) -> None:
    if not request.topics and not isinstance(request, KafkaHeartbeat):
        raise InvalidRequest("a member must subscribe to at least one topic")
    for topic in request.topics or ():
        check_topic_name(topic)
    if request.share and (request.assignor or request.instance is not None):
        raise InvalidRequest("a member of a share group has no assignor or instance id")
    if request.assignor:
        ASSIGNORS.get(request.assignor)


def _has_lost_lease(group: ActiveGroup, member_id: bytes, now: float) -> bool:
    """Return whether a static member that is not leaving has certainly stopped consuming (O4).

    This lease is unrelated to the broker's: a member whose id starts with `STATIC_PREFIX` stops consuming within
    `STATIC_LEASE_SECONDS` of its last heartbeat response.
    """
    state, live = group.state.members[member_id], group.live[member_id]
    if not member_id.startswith(STATIC_PREFIX) or state.kafka is not None or live.leaving:
        return False
    last_response = live.expires_at - state.session_ms / 1000
    return now >= last_response + STATIC_LEASE_SECONDS
