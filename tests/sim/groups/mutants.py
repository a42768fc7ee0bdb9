"""Mutation tests: disable one rule at a time, and check that the simulation detects it.

    python -m tests.sim.groups.mutants --seeds 300 --first 100000 --steps 3000 [--only NAME]

Prints the seed that caught each mutant and the violation. Exits with 1 if a mutant survives.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any
from unittest.mock import patch

import msgspec

from flyq.client.group.membership.member import GroupMember
from flyq.groups import active
from flyq.groups import coordinator as coordinator_module
from flyq.groups.active import ActiveGroup
from flyq.groups.classic import coordinator as classic
from flyq.groups.classic import group as classic_group
from flyq.groups.classic.group import ClassicGroup
from flyq.groups.coordinator import GroupCoordinator
from flyq.groups.members import ActiveKafkaMember, ActiveMember, MemberResponse
from flyq.groups.offsets_log import Step
from flyq.groups.pause_keeper import PauseKeeper
from flyq.metadata.commands.group_commands import ExpireOffsets, SetClassicGroup, SetMember
from flyq.metadata.controller import brokers as broker_commands
from flyq.metadata.controller import (
    controller,
    coordinators,
    group_membership,
    group_offsets,
    group_pauses,
    kafka_groups,
)
from flyq.metadata.controller.group_draft import GroupDraft, PartitionDraft
from flyq.metadata.image import paused_partitions, replay
from flyq.metadata.image.tombstones import Tombstones
from flyq.metadata.snapshot import group_snapshot as snapshot
from flyq.model.cbor import LazyArray
from flyq.model.errors import OK_CODE
from tests.sim.groups import logs, pausing_world
from tests.sim.groups.broker import Broker
from tests.sim.groups.run import STEPS, run_seed
from tests.sim.mutant_runner import Detection, Patches, patched, run_mutants, search

MUTANTS: dict[str, Callable[[], Patches]] = {}


def mutant(make: Callable[[], Patches]) -> Callable[[], Patches]:
    """Register a mutant under the function's name. Its docstring names the rule that it breaks."""
    MUTANTS[make.__name__] = make
    return make


# -- commits (O1, O2) -----------------------------------------------------------------------------------------


@mutant
def o1_member_commits_are_not_validated() -> Patches:
    """O1: a member's commit is not validated."""
    yield group_offsets, "_check_member_commit", lambda group, commit, key: OK_CODE


@mutant
def o1_assignment_epoch_is_ignored() -> Patches:
    """O1: a member commits with an epoch from before it was given the partition."""

    def validate(group: Any, commit: Any, key: Any) -> int:
        member = group.members.get(commit.member)
        return OK_CODE if member is not None and not member.left_temporarily and key in member.assigned else 111

    yield group_offsets, "_check_member_commit", validate


@mutant
def o1_assignment_is_ignored() -> Patches:
    """O1: a member commits to a partition that is not assigned to it."""

    def validate(group: Any, commit: Any, key: Any) -> int:
        member = group.members.get(commit.member)
        return OK_CODE if member is not None and commit.epoch <= member.epoch else 111

    yield group_offsets, "_check_member_commit", validate


@mutant
def o1_sequence_is_ignored() -> Patches:
    """O1: a delayed duplicate of a commit counts as a new commit."""
    commit = group_offsets._commit

    def ignore_sequence(image: Any, draft: Any, group: Any, request: Any, requested: Any) -> Any:
        with patch.object(PartitionDraft, "entry", _with_zero_sequence(PartitionDraft.entry)):
            return commit(image, draft, group, request, requested)

    yield group_offsets, "_commit", ignore_sequence


def _with_zero_sequence(entry: Any) -> Any:
    def read(self: PartitionDraft, *where: Any) -> Any:
        found = entry(self, *where)
        return found if found is None else msgspec.structs.replace(found, seq=0)

    return read


@mutant
def o1_previous_is_not_compared() -> Patches:
    """O1: consumers without membership overwrite each other."""
    yield (
        group_offsets,
        "_check_compare_and_set",
        lambda group, previous, current_index: 116 if group.member_count else OK_CODE,
    )


@mutant
def o1_non_members_commit_to_an_active_group() -> Patches:
    """O1: a non-member with a matching `previous` commits although the group has members."""
    yield (
        group_offsets,
        "_check_compare_and_set",
        lambda group, previous, current_index: OK_CODE if previous == current_index else 115,
    )
    yield group_offsets, "_require_empty_group", lambda image, draft, group_id: draft.group(group_id)


