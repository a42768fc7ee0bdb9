"""The coordinator of all offsets partitions that one broker leads (O4): heartbeats, metadata and time in; answers and
commands out. No I/O, no clock, no randomness.

It decides nothing alone: members, epochs and assignments are metadata's, and every command names its leader epoch. Its
own are times and what members said last; groups without members cost it nothing.
"""

from __future__ import annotations

from heapq import heappop

from flyq.groups.active import ActiveGroup
from flyq.groups.assignors import ASSIGNORS
from flyq.groups.coordinator_core import CoordinatorCore
from flyq.groups.join_limiter import JoinRateLimiter
from flyq.groups.members import AGAIN_SECONDS, NEVER, Joining, Live, Moment, Propose, Token
from flyq.metadata.commands.group_commands import JoinGroup
from flyq.metadata.image.group_configs import MAX_MEMBERS, SESSION_MS, number_of
from flyq.metadata.image.group_image import MemberState
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import (
    BrokerBusy,
    FencedMember,
    FlyqError,
    GroupFull,
    InvalidRequest,
    LeaseExpired,
    NotCoordinator,
    NotReady,
    UnknownMember,
)
from flyq.model.messages.group import JOIN, LEAVE, LEAVE_STATIC, GroupHeartbeatRequest, GroupHeartbeatResponse
from flyq.model.names import check_topic_name

MOST_JOINING = 10_000
"""Members of all groups that metadata does not show yet."""
JOINING_SECONDS = 10.0
"""Joins of which metadata shows nothing for so long are forgotten; who joins asks again before."""


