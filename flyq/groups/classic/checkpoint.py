"""Store a classic group (one that uses Kafka's JoinGroup and SyncGroup) in the metadata, and restore it (O6)."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from flyq.groups.classic.group import ClassicGroup
from flyq.metadata.commands.group_commands import SetClassicGroup, StoredMember
from flyq.metadata.image.group_image import NO_MEMBERS, GroupState, MemberState
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.model.limits import KIB, MAX_COMMAND_BYTES
from flyq.model.messages.group import Generation

PART_BYTES = MAX_COMMAND_BYTES - 80 * KIB
"""Limit on member data per command. The rest of the command is reserved for the ids of removed members."""


class Baseline(NamedTuple):
    """A group's members as of the last stored checkpoint, both as kept in memory and as stored in the metadata.

    The next checkpoint compares only the members that have changed since then.
    """

    in_memory: PersistentMap[bytes, StoredMember] = PersistentMap()
    in_metadata: PersistentMap[bytes, MemberState] = NO_MEMBERS


def _to_stored_member(member: MemberState | None) -> StoredMember | None:
    if member is None or member.classic is None:
        return None
    return StoredMember(
        member.member_id,
        member.instance,
        member.client_id,
        member.host,
        member.session_ms,
        member.rebalance_timeout_ms,
        member.classic.protocols,
        member.classic.assignment,
    )


def restore(state: GroupState, now: float) -> ClassicGroup:
    """Rebuild a group in memory from its state in the metadata."""
    members = (_to_stored_member(state.members[member_id]) for member_id in sorted(state.members))
    return ClassicGroup(state.classic or Generation(), filter(None, members), now)


class Checkpoint:
    """A snapshot of a group that is being written to the metadata, and the responses to send once it is written."""

    def __init__(self, group: ClassicGroup, baseline: Baseline, now: float) -> None:
        self.generation = group.generation
        self.members = group.snapshot
        self._applied_pauses = group.applied_pauses
        self._baseline = baseline
        self.responses, group.responses = group.responses, []
        self.departed, group.departed = group.departed, []
        self.created_at = self.proposed_at = now
        self.in_flight: SetClassicGroup | None = None

    def next_command(
        self, group_id: bytes, state: GroupState, leader_epoch: int, time_ms: int
    ) -> SetClassicGroup | None:
        """Return the next command that brings the stored `state` closer to this checkpoint, or None if they match."""
        in_memory, in_metadata = self._baseline
        changed = sorted(self.members.changed_keys(in_memory) | state.members.changed_keys(in_metadata))
        differing_member_ids = [
            key for key in changed if self.members.get(key) != _to_stored_member(state.members.get(key))
        ]
        if not differing_member_ids and (not self.members or state.classic == self.generation):
            return None
        generation, size = self.generation, 0
        members_to_store: list[StoredMember] = []
        for member in filter(None, map(self.members.get, differing_member_ids)):
            size += KIB + len(member.assignment) + sum(16 + len(name) + len(data) for name, data in member.protocols)
            if members_to_store and size > PART_BYTES:
                # More commands will follow. Store the phase "joining", so that a new coordinator rebalances if it finds
                # only part of the checkpoint.
                generation = replace(generation, number=(state.classic or Generation()).number, phase="joining")
                break
            members_to_store.append(member)
        removed = [member_id for member_id in differing_member_ids if member_id not in self.members]
        previous = state.classic_index
        return SetClassicGroup(
            leader_epoch, group_id, previous, generation, removed, members_to_store, time_ms, self._applied_pauses
        )