@mutant
def o2_no_barrier() -> Patches:
    """O2: a committed offset is read from the local image, without a read barrier."""

    def fetch(self: Broker, read: Any) -> None:
        if self.state == "up":
            read(self.image)

    yield Broker, "fetch", fetch


# -- members (O3) ---------------------------------------------------------------------------------------------


@mutant
def o3_session_starts_at_the_response() -> Patches:
    """O3: a member's session starts when the response arrives, not when the heartbeat was sent."""
    apply_success = GroupMember._apply_success
    yield GroupMember, "_apply_success", lambda self, response, sent, now: apply_success(self, response, now, now)


@mutant
def o3_session_expiry_is_ignored() -> Patches:
    """O3: a member delivers records after its session expires, until the coordinator rejects it."""
    yield GroupMember, "delivers_until", property(lambda self: float("inf" if self.owned else "-inf"))
    yield GroupMember, "tick", _without_session(GroupMember.tick)


def _without_session(tick: Any) -> Any:
    def tick_forever(self: GroupMember, now: float) -> None:
        self._session_until = float("inf") if self.owned else self._session_until
        tick(self, now)

    return tick_forever


@mutant
def o4_stale_responses_are_accepted() -> Patches:
    """O4: a member accepts responses from older coordinators, epochs and heartbeats."""
    on_response = GroupMember.on_response

    def accept_stale(self: GroupMember, request: Any, response: Any, now: float) -> None:
        if request.member == self.member_id and request.epoch >= 0 and not response.error:
            self._sent[request.seq] = self._sent.get(request.seq, now)
            request = msgspec.structs.replace(request, seq=max(request.seq, self._accepted_seq))
            self._sent.setdefault(request.seq, now)
            response = msgspec.structs.replace(response, leader_epoch=max(response.leader_epoch, self.leader_epoch))
            self.epoch = min(self.epoch, response.epoch - 1) if response.epoch < self.epoch else self.epoch
        on_response(self, request, response, now)

    yield GroupMember, "on_response", accept_stale


# -- coordinators (O4) ----------------------------------------------------------------------------------------


@mutant
def o4_release_is_not_awaited() -> Patches:
    """O4: a revoked partition counts as released before its owner confirms the release."""

    def step(self: ActiveGroup, member: Any, live: Any, leader_epoch: int) -> SetMember | None:
        target = self.target_of(member)
        free = {key for key in target if key not in self.state.owners}
        assigned = sorted((member.assigned.keys() & target) | free)
        if set(assigned) == set(member.assigned):
            return None
        return SetMember(leader_epoch, self.group_id, member.member_id, member.epoch, assigned)

    yield ActiveGroup, "_next_command", step


@mutant
def o4_owned_of_any_epoch_counts() -> Patches:
    """O4: partitions reported in an earlier epoch count as the member's current ones."""
    record_heartbeat = ActiveMember.record_heartbeat

    def any_epoch(self: ActiveMember, state: Any, request: Any) -> bool:
        return record_heartbeat(self, msgspec.structs.replace(state, epoch=request.epoch), request)

    yield ActiveMember, "record_heartbeat", any_epoch


@mutant
def o4_responds_without_a_lease() -> Patches:
    """L9, O4: an isolated coordinator keeps responding after its lease expires."""
    moment = Broker.moment
    yield Broker, "moment", lambda self: moment(self)._replace(lease=True)


@mutant
def o4_a_new_coordinator_does_not_wait() -> Patches:
    """O4: a new coordinator starts its timers as if each member's last heartbeat were a session old."""
    yield coordinator_module, "FAILOVER_GRACE_SECONDS", -11.5


@mutant
def o4_departing_members_get_responses() -> Patches:
    """O4: members that are being removed still get successful responses."""
    handle_heartbeat, respond = GroupCoordinator._handle_heartbeat, GroupCoordinator._respond

    def as_if_staying(handler: Any, self: GroupCoordinator, *args: Any) -> None:
        live = args[-2]
        kept = live.fenced, live.leaving, live.expires_at
        live.fenced = live.leaving = False
        try:
            handler(self, *args)
        finally:
            if kept[0] or kept[1]:
                live.fenced, live.leaving, live.expires_at = kept

    yield GroupCoordinator, "_handle_heartbeat", lambda self, *args: as_if_staying(handle_heartbeat, self, *args)
    yield GroupCoordinator, "_respond", lambda self, *args: as_if_staying(respond, self, *args)