class Coordinator(CoordinatorCore):
    """See the module. `take` gives what is to be sent and proposed since the last call."""

    def __init__(self, broker_id: int, image: MetadataImage, moment: Moment) -> None:
        super().__init__(broker_id, image, moment)
        self._storms = JoinRateLimiter()

    # -- heartbeats -----------------------------------------------------------------------------------------

    def heartbeat(
        self, token: Token, request: GroupHeartbeatRequest, moment: Moment, *, client_id: str = "", host: str = ""
    ) -> None:
        """One request; its answer comes with this `take` or a later one."""
        try:
            self._check(request, moment)
            group = self._groups.get(request.group)
            state = group.state.members.get(request.member) if group is not None else None
            if group is None or state is None:
                self._unknown(token, request, moment, _printable(client_id), _printable(host))
                return
            live = group.live[request.member]
            if request.epoch in (LEAVE, LEAVE_STATIC):
                self._leave(token, request, group, live, moment)
            else:
                self._beat(token, request, group, state, live, moment)
        except FlyqError as error:
            self._refuse(token, request, error)

    def _check(self, request: GroupHeartbeatRequest, moment: Moment) -> None:
        groups = self._image.groups
        if groups is None:
            raise NotReady("groups are not set up yet")
        partition = groups.partition_of(request.group)
        if request.leader_epoch > partition.leader_epoch:
            raise NotReady("this broker does not know that coordinator yet")
        if partition.number not in self._led:
            raise NotCoordinator(
                f"broker {partition.coordinator} coordinates the group",
                {"coordinator": partition.coordinator, "leader_epoch": partition.leader_epoch},
            )
        if not moment.lease:
            raise LeaseExpired("the coordinator cannot show that it still is the coordinator")

    def _unknown(self, token: Token, request: GroupHeartbeatRequest, moment: Moment, client_id: str, host: str) -> None:
        """The member is not in metadata."""
        known = (request.group, request.member)
        joining = self._joining.get(known)
        if request.epoch != JOIN:
            if joining is not None and request.epoch < 0:
                joining.abandoned = True
            raise UnknownMember(f"the group has no member {request.member.hex()}")
        if joining is not None:
            if joining.token is not None:
                self._refuse(joining.token, joining.request, NotReady("a newer heartbeat took its place"))
            joining.token, joining.request = token, request
            if moment.now - joining.proposed_at >= AGAIN_SECONDS:
                joining.proposed_at = moment.now
                self._propose_join(request, client_id, host)
            return
        self._check_join(request, moment)
        self._joining[known] = Joining(token, request, moment.now)
        self._propose_join(request, client_id, host)

    def _check_join(self, request: GroupHeartbeatRequest, moment: Moment) -> None:
        if len(self._joining) >= MOST_JOINING or not self._storms.may_join(request.group, moment.now):
            raise BrokerBusy("too many members join at once; retry with backoff")
        if not request.topics:
            raise InvalidRequest("a member subscribes to at least one topic")
        for topic in request.topics:
            check_topic_name(topic)
        if request.assignor:
            ASSIGNORS.get(request.assignor)
        group = self._groups.get(request.group)
        if group is not None and len(group.state.members) >= number_of(group.state.configs, MAX_MEMBERS):
            raise GroupFull(f"the group has {len(group.state.members)} members, more are not allowed")

    def _propose_join(self, request: GroupHeartbeatRequest, client_id: str, host: str) -> None:
        groups = self._image.groups
        assert groups is not None
        state = groups.group(request.group)
        command = JoinGroup(
            groups.partition_of(request.group).leader_epoch,
            request.group,
            request.member,
            list(request.topics or ()),
            request.rebalance_timeout_ms,
            number_of(state.configs if state is not None else {}, SESSION_MS),
            request.instance,
            client_id,
            host,
            request.assignor,
        )
        self._out.append(Propose(("join", request.group, request.member), command))

    def _leave(
        self, token: Token, request: GroupHeartbeatRequest, group: ActiveGroup, live: Live, moment: Moment
    ) -> None:
        """It is answered when metadata shows it."""
        if live.away:
            self._reply(token, request, GroupHeartbeatResponse(epoch=request.epoch))
            return
        if live.waiting is not None:
            self._refuse(*live.waiting, NotReady("a newer heartbeat took its place"))
        live.waiting = (token, request)
        live.leaving = True
        live.comes_back = request.epoch == LEAVE_STATIC
        self._remove(group, request.member, live, moment, away=live.comes_back)

    def _beat(
        self,
        token: Token,
        request: GroupHeartbeatRequest,
        group: ActiveGroup,
        state: MemberState,
        live: Live,
        moment: Moment,
    ) -> None:
        if live.going:
            raise FencedMember(f"member {request.member.hex()} is being removed")
        if request.epoch > state.epoch:
            raise NotReady("this broker does not know that member epoch yet")
        if live.heard(state, request):
            group.unsettle((state.member_id,))
            self._steps(group, moment)
        if request.topics is not None and request.epoch != JOIN:
            topics = tuple(sorted(set(request.topics)))
            if topics != (state.topics if live.topics is None else live.topics) and topics:
                for topic in topics:
                    check_topic_name(topic)
                live.topics = topics
                group.disturb(moment.now)
        self._answer(token, request, group, state, live, moment)

    # -- time -----------------------------------------------------------------------------------------------

    def tick(self, moment: Moment) -> None:
        """Call it every 0.1 s or so, and after what came in together."""
        self._expire(moment)
        self._forget_joining(moment.now)
        for group_id in sorted(self._restless):
            group = self._groups.get(group_id)
            if group is None or group.is_calm:
                self._restless.discard(group_id)
                continue
            if group.dirty_at is not None and moment.now >= group.dirty_at:
                self.rebalances[group_id] += group.retarget(self._image)
            if group.unsettled:
                self._steps(group, moment)

    def _expire(self, moment: Moment) -> None:
        """Sessions that are over, releases that took too long, removals that metadata does not show."""
        while self._deadlines and self._deadlines[0][0] <= moment.now:
            due, group_id, member_id = heappop(self._deadlines)
            group = self._groups.get(group_id)
            live = group.live.get(member_id) if group is not None else None
            if group is not None and live is not None and live.planned == due:
                live.planned = NEVER
                self._judge(group, member_id, live, moment)
                self._plan(group_id, member_id, live, max(live.next_due(), moment.now + 0.01))

    def _judge(self, group: ActiveGroup, member_id: bytes, live: Live, moment: Moment) -> None:
        if live.release_by is not None and moment.now >= live.release_by and not live.going:
            live.fenced = True
            group.disturb(moment.now)
        if moment.now >= live.until:
            live.leaving, live.comes_back = True, False
            group.disturb(moment.now)
        if live.leaving and (moment.now >= live.until or not live.away):
            self._remove(group, member_id, live, moment, away=live.comes_back)

    def _forget_joining(self, now: float) -> None:
        for known in [k for k, joining in self._joining.items() if now - joining.proposed_at > JOINING_SECONDS]:
            joining = self._joining.pop(known)
            if joining.token is not None:
                self._refuse(joining.token, joining.request, NotReady("the member could not join in time; try again"))

    def fence(self, group_id: bytes, member_id: bytes, moment: Moment) -> bool:
        """An operator removes the member: it hears so, and is gone one session after it last heard otherwise. False:
        there is no such member here."""
        group = self._groups.get(group_id)
        live = group.live.get(member_id) if group is not None else None
        if group is None or live is None:
            return False
        live.fenced = True
        group.disturb(moment.now)
        return True


def _printable(text: str) -> str:
    """What metadata takes: at most 255 characters of ASCII."""
    return "".join(c if " " <= c <= "~" else "?" for c in text[:255])
