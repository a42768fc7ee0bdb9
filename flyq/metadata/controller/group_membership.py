"""Handlers for group membership and configuration (O4).

`index` is the Raft index of the command. It becomes the epoch of a member that joins or gets a new assignment.

A handler collects its changes in drafts: mutable views of one group, or of one partition of `__consumer_offsets`. A
group draft's `before` is the group before the command, or None if the group did not exist.
"""

from __future__ import annotations

import msgspec

from flyq.metadata.commands.group_commands import JoinGroup, RemoveMember, SetGroup, SetMember
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.decision import Decision
from flyq.metadata.controller.group_draft import GroupDraft, PartitionDraft
from flyq.metadata.controller.group_type import check_share_level, make_share_group, wrong_type_text
from flyq.metadata.image.group_configs import ASSIGNOR, MAX_MEMBERS, checked_group_configs, numeric_config
from flyq.metadata.image.group_image import GroupsImage, KafkaMember, MemberState, OffsetsPartition, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.paused_partitions import is_key_paused
from flyq.metadata.image.share_configs import SHARE_DEFAULTS
from flyq.model.errors import (
    GroupFull,
    InconsistentGroupProtocol,
    InvalidConfig,
    InvalidRequest,
    MetadataConflict,
    NotCoordinator,
    NotReady,
    UnknownGroup,
    UnknownMember,
    UnreleasedInstance,
    WrongGroupType,
)
from flyq.model.feature_levels import KAFKA_LEVEL, UNUSED_GROUPS_LEVEL
from flyq.model.messages.group import OTHER_PROTOCOL
from flyq.model.names import group_text


def groups_of(image: MetadataImage) -> GroupsImage:
    """Return the groups. Raises `NotReady` if `__consumer_offsets` does not exist yet."""
    if image.groups is None:
        raise NotReady("consumer groups are not initialized yet: __consumer_offsets does not exist")
    return image.groups


def check_kafka_level(image: MetadataImage) -> None:
    """Raise `InvalidRequest` if the feature level is too low for the group commands of Kafka clients (M9)."""
    if image.feature_level < KAFKA_LEVEL:
        raise InvalidRequest(f"groups of Kafka clients need feature level {KAFKA_LEVEL}; upgrade all brokers")


def coordinator_draft(partition: OffsetsPartition, leader_epoch: int, index: int) -> PartitionDraft:
    """Return a draft of the partition for a command from its coordinator in `leader_epoch`.

    Raises `NotCoordinator` if that epoch is not current. This rejects the commands that an earlier coordinator still
    has in flight (O4).
    """
    if partition.leader_epoch != leader_epoch:
        raise NotCoordinator(
            f"partition {partition.number} of __consumer_offsets is in leader epoch {partition.leader_epoch}, not "
            f"{leader_epoch}",
            {"leader_epoch": partition.leader_epoch},
        )
    return PartitionDraft(partition, index)


def join_group(image: MetadataImage, index: int, command: JoinGroup) -> Decision:
    """Add a member. It starts without partitions, unless it inherits those of an absent static member."""
    partition = groups_of(image).partition_of(command.group)
    draft = coordinator_draft(partition, command.leader_epoch, index)
    group = draft.group(command.group)
    if command.subscription is not None:
        check_kafka_level(image)
    if command.share:
        make_share_group(image, draft, group)
    elif group.share:
        refusal = InvalidRequest if command.subscription is None else WrongGroupType
        raise refusal(wrong_type_text(command.group, is_share=True))
    if group.classic is not None and group.member_count:
        # A native client (no `subscription`) gets InvalidRequest, because older versions retry on unknown error codes.
        error = InvalidRequest if command.subscription is None else InconsistentGroupProtocol
        message = "the group has members that use Kafka's classic protocol; stop them or use another group"
        raise error(message, {OTHER_PROTOCOL: True})
    group.classic, group.classic_index = None, 0
    existing = group.member(command.member)
    if existing is not None:
        return (), Reply({"epoch": existing.epoch})
    is_first_member = group.member_count == 0
    inherited = _inherit_assignment(group, command.instance, index)
    assigned = {key: epoch for key, epoch in inherited.items() if not is_key_paused(image, group.pauses, key)}
    max_members = numeric_config(group.configs, MAX_MEMBERS)
    if group.member_count >= max_members:
        raise GroupFull(f"the group is full: at most {max_members} members are allowed")
    if is_first_member and command.assignor:
        group.configs = {**group.configs, **checked_group_configs({ASSIGNOR: command.assignor})}
    topics = _shared_topics(group, tuple(sorted(set(command.topics))))
    group.set_member(
        MemberState(
            command.member,
            index,
            assigned,
            topics,
            command.rebalance_timeout_ms,
            command.session_ms,
            command.instance,
            command.client_id,
            command.host,
            kafka=None if command.subscription is None else KafkaMember(index, command.subscription),
        )
    )
    return draft.record(image), Reply({"epoch": index})


