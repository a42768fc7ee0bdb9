"""Mutation tests: disable one rule at a time, and check that the simulation detects it.

    python -m tests.sim.replication.mutants --seeds 2000 --first 100000 --steps 1500 [--only NAME]

Prints the seed that caught each mutant and the violation. Exits with 1 if a mutant survives.
"""

from __future__ import annotations

import logging
import sys
from functools import partial
from typing import Any
from unittest.mock import patch

import msgspec

from flyq.metadata.commands.commands import AlterIsr
from flyq.metadata.controller import brokers, controller, topics
from flyq.metadata.controller import partitions as partition_commands
from flyq.replica import steps
from flyq.replica.core import follower, isr, leader
from flyq.replica.core.follower import Follower
from flyq.replica.core.leader import Leader
from flyq.replica.core.messages import NONE, OK, PartitionAck
from flyq.replica.core.produce import ProduceQueue
from flyq.replica.core.push import Pusher
from flyq.replica.core.replica import Replica
from flyq.replica.core.steps import MoveStart
from flyq.replica.core.store import Store
from flyq.storage.datadir.incarnation import IncarnationTracker
from flyq.storage.datadir.markers import LOSSY_FILE, Marker
from flyq.storage.manager import LogManager
from tests.sim.mutant_runner import Detection, Patches, patched, run_mutants, search
from tests.sim.replication import degraded_mutants, move_mutants, node, producer_mutants
from tests.sim.replication.mutant_registry import MUTANTS, mutant
from tests.sim.replication.run import STEPS, run_seed

assert producer_mutants.__doc__ and move_mutants.__doc__  # importing them registers their mutants


def in_epoch(message: Any, leader_epoch: int) -> Any:
    """Return a copy of a push or an ack with another leader epoch."""
    copy = type(message)(*message.fields())
    copy.leader_epoch = leader_epoch
    return copy


# -- followers ------------------------------------------------------------------------------------------------


@mutant
def f1_push_epoch_is_not_checked() -> Patches:
    """F1, I10: a follower accepts a push from another leader epoch."""
    pushed = Follower.pushed

    def accept(self: Follower, sender: int, push: Any, now: Any) -> None:
        if self.leader is None:
            return
        pushed(self, self.leader, in_epoch(push, self.leader_epoch), now)

    yield Follower, "pushed", accept


@mutant
def i10_queued_pushes_survive_the_epoch() -> Patches:
    """I10: pushes queued under an old leader are appended in the next epoch."""
    begin, end = Follower.__init__, Follower.end
    leftover: dict[Any, Any] = {}

    def keep(self: Follower) -> None:
        leftover[self._store] = list(self._queue)
        end(self)

    def inherit(self: Follower, shared: Any, store: Any, *args: Any) -> None:
        begin(self, shared, store, *args)
        self._queue.extend(leftover.pop(store, ()))

    yield Follower, "__init__", inherit
    yield Follower, "end", keep


@mutant
def f2_stale_tail_is_kept() -> Patches:
    """F2: stale records beyond the leader epoch start offset are not truncated."""
    yield Follower, "_stale_tail_offset", lambda self, push: NONE


@mutant
def f3_previous_record_is_not_checked() -> Patches:
    """F3: the record before a push is not compared."""
    yield Follower, "_previous_record_matches", lambda self, push, batches: True
    yield Follower, "_must_compare_content", lambda self: False  # F9 compares that record again


@mutant
def f4_overlap_epochs_are_not_checked() -> Patches:
    """F4: records that a follower already has are skipped without comparing their epochs."""
    yield follower, "first_epoch_mismatch", lambda *_: NONE


@mutant
def f5_old_flushes_count() -> Patches:
    """F5: a flush requested before a truncation counts for the records appended after it."""

    def synced(self: Store, step: Any, end: int) -> bool:
        self.syncing = None
        self._flushed(end)
        return True

    yield Store, "synced", synced


@mutant
def f5_unclean_recovery_is_ignored() -> Patches:
    """F5, M5: a high watermark from before an unclean recovery still prevents truncation."""
    yield Follower, "_set_aside", lambda self, offset: True


@mutant
def f11_leader_policy_is_ignored() -> Patches:
    """F11: a follower flushes by its own broker's policy."""
    yield Replica, "_follow_flush_policy", lambda self, sender, push, policy, now: None


@mutant
def f6_unflushed_is_acknowledged() -> Patches:
    """F6, S2: under `group`, a follower acknowledges unflushed records."""

    def acknowledge(self: Follower, *, always: bool = False) -> None:
        log = self._store.log
        if self.matched == NONE or self.leader is None:
            return
        offsets = (self.matched, self.matched, log.log_start_offset, log.high_watermark)
        ack = PartitionAck(*self._store.id, self.leader_epoch, self._rewinds, OK, *offsets)
        self._store.out.ack(self.leader, ack)

    yield Follower, "_acknowledge", acknowledge


