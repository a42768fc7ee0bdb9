"""The target assignment of a group with members, and incremental rebalancing towards it (O4).

A partition moves in three steps: the coordinator revokes it, its owner confirms the release, and only then is it
reassigned in the metadata.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set

from flyq.groups.assignors import Assignment
from flyq.groups.members import PROPOSAL_RETRY_SECONDS, ActiveMember
from flyq.groups.target import compute_target, without_paused
from flyq.metadata.commands.group_commands import SetMember
from flyq.metadata.image.group_image import GroupState, MemberState, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.model.limits import MAX_ASSIGNED_PARTITIONS
from flyq.model.messages.group import ASSIGNED, ASSIGNING, AWAITING_RELEASE
from flyq.model.plugin_status import PluginStatus

REBALANCE_DELAY_SECONDS = 0.05
"""Delay before the target is recomputed, so that several membership changes share one rebalance."""
REBALANCE_HEARTBEAT_MS = 300
"""Heartbeat interval for a member with a pending assignment change."""


class ActiveGroup:
    """A group with members. `state` is its latest state in the metadata, and `live` its members' in-memory state.

    A group with pending work adds its id to the shared `pending_groups` set, so that the coordinator's periodic check
    can skip idle groups.
    """

    def __init__(self, group_id: bytes, state: GroupState, pending_groups: set[bytes]) -> None:
        self.group_id = group_id
        self.state = state
        self.live: dict[bytes, ActiveMember] = {}
        self.target: Assignment | None = None
        self.plugin_status = PluginStatus()
        self.rebalance_at: float | None = None
        self.to_reconcile: set[bytes] = set()
        """Ids of the members that may need a `SetMember` command to change their stored assignment or subscription."""
        self._pending_groups = pending_groups

    def schedule_rebalance(self, now: float) -> None:
        """Schedule a recomputation of the target assignment."""
        if self.rebalance_at is None:
            self.rebalance_at = now + REBALANCE_DELAY_SECONDS
            self._pending_groups.add(self.group_id)

    def mark_for_reconcile(self, members: Iterable[bytes]) -> None:
        """Mark members that may need a `SetMember` command."""
        self.to_reconcile.update(members)
        self._pending_groups.add(self.group_id)

    @property
    def is_idle(self) -> bool:
        """Whether the group has no pending work."""
        return self.rebalance_at is None and not self.to_reconcile

    # -- target ---------------------------------------------------------------------------------------------

    def recompute_target(self, image: MetadataImage) -> bool:
        """Recompute the target, and return whether any member's target changed.

        Fenced and leaving members get no partitions, but static members that have left temporarily still do.
        """
        self.rebalance_at = None
        before = {member.member_id: self.target_of(member) for member in self.state.members.values()}
        subscribers = []
        for member in self.state.members.values():
            live = self.live.get(member.member_id)
            if live is None or live.left_temporarily or not live.is_departing:
                subscribers.append((member, member.topics if live is None or live.topics is None else live.topics))
        configs = self.state.configs
        target = {} if self.state.share else compute_target(image, configs, subscribers, self.plugin_status)
        self.target = without_paused(image, self.state, target)
        self.mark_for_reconcile(self.state.members)
        return any(self.target_of(member) != before[member.member_id] for member in self.state.members.values())

    def target_of(self, member: MemberState) -> Set[PartitionKey]:
        """Return the member's target assignment, or its current one if no target has been computed."""
        if self.target is None:
            return frozenset(member.assigned)
        return self.target.get(member.member_id, frozenset())

    def assignment_to_send(self, member: MemberState, live: ActiveMember) -> frozenset[PartitionKey]:
        """Return the partitions for a heartbeat response: assigned, in the target, and not already released."""
        return frozenset(member.assigned.keys() & self.target_of(member)) - live.released(member)

    def has_pending_change(self, member: MemberState, live: ActiveMember) -> bool:
        """Return whether the member's assignment may be about to change."""
        target = self.target_of(member)
        return (
            self.rebalance_at is not None
            or len(target) != len(member.assigned)
            or bool(target - member.assigned.keys())
        )

    def progress(self, member: MemberState) -> int:
        """Return how far the member is from its target assignment.

        The result is `ASSIGNED` if it has all its target partitions, `AWAITING_RELEASE` if other members still own all
        the missing ones, and otherwise `ASSIGNING`.
        """
        missing = self.target_of(member) - member.assigned.keys()
        if self.rebalance_at is not None or any(key not in self.state.owners for key in missing):
            return ASSIGNING
        return AWAITING_RELEASE if missing else ASSIGNED

    # -- reconciliation -------------------------------------------------------------------------------------

    def reconcile(self, members: Iterable[bytes], leader_epoch: int, now: float) -> Iterator[SetMember]:
        """Yield the `SetMember` commands that move members towards their targets.

        A member is skipped if a command for it was proposed less than `PROPOSAL_RETRY_SECONDS` ago.
        """
        if self.target is None:
            return
        for member_id in sorted(members):
            member, live = self.state.members.get(member_id), self.live.get(member_id)
            if member is None or live is None or live.is_departing:
                self.to_reconcile.discard(member_id)
                continue
            if now - live.proposed_at < PROPOSAL_RETRY_SECONDS:
                continue
            command = self._next_command(member, live, leader_epoch)
            if command is None:
                if self._at_target(member):
                    self.to_reconcile.discard(member_id)
                continue
            live.proposed_at = now
            yield command

    def _at_target(self, member: MemberState) -> bool:
        return member.assigned.keys() == self.target_of(member)

    def _next_command(self, member: MemberState, live: ActiveMember, leader_epoch: int) -> SetMember | None:
        released = live.released(member)
        unowned = {key for key in self.target_of(member) if key not in self.state.owners}
        topics = live.topics if live.topics is not None and live.topics != member.topics else None
        subscription = live.subscription if member.kafka and live.subscription != member.kafka.subscription else None
        if not released and not unowned and topics is None and subscription is None:
            return None
        assigned = sorted((member.assigned.keys() - released) | unowned)[:MAX_ASSIGNED_PARTITIONS]
        return SetMember(
            leader_epoch,
            self.group_id,
            member.member_id,
            member.epoch,
            assigned,
            list(topics) if topics is not None else None,
            subscription,
        )