@mutant
def o4_fenced_is_removed_at_once() -> Patches:
    """O4: an operator's removal does not wait for the member's session."""
    fence = GroupCoordinator.fence

    def remove_immediately(self: GroupCoordinator, group_id: bytes, member_id: bytes, moment: Any) -> bool:
        found = fence(self, group_id, member_id, moment)
        if found:
            group = self._groups[group_id]
            self._remove(group, member_id, group.live[member_id], moment, left_temporarily=False)
        return found

    yield GroupCoordinator, "fence", remove_immediately


@mutant
def o4_expired_sessions_stay() -> Patches:
    """O4: members are not removed when their sessions expire."""
    yield GroupCoordinator, "_expire", lambda self, moment: None


# -- the state machine (O4, O5) -------------------------------------------------------------------------------


@mutant
def o4_stale_coordinator_commands_are_applied() -> Patches:
    """O4: commands of an older leader epoch are applied."""
    unchecked_draft = lambda partition, leader_epoch, index: PartitionDraft(partition, index)  # noqa: E731
    yield group_membership, "coordinator_draft", unchecked_draft
    yield group_offsets, "coordinator_draft", unchecked_draft


@mutant
def o4_partitions_have_many_owners() -> Patches:
    """O4: a partition is given to a second member."""
    yield GroupDraft, "owner", lambda self, key: None
    yield ActiveGroup, "_next_command", _greedy


def _greedy(self: ActiveGroup, member: Any, live: Any, leader_epoch: int) -> SetMember | None:
    target, released = self.target_of(member), live.released(member)
    if not released and not target - member.assigned.keys():
        return None
    assigned = sorted((member.assigned.keys() - released) | target)
    return SetMember(leader_epoch, self.group_id, member.member_id, member.epoch, assigned)


@mutant
def o4_the_previous_epoch_is_not_compared() -> Patches:
    """O4: a delayed duplicate of SetMember is applied."""
    set_member = group_membership.set_member

    def apply(image: Any, index: int, command: SetMember) -> Any:
        groups = image.groups
        state = groups.group(command.group) if groups is not None else None
        member = state.members.get(command.member) if state is not None else None
        if member is not None:
            command = msgspec.structs.replace(command, previous=member.epoch)
        return set_member(image, index, command)

    yield controller, "_HANDLERS", {**controller._HANDLERS, SetMember: apply}


@mutant
def o4_restart_keeps_the_leader_epoch() -> Patches:
    """O4: a Register of the coordinator's broker does not raise the leader epoch."""
    after = coordinators.coordinator_changes

    def keep(image: Any, brokers: Any, fenced: Any, *, registered: int | None = None) -> Any:
        return after(image, brokers, fenced)

    yield broker_commands, "coordinator_changes", keep


@mutant
def o4_active_static_member_is_replaced() -> Patches:
    """O4: an active static member is replaced by another with the same instance id."""
    inherited = group_membership._inherit_assignment

    def replace_holder(group: GroupDraft, instance: bytes | None, epoch: int) -> Any:
        holder = None if instance is None else group.static_member(instance)
        if holder is not None:
            group.set_member(msgspec.structs.replace(holder, left_temporarily=True))
        return inherited(group, instance, epoch)

    yield group_membership, "_inherit_assignment", replace_holder


@mutant
def o4_active_group_is_reset() -> Patches:
    """O4: offsets are reset while the group has members."""
    yield group_offsets, "_require_empty_group", lambda image, draft, group_id: draft.group(group_id)


@mutant
def o4_expiry_is_not_revalidated() -> Patches:
    """O4: offsets proposed for expiry are deleted even if the group has become active since."""
    expire = group_offsets.expire_offsets

    find = PartitionDraft.group

    def as_if_empty(self: PartitionDraft, group_id: bytes) -> GroupDraft:
        draft = find(self, group_id)
        draft.member_count = 0
        return draft

    def expire_all(image: Any, index: int, command: ExpireOffsets) -> Any:
        with patch.object(PartitionDraft, "group", as_if_empty):
            return expire(image, index, msgspec.structs.replace(command, before_ms=2**61))

    yield controller, "_HANDLERS", {**controller._HANDLERS, ExpireOffsets: expire_all}