@mutant
def f6_log_start_within_a_batch_resets() -> Patches:
    """F6: a log start within a batch resets the follower endlessly (found by seed 55)."""

    def must_reset(self: Follower, push: Any, start: int) -> bool:
        return self._store.log.log_end_offset < push.log_start

    yield Follower, "_must_reset", must_reset


# -- leaders ----------------------------------------------------------------------------------------------------


@mutant
def l1_epoch_start_is_zero() -> Patches:
    """L1, L7: the leader epoch start offset is 0, so followers join too early and F2 checks the wrong offset."""
    init = Leader.__init__

    def zero(self: Leader, *args: Any) -> None:
        init(self, *args)
        self.epoch_start = self.pusher._epoch_start = 0

    yield Leader, "__init__", zero


@mutant
def l1_pending_writes_succeed() -> Patches:
    """L1: pending acks=all requests succeed when the leader epoch ends."""
    fail = ProduceQueue.fail

    def succeed(self: ProduceQueue) -> None:
        for _, _, response in self._awaiting_quorum:
            self._store.out.outcomes.append(response)
        self._awaiting_quorum.clear()
        fail(self)

    yield ProduceQueue, "fail", succeed


@mutant
def l6_combined_requests_share_their_offsets() -> Patches:
    """L6: every request of a combined append is acknowledged with the offsets from the start of that append."""
    combine = ProduceQueue._append_combined

    def share(self: ProduceQueue, requests: Any, now: Any) -> bool:
        start, wait = self._store.log.log_end_offset, self._await_acks
        with patch.object(self, "_await_acks", lambda q, end, base, _: wait(q, end, start, start + end - base)):
            return combine(self, requests, now)

    yield ProduceQueue, "_append_combined", share


@mutant
def l4_acks_of_other_epochs_count() -> Patches:
    """L4: an ack of an older leader epoch counts."""
    acknowledged = Leader.acknowledged

    def any_epoch(self: Leader, sender: int, incarnation: int, ack: Any, now: Any) -> None:
        same = in_epoch(ack, self.leader_epoch)
        acknowledged(self, sender, incarnation, same, now)

    yield Leader, "acknowledged", any_epoch


@mutant
def b2_incarnations_are_ignored() -> Patches:
    """B2: acks from a follower's earlier incarnation count, and its matched offset is kept."""
    update, acknowledged = Pusher.update, Pusher.acknowledged

    def keep(self: Pusher, state: Any, members: Any, now: Any) -> None:
        before = dict(self.followers)
        update(self, state, members, now)
        self.followers.update(before)

    def count(self: Pusher, sender: int, incarnation: int, ack: Any, now: Any) -> bool:
        return acknowledged(self, sender, self._shared.incarnation_of(sender), ack, now)

    yield Pusher, "update", keep
    yield Pusher, "acknowledged", count


@mutant
def l4_matched_counts_as_flushed() -> Patches:
    """L4, L6: under `group`, a follower's matched offset counts as its flushed offset."""

    def position(self: Pusher, broker: int) -> int:
        return self.followers[broker].matched if broker in self.followers else NONE

    yield Pusher, "position", position
    yield Pusher, "flushed", position
    yield Follower, "_acknowledge", _ack_all_matched


def _ack_all_matched(self: Follower, *, always: bool = False) -> None:
    """Report the true flushed offset, but include unflushed records in the matched offset."""
    log = self._store.log
    if self.matched != NONE and self.leader is not None:
        offsets = (self.matched, min(self.matched, log.flushed_offset), log.log_start_offset, log.high_watermark)
        ack = PartitionAck(*self._store.id, self.leader_epoch, self._rewinds, OK, *offsets)
        self._store.out.ack(self.leader, ack)


@mutant
def l5_proposed_members_do_not_count() -> Patches:
    """L5: the quorum is only the ISR, without proposed members."""
    yield leader, "quorum", lambda members, proposed: frozenset(members)


@mutant
def l5_watermark_ignores_min_isr() -> Patches:
    """L5: the high watermark advances while the ISR is smaller than min.insync.replicas."""

    def moves(own: int, me: int, members: Any, q: Any, min_insync: int, position: Any) -> int:
        return leader.min_position(own, me, q, position)

    yield leader, "new_high_watermark", moves


@mutant
def l5_leader_counts_unflushed_records() -> Patches:
    """L5: under `group`, the leader counts its own unflushed records. L6's second check is disabled too."""
    yield Store, "position", property(lambda self: self.log.log_end_offset)
    yield Leader, "_acks_all_offset", lambda self: self._store.log.high_watermark


