"""The join and sync phases of one classic group, in memory and without I/O (O7)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from flyq.groups.members import FAILOVER_GRACE_SECONDS, NEVER, Cause, Token
from flyq.metadata.commands.group_commands import StoredMember
from flyq.metadata.image.consumer_protocol import decode_owned, without_partitions
from flyq.metadata.image.group_image import GroupState
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.model.errors import (
    FencedInstance,
    FlyqError,
    GroupFull,
    IllegalGeneration,
    InconsistentGroupProtocol,
    MemberIdRequired,
    RebalanceInProgress,
    UnknownMember,
)
from flyq.model.messages import departures
from flyq.model.messages.core import Message, Result, error_fields
from flyq.model.messages.group import MAX_KAFKA_MEMBER_EPOCH, Generation
from flyq.model.messages.kafka_group import (
    ClassicHeartbeatRequest,
    JoinGroupRequest,
    JoinGroupResponse,
    LeaveGroupResponse,
    SyncGroupRequest,
    SyncGroupResponse,
)
from flyq.model.messages.pause import is_paused

INITIAL_DELAY_SECONDS = 0.3
"""The first rebalance waits this long after each join, so that consumers that start together cause one rebalance."""
ISSUED_ID_SECONDS = 6.0
"""How long a member id issued with `MemberIdRequired` stays valid. A rebalance waits for the client to join with it."""


class DelayedResponse(NamedTuple):
    """A response that is delayed until the group state that it describes is stored in the metadata (O6).

    `token` is the caller's opaque identifier for the request that is being answered.
    """

    token: Token
    member: bytes
    response: Message | FlyqError


@dataclass(slots=True)
class Member:
    """A member and its session, which does not expire while a JoinGroup or SyncGroup awaits its response."""

    stored: StoredMember
    expires: float
    waiting: Token | None = None
    """Identifies the member's JoinGroup or SyncGroup request that awaits a response, if any."""
    synced: bool = True
    """False from the start of a sync phase until the member sends SyncGroup."""

    def extend_session(self, now: float) -> None:
        self.expires = now + self.stored.session_ms / 1000