@mutant
def o5_fenced_coordinators_are_not_replaced() -> Patches:
    """O5: a fenced coordinator is not replaced."""
    yield broker_commands, "coordinator_changes", lambda image, brokers, fenced, **more: ()


@mutant
def o5_logs_are_not_rebuilt() -> Patches:
    """O5: a batch beyond the log end is skipped instead of causing a rebuild."""
    step = logs.next_step
    yield logs, "next_step", lambda r, end: Step.SKIP if step(r, end) is Step.REBUILD else step(r, end)


@mutant
def o5_duplicate_batches_are_appended() -> Patches:
    """O5: a batch below the log end is appended again."""
    yield logs, "next_step", lambda record, end: Step.APPEND


@mutant
def o5_no_tombstones_in_the_state() -> Patches:
    """O5: a rebuilt log lacks the tombstones of deleted offsets."""
    yield Tombstones, "with_appended", lambda self, newer: self


@mutant
def o5_snapshots_lose_tombstones() -> Patches:
    """O5: a snapshot omits tombstones."""
    fields = snapshot._partition_fields
    yield snapshot, "_partition_fields", lambda partition: LazyArray([*fields(partition).items[:5], []])


@mutant
def o5_snapshots_lose_log_offsets() -> Patches:
    """O5: a snapshot renumbers the log offsets of entries."""
    fields = snapshot._offset_fields
    yield snapshot, "_offset_fields", lambda group: [(*entry[:9], offset) for offset, entry in enumerate(fields(group))]


@mutant
def o5_epochs_are_not_kept() -> Patches:
    """O5: a rebuilt log has one leader epoch."""
    yield replay, "_trim_epochs", lambda epochs: (epochs[0],) if len(epochs) > 1 else epochs


# -- Kafka clients (O6-O9, O11) -------------------------------------------------------------------------------


@mutant
def o6_responses_are_not_held() -> Patches:
    """O6: members get generations and assignments that are not stored yet."""
    store = classic.ClassicCoordinator._store

    def respond_first(self: Any, entry: Any, moment: Any) -> None:
        self._out += [MemberResponse(token, response) for token, _, response in entry.group.responses]
        entry.group.responses.clear()
        store(self, entry, moment)

    yield classic.ClassicCoordinator, "_store", respond_first


@mutant
def o6_delayed_commands_are_applied() -> Patches:
    """O6: `previous` is not compared."""

    def apply(image: Any, index: int, command: SetClassicGroup) -> Any:
        state = image.groups.group(command.group)
        command = msgspec.structs.replace(command, previous=state.classic_index if state else 0)
        return kafka_groups.set_classic_group(image, index, command)

    yield controller, "_HANDLERS", {**controller._HANDLERS, SetClassicGroup: apply}


@mutant
def o6_failover_forgets_members() -> Patches:
    """O6: a new coordinator starts with an empty group."""
    restore = classic.restore
    yield classic, "restore", lambda state, now: ClassicGroup(restore(state, now).generation, (), now)


@mutant
def o7_join_does_not_wait() -> Patches:
    """O7: a generation starts before all members have rejoined."""
    yield ClassicGroup, "_all_joined", lambda self, now: True


@mutant
def o7_sessions_never_expire() -> Patches:
    """O7: silent members stay."""
    yield ClassicGroup, "_deadline", lambda self, member: float("inf")


@mutant
def o4_static_member_ignores_its_lease() -> Patches:
    """O4: a static member delivers records until its session expires."""
    yield GroupMember, "delivers_until", property(lambda self: self._session_until)


@mutant
def o4_takeover_does_not_wait_for_the_lease() -> Patches:
    """O4: a process takes over an instance id at once."""
    yield coordinator_module, "STATIC_LEASE_SECONDS", 0.0


@mutant
def o4_takeover_waits_for_the_session() -> Patches:
    """O4: a restarted static member waits until its predecessor's session has expired."""
    yield GroupCoordinator, "_release_instance", lambda self, request, moment: None


@mutant
def o8_absent_means_released() -> Patches:
    """O8: a partition that was sent but is not reported yet counts as released."""
    yield ActiveKafkaMember, "sent", lambda self, assigned: None


