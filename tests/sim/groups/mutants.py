"""Mutation tests: disable one rule at a time, and check that the simulation detects it.

    python -m tests.sim.groups.mutants --seeds 300 --first 100000 --steps 3000 [--only NAME]

Prints the seed that caught each mutant and the violation. Exits with 1 if a mutant survives.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import msgspec

from flyq.client.group.member import GroupMember
from flyq.groups import coordinator as coordinator_module
from flyq.groups.active import ActiveGroup
from flyq.groups.classic import coordinator as classic
from flyq.groups.classic.group import ClassicGroup
from flyq.groups.coordinator import GroupCoordinator
from flyq.groups.members import ActiveKafkaMember, ActiveMember, MemberResponse
from flyq.groups.offsets_log import Step
from flyq.metadata.commands.group_commands import ExpireOffsets, SetClassicGroup, SetMember
from flyq.metadata.controller import brokers as broker_commands
from flyq.metadata.controller import controller, coordinators, group_membership, group_offsets, kafka_groups
from flyq.metadata.controller.group_draft import GroupDraft, PartitionDraft
from flyq.metadata.image import replay
from flyq.metadata.image.tombstones import Tombstones
from flyq.metadata.snapshot import group_snapshot as snapshot
from flyq.model.errors import OK_CODE
from tests.sim.groups import logs
from tests.sim.groups.broker import Broker
from tests.sim.groups.run import STEPS, run_seed

Patches = Iterator[tuple[Any, str, Any]]
MUTANTS: dict[str, Callable[[], Patches]] = {}


def mutant(make: Callable[[], Patches]) -> Callable[[], Patches]:
    """Its name is the function's; its docstring says what is switched off."""
    MUTANTS[make.__name__] = make
    return make


# -- commits (O1, O2) -----------------------------------------------------------------------------------------


@mutant
def o1_anybody_commits() -> Patches:
    """O1: members are not looked at."""
    yield group_offsets, "_check_member_commit", lambda group, commit, key: OK_CODE


@mutant
def o1_since_is_not_looked_at() -> Patches:
    """O1: a member commits with an epoch from before it was given the partition."""

    def judge(group: GroupDraft, commit: Any, key: Any) -> int:
        member = group.member(commit.member)
        return OK_CODE if member is not None and not member.away and key in member.assigned else 111

    yield group_offsets, "_check_member_commit", judge


@mutant
def o1_the_assignment_is_not_looked_at() -> Patches:
    """O1: a member commits where it is not assigned (any more)."""

    def judge(group: GroupDraft, commit: Any, key: Any) -> int:
        member = group.member(commit.member)
        return OK_CODE if member is not None and commit.epoch <= member.epoch else 111

    yield group_offsets, "_check_member_commit", judge


@mutant
def o1_seq_is_not_looked_at() -> Patches:
    """O1: a late copy of a commit counts as a new one."""
    commit = group_offsets._commit

    def always(image: Any, draft: Any, group: GroupDraft, wanted_by: Any, wanted: Any) -> Any:
        with patch.object(GroupDraft, "entry", _as_if_of_another(GroupDraft.entry)):
            return commit(image, draft, group, wanted_by, wanted)

    yield group_offsets, "_commit", always


def _as_if_of_another(entry: Any) -> Any:
    def read(self: GroupDraft, key: Any) -> Any:
        found = entry(self, key)
        return found if found is None else msgspec.structs.replace(found, seq=0)

    return read


@mutant
def o1_previous_is_not_compared() -> Patches:
    """O1: consumers without membership overwrite each other."""
    yield group_offsets, "_check_compare_and_set", lambda group, previous, there: 116 if group.member_count else OK_CODE


@mutant
def o1_strangers_commit_beside_members() -> Patches:
    """O1: `previous` is enough, whoever is a member."""
    yield group_offsets, "_check_compare_and_set", lambda group, previous, there: OK_CODE if previous == there else 115
    yield group_offsets, "_require_empty_group", lambda draft, group_id: draft.group(group_id)