@mutant
def l6_flushes_are_not_rechecked() -> Patches:
    """L6: under `group`, the high watermark is sufficient even if it advanced under another policy."""

    def committed(self: Leader) -> int:
        return self._store.log.high_watermark if len(self.state.isr) >= self.min_insync else NONE

    yield Leader, "_acks_all_offset", committed


@mutant
def l6_min_isr_is_not_rechecked() -> Patches:
    """L6, I9: min.insync.replicas is not checked again when a request is acknowledged."""

    def bound(self: Leader) -> int:
        log = self._store.log
        if self._store.policy != "group":
            return log.high_watermark
        return min(
            log.high_watermark,
            leader.min_position(log.flushed_offset, self._shared.me, self._members, self.pusher.flushed),
        )

    yield Leader, "_acks_all_offset", bound


@mutant
def l7_joins_below_the_watermark() -> Patches:
    """L7: a follower joins the ISR before it has reached the high watermark."""

    def join(
        progress: Any, position: int, *, fenced: bool, high_watermark: int, epoch_start: int, log_start: int
    ) -> bool:
        return not fenced and position >= 0

    yield leader, "may_join", join


@mutant
def l7_timeouts_resolve_proposals() -> Patches:
    """L7, L5: a proposal is dropped when it times out."""
    due = isr.IsrProposer.due

    def forget(self: isr.IsrProposer, now: float) -> Any:
        found = due(self, now)
        if found is not None:
            self.proposal = None
        return found

    yield isr.IsrProposer, "due", forget


@mutant
def l7_log_start_is_not_adopted() -> Patches:
    """L7, L10: followers do not adopt the leader's log start, so DeleteRecords never completes."""

    def stay(self: Follower) -> None:
        pass

    yield Follower, "_advance_log_start", stay


@mutant
def l10_start_beyond_the_watermark() -> Patches:
    """L10: uncommitted records are deleted."""

    def move(self: Leader, before: int, now: Any, request: Any = None) -> None:
        end = self._store.log.log_end_offset
        if self._store.busy is None and self.serving and end > self._store.log.log_start_offset:
            self._store.exclusive(MoveStart(end, self.leader_epoch))

    yield Leader, "move_start", move


@mutant
def l10_delete_succeeds_early() -> Patches:
    """L10: DeleteRecords succeeds before the log start has moved."""
    move = Leader.move_start

    def respond_early(self: Leader, before: int, now: Any, request: Any = None) -> None:
        start = self._store.log.log_start_offset
        move(self, before, now, None)
        if request is not None:
            self._store.out.outcomes.append(leader.WriteOutcome(request, start, start))

    yield Leader, "move_start", respond_early