@mutant
def o8_null_means_nothing_owned() -> Patches:
    """O8: a heartbeat without a partition list confirms every revocation."""
    record_heartbeat = ActiveKafkaMember.record_heartbeat
    yield (
        ActiveKafkaMember,
        "record_heartbeat",
        lambda self, state, r: record_heartbeat(self, state, msgspec.structs.replace(r, reports_owned=True)),
    )


@mutant
def o9_members_are_not_fenced() -> Patches:
    """O9: any generation or epoch may commit."""
    yield kafka_groups, "_check_member", lambda group, commit, key: OK_CODE


@mutant
def o9_old_coordinators_commit() -> Patches:
    """O9: the leader epoch of a commit is ignored."""
    yield kafka_groups, "_check_coordinator", lambda draft, commit: OK_CODE


@mutant
def o9_commits_are_not_ordered() -> Patches:
    """O9: a delayed commit replaces a newer one."""
    yield kafka_groups, "_is_superseded", lambda seq, current: False


@mutant
def o11_a_lost_race_is_fatal() -> Patches:
    """O11: the controller's refusal of a join reaches the client."""
    yield coordinator_module, "OTHER_PROTOCOL", "never set"
    yield classic, "OTHER_PROTOCOL", "never set"


@mutant
def o11_an_empty_group_keeps_its_protocol() -> Patches:
    """O11: clients still wait after the classic members have left."""
    yield GroupCoordinator, "_must_wait", lambda self, request: self._stored(request.group).classic is not None


# -- pauses and resets of running groups (O12, O13) -----------------------------------------------------------


@mutant
def o12_paused_partitions_stay_in_the_target() -> Patches:
    """O12: native and KIP-848 members keep their partitions."""
    yield active, "without_paused", lambda image, group, target: target


@mutant
def o12_delayed_commands_assign_paused_partitions() -> Patches:
    """O12: the state machine trusts the coordinator."""
    yield group_membership, "is_key_paused", lambda image, pauses, key: False


@mutant
def o12_classic_assignments_are_not_filtered() -> Patches:
    """O12: classic members keep their partitions."""
    yield classic_group, "without_partitions", lambda assignment, is_withheld: assignment


@mutant
def o12_one_rebalance_releases() -> Patches:
    """O12: a cooperative member counts as released by the sync that takes its partition."""
    yield paused_partitions, "decode_owned", lambda subscription: {}


@mutant
def o12_deadlines_are_ignored() -> Patches:
    """O12: the pause of a reset whose broker has died never ends."""
    yield PauseKeeper, "tick", lambda self, moment: []


@mutant
def o13_release_is_not_awaited() -> Patches:
    """O13: a reset follows its pause at once."""
    yield group_pauses, "holders", lambda image, group, pause: []
    yield pausing_world, "is_ready", lambda image, group, pause, wall_ms: True


@mutant
def o13_the_pause_may_have_ended() -> Patches:
    """O13: a delayed reset applies after its pause."""
    yield group_offsets, "check_released", lambda image, group, command: None
    plan_reset = pausing_world.plan_reset

    def without_expectations(*arguments: Any) -> Any:
        command, before = plan_reset(*arguments)
        offsets = [msgspec.structs.replace(reset, expected=None) for reset in command.offsets]
        return msgspec.structs.replace(command, offsets=offsets), before

    yield pausing_world, "plan_reset", without_expectations


@mutant
def o13_any_member_may_replace_a_reset() -> Patches:
    """O13: a Kafka client's late commit undoes a reset."""
    yield kafka_groups, "_undoes_reset", lambda image, group, member, key: False


def applied(name: str) -> AbstractContextManager[None]:
    """Apply the named mutant within the block."""
    return patched(MUTANTS[name]())


def hunt(name: str, first: int, seeds: int, steps: int = STEPS) -> Detection | None:
    kafka, pauses = name.startswith(("o6", "o7", "o8", "o9", "o11")), name.startswith(("o12", "o13"))
    run = partial(run_seed, steps=steps, kafka=kafka, pauses=pauses)
    return search(partial(applied, name), run, first, seeds)


if __name__ == "__main__":
    sys.exit(
        run_mutants(
            "Mutation tests of the consumer group simulation", MUTANTS, hunt, first=100_000, seeds=300, steps=STEPS
        )
    )