@mutant
def o2_no_barrier() -> Patches:
    """O2: a committed offset is read as this broker happens to know it."""

    def fetch(self: Broker, read: Any) -> None:
        if self.state == "up":
            read(self.image)

    yield Broker, "fetch", fetch


# -- members (O3) ---------------------------------------------------------------------------------------------


@mutant
def o3_the_session_counts_from_the_answer() -> Patches:
    """O3: a member counts its session from when the answer came."""
    well = GroupMember._apply_success
    yield GroupMember, "_apply_success", lambda self, response, sent, now: well(self, response, now, now)


@mutant
def o3_the_session_is_not_looked_at() -> Patches:
    """O3: records are handed out until somebody says that it is over."""
    yield GroupMember, "holds_session", lambda self, now: bool(self.owned)
    yield GroupMember, "holds_lease", lambda self, now: bool(self.owned)
    yield GroupMember, "tick", _without_session(GroupMember.tick)


def _without_session(tick: Any) -> Any:
    def go_on(self: GroupMember, now: float) -> None:
        self._session_until = float("inf") if self.owned else self._session_until
        tick(self, now)

    return go_on


@mutant
def o4_old_answers_count() -> Patches:
    """O4: a member believes answers of older coordinators, epochs and heartbeats."""
    on_response = GroupMember.on_response

    def believe(self: GroupMember, request: Any, response: Any, now: float) -> None:
        if request.member == self.member_id and request.epoch >= 0 and not response.error:
            self._sent[request.seq] = self._sent.get(request.seq, now)
            request = msgspec.structs.replace(request, seq=max(request.seq, self._accepted_seq))
            self._sent.setdefault(request.seq, now)
            response = msgspec.structs.replace(response, leader_epoch=max(response.leader_epoch, self.leader_epoch))
            self.epoch = min(self.epoch, response.epoch - 1) if response.epoch < self.epoch else self.epoch
        on_response(self, request, response, now)

    yield GroupMember, "on_response", believe


# -- coordinators (O4) ----------------------------------------------------------------------------------------


@mutant
def o4_nobody_waits_for_the_release() -> Patches:
    """O4: what is not wanted any more is taken for released."""

    def step(self: ActiveGroup, member: Any, live: Any, leader_epoch: int) -> SetMember | None:
        wanted = self.target_of(member)
        free = {key for key in wanted if key not in self.state.owners}
        assigned = sorted((member.assigned.keys() & wanted) | free)
        if set(assigned) == set(member.assigned):
            return None
        return SetMember(leader_epoch, self.group_id, member.member_id, member.epoch, assigned)

    yield ActiveGroup, "_next_command", step


@mutant
def o4_owned_of_any_epoch_counts() -> Patches:
    """O4: what a member owned in an earlier epoch is taken for what it owns now."""
    heard = ActiveMember.record_heartbeat

    def any_epoch(self: ActiveMember, state: Any, request: Any) -> bool:
        return heard(self, msgspec.structs.replace(state, epoch=request.epoch), request)

    yield ActiveMember, "record_heartbeat", any_epoch


@mutant
def o4_answers_without_a_lease() -> Patches:
    """L9, O4: a coordinator that was cut off goes on answering."""
    moment = Broker.moment
    yield Broker, "moment", lambda self: moment(self)._replace(lease=True)


@mutant
def o4_a_new_coordinator_does_not_wait() -> Patches:
    """O4: a new coordinator's timers begin as if all members had been heard a session ago."""
    yield coordinator_module, "NEW_COORDINATOR_SECONDS", -11.5


@mutant
def o4_who_is_being_removed_is_answered() -> Patches:
    """O4: members that are to be removed go on getting good answers."""
    beat, answer = GroupCoordinator._handle_heartbeat, GroupCoordinator._respond

    def as_ever(rule: Any, self: GroupCoordinator, *args: Any) -> None:
        live = args[-2]
        kept = live.fenced, live.leaving, live.expires_at
        live.fenced = live.leaving = False
        try:
            rule(self, *args)
        finally:
            if kept[0] or kept[1]:
                live.fenced, live.leaving, live.expires_at = kept

    yield GroupCoordinator, "_handle_heartbeat", lambda self, *args: as_ever(beat, self, *args)
    yield GroupCoordinator, "_respond", lambda self, *args: as_ever(answer, self, *args)