@mutant
def c1_reads_beyond_the_watermark() -> Patches:
    """C1: a fetch returns uncommitted records."""
    check = Leader.check_fetch

    def beyond(self: Leader, offset: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> int:
        check(self, offset, leader_epoch, last_epoch, committed)
        return self._store.log.log_end_offset

    yield Leader, "check_fetch", beyond


# -- metadata ---------------------------------------------------------------------------------------------------


@mutant
def m0_any_replica_is_elected() -> Patches:
    """M0: if the ISR and ELR are empty, any live replica is elected."""
    settle = partition_commands.change_isr

    def unclean(image: Any, partition: Any, members: Any, min_insync: int, **more: Any) -> Any:
        after = settle(image, partition, members, min_insync, **more)
        fenced = more.get("fenced") or image.fenced
        if after.leader is None and not after.isr and not after.elr:
            live = [b for b in partition.replicas if b not in fenced and b in image.brokers]
            if live:
                return msgspec.structs.replace(
                    after,
                    isr=(live[0],),
                    leader=live[0],
                    leader_epoch=after.leader_epoch + 1,
                    partition_epoch=after.partition_epoch + 1,
                )
        return after

    for module in (partition_commands, brokers):
        yield module, "change_isr", unclean


@mutant
def m0_unclean_replicas_stay_eligible() -> Patches:
    """M0, M1: the ELR keeps a replica that may have lost records."""
    settle = brokers.change_isr

    def keep(image: Any, partition: Any, members: Any, min_insync: int, **more: Any) -> Any:
        return settle(image, partition, members, min_insync, **{**more, "exclude_from_elr": None})

    yield brokers, "change_isr", keep


@mutant
def m3_partition_epochs_are_not_compared() -> Patches:
    """M3: a proposal with a stale partition epoch is applied."""
    alter = partition_commands.alter_isr

    def stale(image: Any, index: int, command: Any) -> Any:
        proposals = []
        for proposal in command.proposals:
            state = image.partition(partition_commands.PartitionId(proposal.topic_id, proposal.partition))
            epoch = proposal.partition_epoch if state is None else state.partition_epoch
            proposals.append(msgspec.structs.replace(proposal, partition_epoch=epoch))
        return alter(image, index, msgspec.structs.replace(command, proposals=proposals))

    handlers = {**controller._HANDLERS, AlterIsr: stale}
    yield controller, "_HANDLERS", handlers


@mutant
def m3_incarnations_are_not_compared() -> Patches:
    """M3: a broker joins the ISR although it has restarted since the leader proposed it."""
    yield (
        partition_commands,
        "_may_join_isr",
        lambda image, partition, proposal: set(proposal.isr) <= set(partition.replicas),
    )


@mutant
def m5_min_isr_change_skips_partitions() -> Patches:
    """M5: min.insync.replicas changes without updating the partitions."""
    yield topics, "apply_min_insync", lambda image, topic, configs: []


# -- restarts and disks -----------------------------------------------------------------------------------------


@mutant
def b3_losses_are_not_reported() -> Patches:
    """B3: Register carries no lossy set."""
    register = node.Registration

    def silent(*args: Any, lossy: Any, **more: Any) -> Any:
        return register(*args, lossy=(), **more)

    yield node, "Registration", silent


@mutant
def b3_lossy_set_is_not_persisted() -> Patches:
    """B3: the lossy set is not persisted."""
    add = Marker.add

    def forget(self: Marker, partitions: Any) -> None:
        if self.path.endswith(LOSSY_FILE):
            self.partitions = self.partitions.union(partitions)
        else:
            add(self, partitions)

    yield Marker, "add", forget


@mutant
def b3_nothing_is_marked_unflushed() -> Patches:
    """B3: logs under `interval` and `os` are not marked as unflushed."""
    yield LogManager, "mark_unflushed", lambda self, partitions: None


@mutant
def b3_unflushed_marker_is_cleared() -> Patches:
    """B3: the unflushed marker is cleared although the policy is not `group`."""

    def apply(log: Any, marks: Any, step: Any, wall_ms: int) -> int:
        log.apply_config(step.config)
        marks.unmark_unflushed([log.identity.partition_id])
        return log.sync()

    yield steps, "_HANDLERS", {**steps._HANDLERS, steps.ApplyConfig: apply}


@mutant
def s3_failed_flush_is_not_recorded() -> Patches:
    """S3: a failed flush is not recorded for the next start."""
    yield node, "mark_untrusted_replicas", lambda logs, replicas, marks: None


@mutant
def s5_quarantined_while_in_sync() -> Patches:
    """S5: a damaged replica is quarantined while it is still in the ISR or ELR."""
    yield Replica, "_may_set_aside", lambda self: True


@mutant
def s5_damage_is_not_reported() -> Patches:
    """S5: DropReplica is never proposed."""
    yield Replica, "_request_drop", lambda self, now: None


@mutant
def b1_damage_is_not_reported() -> Patches:
    """B1, S4: Register carries no damaged set."""
    register = node.Registration

    def silent(*args: Any, damaged: Any, **more: Any) -> Any:
        return register(*args, damaged=(), **more)

    yield node, "Registration", silent


@mutant
def b1_reboot_is_not_detected() -> Patches:
    """B3: a power loss is mistaken for a process crash."""
    init = IncarnationTracker.__init__

    def same(self: IncarnationTracker, fs: Any, *arguments: Any, **options: Any) -> None:
        with patch.object(type(fs), "boot_identity", lambda self, path: "one"):
            init(self, fs, *arguments, **options)

    yield IncarnationTracker, "__init__", same


TRAPS = {
    "l6_flushes_are_not_rechecked": "change_flush_policy",
    "l6_min_isr_is_not_rechecked": "raise_min_isr",
    "l7_timeouts_resolve_proposals": "slow_join",
    "m3_incarnations_are_not_compared": "late_join",
}
"""Mutants that random faults alone take hundreds of seeds to detect."""


def hunt(name: str, first: int, seeds: int, steps: int = STEPS) -> Detection | None:
    degraded = MUTANTS[name].__module__ == degraded_mutants.__name__
    modes = {"evict": "evict" in name, "moves": name.startswith("a"), "disks": degraded, "outage": degraded}
    modes["settings"] = name.startswith("f11")
    run = partial(run_seed, steps=steps, raft=False, trap=TRAPS.get(name), **modes)
    return search(lambda: patched(MUTANTS[name]()), run, first, seeds)


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # full disks are expected
    sys.exit(
        run_mutants("Mutation tests of the replication rules", MUTANTS, hunt, first=100_000, seeds=2000, steps=STEPS)
    )
