"""Mutants of the reassignment rules (see `mutants`)."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from flyq.metadata.controller import reassignments
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.replica import reconcile
from flyq.replica.core import leader
from flyq.replica.core.progress import Progress
from flyq.replica.core.push import Pusher
from tests.sim.mutant_runner import Patches
from tests.sim.replication.mutant_registry import mutant


def _changing_result(change: Any) -> tuple[Any, str, Any]:
    original = reassignments._with_replicas
    return reassignments, "_with_replicas", lambda image, old, *more: change(old, original(image, old, *more))


@mutant
def a1_new_replicas_start_in_sync() -> Patches:
    """A1: a new replica is in the ISR from the start."""
    yield _changing_result(lambda old, new: replace(new, isr=tuple({*new.isr, *new.adding}), elr=()))


@mutant
def a2_new_replicas_raise_min_isr() -> Patches:
    """A2: min.insync.replicas is capped at the replica count including the new replicas."""
    original = MetadataImage.min_insync
    yield MetadataImage, "min_insync", lambda self, state: original(self, replace(state, reassignment=None))


@mutant
def a3_unflushed_replicas_join() -> Patches:
    """A3: a new replica joins the ISR with old records only in its page cache."""
    yield Progress, "must_flush", False


@mutant
def a4_one_target_replica_is_enough() -> Patches:
    """A4: old replicas leave before the new ones are in sync."""
    for module in (reassignments, leader):
        yield module, "can_complete", lambda image, state: state.reassignment and {*state.isr} & {*state.target}


@mutant
def a4_only_isr_changes_complete() -> Patches:
    """A4: the leader does not propose an unchanged ISR."""
    yield leader, "can_complete", lambda image, state: False


@mutant
def a5_cancelling_always_succeeds() -> Patches:
    """A5: cancelling removes replicas that the partition relies on."""
    yield reassignments, "_check_removal", lambda image, state, kept: None


@mutant
def a6_removal_keeps_the_leader_epoch() -> Patches:
    """A6: the leader keeps the position of a replica that has deleted its log."""
    yield _changing_result(lambda old, new: replace(new, leader_epoch=old.leader_epoch + (old.leader != new.leader)))


@mutant
def a7_replicas_are_deleted_before_their_removal() -> Patches:
    """A7: a starting broker deletes a replica that is not in the target."""

    def was_removed(identity: Any, log: Any, topic: Any, broker_id: int) -> bool:
        return topic is not None and broker_id not in topic.partitions[identity.partition].target

    yield reconcile, "_was_removed", was_removed


@mutant
def a7_removals_are_not_recorded() -> Patches:
    """A7: a broker that was down has no evidence of its removal."""
    yield _changing_result(lambda old, new: replace(new, removed=()))


@mutant
def a8_quorum_members_are_throttled() -> Patches:
    """A8: a new replica stays throttled in the ISR."""
    update = Pusher.update
    yield Pusher, "update", lambda self, state, members, now: update(self, state, members - {*state.adding}, now)


@mutant
def a9_incomplete_replicas_count() -> Patches:
    """A9: a replica is no longer the sole one as soon as a reassignment starts."""
    yield PartitionState, "is_sole_replica", lambda self, broker: self.replicas == (broker,)


@mutant
def a10_proposals_are_not_delayed() -> Patches:
    """A10: a replica that has nearly caught up is proposed at once."""
    yield leader.IsrProposer, "delay", lambda self, log_end, now: None