@mutant
def o4_fenced_is_removed_at_once() -> Patches:
    """O4: an operator's removal does not wait for the member's session."""
    fence = GroupCoordinator.fence

    def at_once(self: GroupCoordinator, group_id: bytes, member_id: bytes, moment: Any) -> bool:
        found = fence(self, group_id, member_id, moment)
        if found:
            group = self._groups[group_id]
            self._remove(group, member_id, group.live[member_id], moment, away=False)
        return found

    yield GroupCoordinator, "fence", at_once


@mutant
def o4_expired_sessions_stay() -> Patches:
    """O4: nobody is removed for silence."""
    yield GroupCoordinator, "_expire", lambda self, moment: None


# -- the state machine (O4, O5) -------------------------------------------------------------------------------


@mutant
def o4_old_coordinators_command() -> Patches:
    """O4: commands of an older leader epoch are applied."""
    both = lambda partition, leader_epoch, index: PartitionDraft(partition, index)  # noqa: E731
    yield group_membership, "coordinator_draft", both
    yield group_offsets, "coordinator_draft", both


@mutant
def o4_partitions_have_many_owners() -> Patches:
    """O4: a partition is given to a second member."""
    yield GroupDraft, "owner", lambda self, key: None
    yield ActiveGroup, "_next_command", _greedy


def _greedy(self: ActiveGroup, member: Any, live: Any, leader_epoch: int) -> SetMember | None:
    wanted, released = self.target_of(member), live.released(member)
    if not released and not wanted - member.assigned.keys():
        return None
    assigned = sorted((member.assigned.keys() - released) | wanted)
    return SetMember(leader_epoch, self.group_id, member.member_id, member.epoch, assigned)


@mutant
def o4_the_previous_epoch_is_not_compared() -> Patches:
    """O4: a late copy of SetMember is applied."""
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
def o4_a_new_life_keeps_the_epoch() -> Patches:
    """O4: a Register of the coordinator's broker does not raise the leader epoch."""
    after = coordinators.coordinator_changes

    def keep(image: Any, brokers: Any, fenced: Any, *, registered: int | None = None) -> Any:
        return after(image, brokers, fenced)

    yield broker_commands, "coordinator_changes", keep


@mutant
def o4_an_instance_is_taken_from_who_is_there() -> Patches:
    """O4: a static member is pushed out by another one of its name."""
    inherited = group_membership._inherit_assignment

    def push_out(group: GroupDraft, instance: bytes | None, epoch: int) -> Any:
        holder = None if instance is None else group.static_member(instance)
        if holder is not None:
            group.set_member(msgspec.structs.replace(holder, away=True))
        return inherited(group, instance, epoch)

    yield group_membership, "_inherit_assignment", push_out


@mutant
def o4_resets_under_members() -> Patches:
    """O4: offsets are reset while members work."""
    yield group_offsets, "_require_empty_group", lambda draft, group_id: draft.group(group_id)


@mutant
def o4_expiry_does_not_look_again() -> Patches:
    """O4: what the coordinator found old is taken away, whatever has happened since."""
    expire = group_offsets.expire_offsets

    find = PartitionDraft.group

    def as_if_empty(self: PartitionDraft, group_id: bytes) -> GroupDraft:
        draft = find(self, group_id)
        draft.member_count = 0
        return draft

    def all_of_it(image: Any, index: int, command: ExpireOffsets) -> Any:
        with patch.object(PartitionDraft, "group", as_if_empty):
            return expire(image, index, msgspec.structs.replace(command, before_ms=2**61))

    yield controller, "_HANDLERS", {**controller._HANDLERS, ExpireOffsets: all_of_it}


@mutant
def o5_coordinators_stay_though_fenced() -> Patches:
    """O5: nobody takes over."""
    yield broker_commands, "coordinator_changes", lambda image, brokers, fenced, **more: ()