class ClassicGroup:
    """One classic group. A request method either raises `FlyqError`, or adds to `responses`, now or later."""

    def __init__(self, generation: Generation, members: Iterable[StoredMember], now: float) -> None:
        self.generation = generation
        self.members = {m.member: Member(m, now + m.session_ms / 1000 + FAILOVER_GRACE_SECONDS) for m in members}
        self.snapshot = PersistentMap((member_id, m.stored) for member_id, m in self.members.items())
        """The `stored` part of every member. It is immutable, so it can be written to the metadata without a copy."""
        self.responses: list[DelayedResponse] = []
        self.departed: list[tuple[StoredMember, Cause]] = []
        self.issued_ids: dict[bytes, float] = {}
        """The expiry time of each member id that was issued with `MemberIdRequired` and has not joined yet."""
        self._instances = {m.stored.instance: m for m in self.members.values() if m.stored.instance is not None}
        self._protocol_list_counts = Counter(_protocol_names(m.stored) for m in self.members.values())
        """For each list of protocol names, in order of preference, the number of members that sent it."""
        self.applied_pauses = 0
        """The group's `unapplied_pauses` when the current assignments were made (O12)."""
        self._must_confirm_release = False
        self._waiting_count = 0
        self._initial_delay_until = 0.0
        self._phase_deadline = self._rebalance_deadline(now + FAILOVER_GRACE_SECONDS)
        for member in self.members.values():
            member.synced = generation.phase != "syncing"

    # -- requests -------------------------------------------------------------------------------------------

    def join(self, token: Token, request: JoinGroupRequest, new: StoredMember, max_members: int, now: float) -> None:
        """Handle JoinGroup. `new` is the member that the request describes, with a fresh id if the request has none."""
        self._check_protocols(request)
        if request.member and (request.member not in self.issued_ids or request.instance is not None):
            self._rejoin(token, self._find(request.member, request.instance), new, now)
            return
        if request.instance is not None and request.instance in self._instances:
            self._replace_static(token, self._instances[request.instance], new, request.can_skip_assignment, now)
            return
        self.issued_ids.pop(request.member, None)
        if len(self.members) + len(self.issued_ids) >= max_members:
            raise GroupFull(f"the group is full: at most {max_members} members are allowed")
        if request.require_member_id and not request.member and request.instance is None:
            self.issued_ids[new.member] = now + ISSUED_ID_SECONDS
            raise MemberIdRequired(details={"member": new.member})
        if not self.members or now < self._initial_delay_until:
            self._initial_delay_until = now + INITIAL_DELAY_SECONDS
        self.generation = replace(self.generation, protocol_type=request.protocol_type)
        self._wait_for_generation(token, self._add(new, now), now)

    def sync(self, token: Token, request: SyncGroupRequest, stored: GroupState, now: float) -> None:
        """Handle SyncGroup. `stored` is the group in the metadata, which has its pauses."""
        generation, member = self.generation, self._renew(request, now)
        if request.protocol_type not in (None, generation.protocol_type) or request.protocol not in (
            None,
            generation.protocol,
        ):
            raise InconsistentGroupProtocol("the request's protocol is not the one that the group selected")
        if generation.phase == "joining":
            raise RebalanceInProgress
        self._wait(token, member, now)
        member.synced = True
        if generation.phase == "stable":
            self._respond(member, SyncGroupResponse(generation, member.stored.assignment), now)
        elif request.member == generation.leader:
            assignments = self._withhold_paused(dict(request.assignments), stored)
            self.generation = replace(generation, phase="stable")
            for member_id, other in self.members.items():
                other.stored = replace(other.stored, assignment=assignments.get(member_id, b""))
                self._respond(other, SyncGroupResponse(self.generation, other.stored.assignment), now)
            self.snapshot = PersistentMap((member_id, m.stored) for member_id, m in self.members.items())

    def heartbeat(self, request: ClassicHeartbeatRequest, now: float) -> None:
        """Handle Heartbeat. No response is queued: the heartbeat has succeeded unless this raises."""
        self._renew(request, now)
        if self.generation.phase == "joining":
            raise RebalanceInProgress

    def _withhold_paused(self, assignments: dict[bytes, bytes], stored: GroupState) -> dict[bytes, bytes]:
        """Remove the paused partitions from the leader's assignments (O12)."""
        self.applied_pauses, self._must_confirm_release = stored.unapplied_pauses, False
        if not stored.pauses or not stored.has_only_consumers:
            return assignments
        is_withheld = partial(is_paused, stored.pauses)
        # A cooperative member rejoins by itself once it has released, but some eager ones also report what they owned.
        owned = [decode_owned(metadata) for m in self.members.values() for _, metadata in m.stored.protocols]
        self._must_confirm_release = bool(stored.unapplied_pauses) and any(
            is_withheld(topic, number) for each in owned for topic, numbers in each.items() for number in numbers
        )
        return {member_id: without_partitions(data, is_withheld) for member_id, data in assignments.items()}

    def follow_pauses(self, stored: GroupState, now: float) -> None:
        """Rebalance if the pauses have changed since the assignments were made.

        Every member must first have its assignment. One that never saw a partition go could keep its position in it.
        """
        is_due = self._must_confirm_release or stored.unapplied_pauses not in (0, self.applied_pauses)
        if is_due and self.generation.phase == "stable" and all(member.synced for member in self.members.values()):
            self._start_rebalance(now)

    def late_members(self) -> tuple[bytes, ...]:
        """Return the sorted ids of the members that the current rebalance waits for."""
        if self.generation.phase == "joining":
            return tuple(sorted(key for key, member in self.members.items() if member.waiting is None))
        return tuple(sorted(key for key, member in self.members.items() if not member.synced))

    def _renew(self, request: ClassicHeartbeatRequest, now: float) -> Member:
        """Check the sender and its generation, and extend its session."""
        member = self._find(request.member, request.instance)
        if request.generation != self.generation.number:
            raise IllegalGeneration(f"the group is in generation {self.generation.number}, not {request.generation}")
        member.extend_session(now)
        return member

    def leave(self, members: Iterable[tuple[bytes, bytes | None]], cause: Cause, now: float) -> LeaveGroupResponse:
        """Remove members, given by member id and instance id."""
        results = []
        for member_id, instance in members:
            static = self._instances.get(instance) if instance is not None and not member_id else None
            try:
                if self.issued_ids.pop(member_id, None) is None:
                    self._remove(static or self._find(member_id, instance), UnknownMember(), cause, now)
                    self._start_rebalance(now)
                results.append(Result())
            except FlyqError as error:
                results.append(Result(**error_fields(error)))
        self._complete_join(now)
        return LeaveGroupResponse(results)

    def remove_static(self, instance: bytes, now: float) -> bool:
        """Remove the member with this instance id, which was taken over. Return False if there is none."""
        member = self._instances.get(instance)
        if member is None:
            return False
        self._remove(member, FencedInstance(), Cause(departures.REPLACED), now)
        self._start_rebalance(now)
        self._complete_join(now)
        return True

    def abort(self, error: FlyqError, now: float) -> None:
        """Fail every waiting request."""
        for member in self.members.values():
            self._respond(member, error, now)

    def tick(self, now: float) -> float:
        """Apply timeouts, and return the time of the next one. A later request can make a timeout due earlier."""
        self.issued_ids = {member_id: until for member_id, until in self.issued_ids.items() if until > now}
        for member in [m for m in self.members.values() if now >= self._deadline(m)]:
            reason = departures.SESSION_TIMEOUT if now >= member.expires else departures.REBALANCE_TIMEOUT
            self._remove(member, UnknownMember(), Cause(reason), now)
            self._start_rebalance(now)
        self._complete_join(now)
        times = [*map(self._deadline, self.members.values()), *self.issued_ids.values()]
        times += [time for time in (self._initial_delay_until, self._phase_deadline) if time > now]
        return min(times, default=NEVER)

    # -- members --------------------------------------------------------------------------------------------

    def _find(self, member_id: bytes, instance: bytes | None) -> Member:
        member = self.members.get(member_id) if instance is None else self._instances.get(instance)
        if member is None:
            raise UnknownMember
        if member.stored.member != member_id:
            raise FencedInstance
        return member

    def _add(self, stored: StoredMember, now: float) -> Member:
        member = self.members[stored.member] = Member(stored, now + stored.session_ms / 1000)
        if stored.instance is not None:
            self._instances[stored.instance] = member
        self._record_change(stored.member, None, stored)
        return member

    def _remove(self, member: Member, error: FlyqError, cause: Cause, now: float) -> None:
        self.departed.append((member.stored, cause))
        self._respond(member, error, now)
        del self.members[member.stored.member]
        if member.stored.instance is not None:
            del self._instances[member.stored.instance]
        self._record_change(member.stored.member, member.stored, None)

    def _record_change(self, member_id: bytes, old: StoredMember | None, new: StoredMember | None) -> None:
        self.snapshot = self.snapshot.changed({member_id: new})
        if new is not None:
            self._protocol_list_counts[_protocol_names(new)] += 1
        if old is not None:
            self._protocol_list_counts[names := _protocol_names(old)] -= 1
            if not self._protocol_list_counts[names]:
                del self._protocol_list_counts[names]

    def _wait(self, token: Token, member: Member, now: float) -> None:
        self._respond(member, RebalanceInProgress("superseded by a newer request"), now)
        member.waiting = token
        self._waiting_count += 1

    def _respond(self, member: Member, response: Message | FlyqError, now: float) -> None:
        if member.waiting is not None:
            self.responses.append(DelayedResponse(member.waiting, member.stored.member, response))
            member.waiting = None
            self._waiting_count -= 1
            member.extend_session(now)

    def _deadline(self, member: Member) -> float:
        """Return when the member is removed. A static member that misses a join phase stays for its whole session."""
        if member.waiting is not None:
            return NEVER
        phase_deadline_applies = (
            member.stored.instance is None if self.generation.phase == "joining" else not member.synced
        )
        return min(member.expires, self._phase_deadline) if phase_deadline_applies else member.expires

    def _rejoin(self, token: Token, member: Member, new: StoredMember, now: float) -> None:
        old, phase = member.stored, self.generation.phase
        member.stored = replace(new, instance=old.instance, assignment=old.assignment)
        self._record_change(new.member, old, member.stored)
        # The leader of a stable group rejoins to force a rebalance, for example after partitions were added.
        is_retry = phase == "syncing" or (phase == "stable" and new.member != self.generation.leader)
        if is_retry and new.protocols == old.protocols:
            member.extend_session(now)
            self.responses.append(DelayedResponse(token, new.member, self._join_response(new.member)))
        else:
            self._wait_for_generation(token, member, now)

    def _replace_static(self, token: Token, old: Member, new: StoredMember, can_skip: bool, now: float) -> None:
        self._remove(old, FencedInstance(), Cause(departures.REPLACED), now)
        member = self._add(replace(new, assignment=old.stored.assignment), now)
        before = self.generation
        if before.leader == old.stored.member:
            self.generation = replace(before, leader=new.member)
        if before.phase != "stable" or self._select_protocol() != before.protocol:
            self._wait_for_generation(token, member, now)
            return
        # A stable group ignores new assignments, so a restarted leader must not compute any. If the client does not
        # support `skip_assignment`, the response names its old member id as the leader, so that it acts as a follower.
        response = self._join_response(new.member) if can_skip else JoinGroupResponse(new.member, before)
        response.skip_assignment = bool(response.members)
        self.responses.append(DelayedResponse(token, new.member, response))

    # -- rebalances -----------------------------------------------------------------------------------------

    def _wait_for_generation(self, token: Token, member: Member, now: float) -> None:
        self._start_rebalance(now)
        self._wait(token, member, now)
        self._complete_join(now)

    def _start_rebalance(self, now: float) -> None:
        if self.generation.phase != "joining":
            self.abort(RebalanceInProgress(), now)
            self.generation = replace(self.generation, phase="joining")
            self._phase_deadline = self._rebalance_deadline(now)

    def _rebalance_deadline(self, now: float) -> float:
        return now + max((m.stored.rebalance_timeout_ms for m in self.members.values()), default=0) / 1000

    def _all_joined(self, now: float) -> bool:
        if now >= self._phase_deadline:
            return all(m.stored.instance is not None for m in self.members.values() if m.waiting is None)
        return now >= self._initial_delay_until and not self.issued_ids and self._waiting_count == len(self.members)

    def _complete_join(self, now: float) -> None:
        old = self.generation
        if old.phase != "joining":
            return
        number = old.number % MAX_KAFKA_MEMBER_EPOCH + 1
        if not self.members:
            self.generation = Generation(number, "empty", old.protocol_type)
        elif self._waiting_count and self._all_joined(now):
            joined = [member_id for member_id, m in self.members.items() if m.waiting is not None]
            leader = old.leader if old.leader in joined else joined[0]
            self.generation = Generation(number, "syncing", old.protocol_type, self._select_protocol(), leader)
            self._phase_deadline = self._rebalance_deadline(now)
            for member_id, member in self.members.items():
                member.synced = False
                self._respond(member, self._join_response(member_id), now)

    def _join_response(self, member_id: bytes) -> JoinGroupResponse:
        generation = self.generation
        listed = [m.stored for m in self.members.values()] if member_id == generation.leader else []
        members = [(m.member, m.instance, dict(m.protocols)[generation.protocol]) for m in listed]
        return JoinGroupResponse(member_id, generation, members)

    def _common_protocols(self, names: Iterable[bytes]) -> set[bytes]:
        return set(names).intersection(*self._protocol_list_counts)

    def _check_protocols(self, request: JoinGroupRequest) -> None:
        if not request.protocol_type or (self.members and request.protocol_type != self.generation.protocol_type):
            raise InconsistentGroupProtocol("the protocol type is empty or differs from that of the group")
        if not self._common_protocols(dict(request.protocols)):
            raise InconsistentGroupProtocol("none of the member's protocols is supported by all members")

    def _select_protocol(self) -> bytes:
        """Let each member vote for its first choice among the common protocols. The current protocol wins a tie."""
        common = self._common_protocols(next(iter(self._protocol_list_counts)))
        votes: Counter[bytes] = Counter()
        for names, count in self._protocol_list_counts.items():
            votes[next(name for name in names if name in common)] += count
        return max(votes, key=lambda name: (votes[name], name == self.generation.protocol))


def _protocol_names(member: StoredMember) -> tuple[bytes, ...]:
    return tuple(name for name, _ in member.protocols)
