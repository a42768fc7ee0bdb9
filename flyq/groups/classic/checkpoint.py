"""Turn the state of a classic group into metadata commands, and read it back (O6)."""

from __future__ import annotations

from msgspec.structs import replace

from flyq.groups.classic.group import ClassicGroup
from flyq.metadata.commands.group_commands import SetClassicGroup, StoredMember
from flyq.metadata.image.group_image import GroupState
from flyq.model.limits import KIB, MAX_COMMAND_BYTES
from flyq.model.messages.group import Generation

PART_BYTES = MAX_COMMAND_BYTES - 80 * KIB
"""Members in one command. The rest is room for the ids of removed members."""


def stored_members(state: GroupState) -> dict[bytes, StoredMember]:
    """Return the classic members in the metadata, ordered by id."""
    return {
        key: StoredMember(
            key,
            m.instance,
            m.client_id,
            m.host,
            m.session_ms,
            m.rebalance_timeout_ms,
            m.classic.protocols,
            m.classic.assignment,
        )
        for key, m in sorted(state.members.items())
        if m.classic is not None
    }


def restore(state: GroupState, now: float) -> ClassicGroup:
    """Continue a group from the metadata."""
    return ClassicGroup(state.classic or Generation(), stored_members(state).values(), now)


class Checkpoint:
    """A fixed copy of a group's state that is being stored, and the responses that wait for it."""

    def __init__(self, group: ClassicGroup, now: float) -> None:
        self.generation = group.generation
        self.members = {member_id: member.stored for member_id, member in group.members.items()}
        self.responses, group.responses = group.responses, []
        self.created_at = self.proposed_at = now
        self.in_flight: SetClassicGroup | None = None

    def next_command(
        self, group_id: bytes, state: GroupState, leader_epoch: int, time_ms: int
    ) -> SetClassicGroup | None:
        """Return the next step from `state` to this checkpoint, or None if it is stored."""
        stored = stored_members(state)
        if stored == self.members and (not stored or state.classic == self.generation):
            return None
        generation, size = self.generation, 0
        part: list[StoredMember] = []
        for member in self.members.values():
            if member == stored.get(member.member):
                continue
            size += KIB + len(member.assignment) + sum(16 + len(name) + len(data) for name, data in member.protocols)
            if part and size > PART_BYTES:
                # A coordinator that finds an incomplete checkpoint must rebalance.
                generation = replace(generation, number=(state.classic or Generation()).number, phase="joining")
                break
            part.append(member)
        removed = [member_id for member_id in stored if member_id not in self.members]
        return SetClassicGroup(leader_epoch, group_id, state.classic_index, generation, removed, part, time_ms)