@mutant
def o5_logs_are_not_rebuilt() -> Patches:
    """O5: a batch beyond the end is left out."""
    step = logs.next_step
    yield logs, "next_step", lambda r, end: Step.SKIP if step(r, end) is Step.REBUILD else step(r, end)


@mutant
def o5_what_is_there_is_appended_again() -> Patches:
    """O5: a batch below the end counts as a new one."""
    yield logs, "next_step", lambda record, end: Step.APPEND


@mutant
def o5_no_tombstones_in_the_state() -> Patches:
    """O5: a rebuilt log does not know of what was taken away."""
    yield Tombstones, "with_appended", lambda self, newer: self


@mutant
def o5_snapshots_lose_tombstones() -> Patches:
    """O5: an installed snapshot has only what lives."""
    fields = snapshot._partition_fields
    yield snapshot, "_partition_fields", lambda partition: [*fields(partition)[:5], []]


@mutant
def o5_snapshots_lose_log_offsets() -> Patches:
    """O5: entries come back at offsets that are counted anew."""
    fields = snapshot.group_fields

    def at_the_start(group_id: bytes, group: Any) -> list[Any]:
        row = fields(group_id, group)
        row[4] = [(*entry[:9], place) for place, entry in enumerate(row[4])]
        return row

    yield snapshot, "group_fields", at_the_start


@mutant
def o5_epochs_are_not_kept() -> Patches:
    """O5: a rebuilt log has one leader epoch."""
    yield replay, "_trim_epochs", lambda epochs: (epochs[0],) if len(epochs) > 1 else epochs


# -- Kafka clients (O6-O9) ------------------------------------------------------------------------------------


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
    yield GroupMember, "holds_lease", GroupMember.holds_session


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
    heard = ActiveKafkaMember.record_heartbeat
    yield (
        ActiveKafkaMember,
        "record_heartbeat",
        lambda self, state, r: heard(self, state, msgspec.structs.replace(r, reports_owned=True)),
    )


@mutant
def o9_members_are_not_fenced() -> Patches:
    """O9: any generation or epoch may commit."""
    yield kafka_groups, "_check_member", lambda group, commit, key: OK_CODE


@mutant
def o9_old_coordinators_commit() -> Patches:
    """O9: the leader epoch of a commit is ignored."""
    yield kafka_groups, "_check_coordinator", lambda image, commit: OK_CODE


@mutant
def o9_commits_are_not_ordered() -> Patches:
    """O9: a delayed commit replaces a newer one."""
    yield kafka_groups, "_is_superseded", lambda seq, current: False


@contextmanager
def switched_off(name: str) -> Iterator[None]:
    """The rule is off within."""
    with ExitStack() as stack:
        for target, attribute, value in MUTANTS[name]():
            stack.enter_context(patch.object(target, attribute, value))
        yield


def hunt(name: str, first: int, seeds: int, steps_each: int = STEPS) -> tuple[int, str] | None:
    """(seeds needed, what was violated), or None."""
    with switched_off(name):
        for number in range(seeds):
            try:
                run_seed(first + number, steps_each, kafka=name.startswith(("o6", "o7", "o8", "o9")))
            except AssertionError as error:
                return number + 1, str(error).partition("\n")[0]
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description="Rules of consumer groups switched off")
    parser.add_argument("--seeds", type=int, default=300, help="most seeds for each")
    parser.add_argument("--first", type=int, default=100_000, help="the first one")
    parser.add_argument("--steps", type=int, default=STEPS, help="steps a run")
    parser.add_argument("--only", default="", help="names that hold this")
    options = parser.parse_args()
    missed = []
    names = [name for name in MUTANTS if options.only in name]
    for name in names:
        began = time.monotonic()
        found = hunt(name, options.first, options.seeds, options.steps)
        took = time.monotonic() - began
        if found is None:
            missed.append(name)
        told = "NOT CAUGHT" if found is None else f"after {found[0]} seeds: {found[1][:150]}"
        print(f"{name} ({took:.0f} s): {told}", flush=True)
    print(f"{len(names) - len(missed)} of {len(names)} caught; missed: {', '.join(missed) or 'none'}")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