def _inherit_assignment(group: GroupDraft, instance: bytes | None, epoch: int) -> dict[PartitionKey, int]:
    """Remove the absent static member with this instance id, and return its assignment for its successor.

    Raises `UnreleasedInstance` if the member with this instance id is still active.
    """
    instance_owner = None if instance is None else group.static_member(instance)
    if instance is None or instance_owner is None:
        return {}
    if not instance_owner.left_temporarily:
        raise UnreleasedInstance(
            f"instance id {group_text(instance):.100} is in use by member {instance_owner.member_id.hex()}",
            {"member": instance_owner.member_id.hex()},
        )
    group.remove_member(instance_owner, 0)
    return dict.fromkeys(instance_owner.assigned, epoch)


def _shared_topics(group: GroupDraft, topics: tuple[str, ...]) -> tuple[str, ...]:
    """Reuse another member's topic tuple if it is equal. This saves memory, as most subscriptions are the same."""
    first = next(iter(group.before.members.values()), None) if group.before else None
    return first.topics if first is not None and first.topics == topics else topics


def set_member(image: MetadataImage, index: int, command: SetMember) -> Decision:
    """Replace a member's assignment, which gives it a new epoch.

    Assigning a paused partition or another member's fails. Moving a partition takes two commands: revoke, then assign.
    """
    draft = coordinator_draft(groups_of(image).partition_of(command.group), command.leader_epoch, index)
    group = draft.group(command.group)
    member = group.member(command.member)
    if member is None or member.left_temporarily:
        raise UnknownMember(f"the group has no member {command.member.hex()}")
    if member.epoch != command.previous:
        raise MetadataConflict(
            f"member {command.member.hex()} is in epoch {member.epoch}, not {command.previous}",
            {"epoch": member.epoch},
        )
    assigned: dict[PartitionKey, int] = {}
    for key in command.assigned:
        owner = group.owner(key)
        if owner is not None and owner != command.member:
            raise MetadataConflict(f"partition {key[0]}/{key[1]} is still assigned to member {owner.hex()}")
        if owner is None and is_key_paused(image, group.pauses, key):
            raise MetadataConflict(f"partition {key[0]}/{key[1]} is paused")
        if key in assigned:
            raise InvalidRequest(f"partition {key[0]}/{key[1]} is listed twice")
        assigned[key] = member.assigned.get(key, index)
    topics = member.topics if command.topics is None else _shared_topics(group, tuple(sorted(set(command.topics))))
    kafka = member.kafka
    if command.subscription is not None:
        if kafka is None:
            raise InvalidRequest(f"member {command.member.hex()} is not a Kafka client")
        kafka = KafkaMember(kafka.joined, command.subscription)
    group.set_member(msgspec.structs.replace(member, epoch=index, assigned=assigned, topics=topics, kafka=kafka))
    return draft.record(image), Reply({"epoch": index})


def remove_member(image: MetadataImage, index: int, command: RemoveMember) -> Decision:
    """Remove a member. A static member that leaves temporarily keeps its instance id and assignment."""
    draft = coordinator_draft(groups_of(image).partition_of(command.group), command.leader_epoch, index)
    group = draft.group(command.group)
    member = group.member(command.member)
    # `joined` is the epoch in which a KIP-848 member joined. A mismatch means that it has rejoined under the same id.
    if member is None or command.joined != (member.kafka.joined if member.kafka else None):
        raise UnknownMember(f"the group has no member {command.member.hex()}")
    if not command.left_temporarily:
        group.remove_member(member, command.time_ms)
    elif member.instance is None:
        raise InvalidRequest(f"member {command.member.hex()} is not a static member and cannot leave temporarily")
    elif not member.left_temporarily:
        group.set_member(msgspec.structs.replace(member, left_temporarily=True))
    return draft.record(image), Reply({"members": group.member_count})


def set_group(image: MetadataImage, index: int, command: SetGroup) -> Decision:
    """Compare-and-set the group's configuration. A command that has `time_ms` creates the group if needed."""
    draft = coordinator_draft(groups_of(image).partition_of(command.group), command.leader_epoch, index)
    group = draft.group(command.group)
    if command.time_ms is not None and image.feature_level < UNUSED_GROUPS_LEVEL:
        raise InvalidRequest(f"creating a group by configuring it needs feature level {UNUSED_GROUPS_LEVEL}")
    if group.before is None and command.time_ms is None:
        raise UnknownGroup(f"group {group_text(command.group):.300} does not exist")
    current = group.configs
    for key, value in (command.expected or {}).items():
        if current.get(key) != value:
            raise MetadataConflict(
                f"{key} of the group is now {current.get(key)!r}, expected {value!r}; read the configuration and retry"
            )
    if not SHARE_DEFAULTS.keys().isdisjoint(command.set):
        check_share_level(image)
    added = checked_group_configs(command.set)
    if conflicting := sorted(set(added) & set(command.remove)):
        raise InvalidConfig(f"{conflicting[0]} cannot be set and removed by one command")
    kept = {key: value for key, value in current.items() if key not in command.remove}
    after = dict(sorted((kept | added).items()))
    if after == dict(current):
        return (), Reply({"configs": after})
    group.configure(after, command.time_ms or 0)
    return draft.record(image), Reply({"configs": after})
