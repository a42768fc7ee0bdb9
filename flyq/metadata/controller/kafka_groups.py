"""Handlers for classic groups and the offsets of Kafka clients (O6, O9)."""

from __future__ import annotations

from flyq.metadata.commands.field_types import MAX_ID
from flyq.metadata.commands.group_commands import (
    COMMIT_NUMBER_BITS,
    CommitKafkaOffsets,
    DeleteOffsets,
    KafkaCommit,
    KafkaOffset,
    SetClassicGroup,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.commands.transaction_commands import AddOffsets
from flyq.metadata.controller.decision import Decision
from flyq.metadata.controller.group_draft import PartitionDraft
from flyq.metadata.controller.group_membership import check_kafka_level, coordinator_draft, groups_of
from flyq.metadata.controller.group_offsets import apply_commits, check_partition_exists
from flyq.metadata.controller.group_type import wrong_type_text
from flyq.metadata.image.group_image import NO_GROUP, ClassicMember, GroupState, MemberState, OffsetEntry, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.paused_partitions import is_owner
from flyq.model.errors import (
    OK_CODE,
    FencedInstance,
    GroupFull,
    IllegalGeneration,
    InconsistentGroupProtocol,
    InvalidRequest,
    MetadataConflict,
    NotCoordinator,
    RebalanceInProgress,
    StaleMemberEpoch,
    UnknownMember,
    WrongGroupType,
)
from flyq.model.ids import KAFKA_EARLIEST_MEMBER, KAFKA_EARLIEST_OFFSET, KAFKA_MEMBER, KAFKA_MEMBERS, MOVED_MEMBER
from flyq.model.messages.group import OTHER_PROTOCOL, Generation


def set_classic_group(image: MetadataImage, index: int, command: SetClassicGroup) -> Decision:
    """Store the generation and member changes of a group that uses Kafka's classic rebalance protocol."""
    check_kafka_level(image)
    draft = coordinator_draft(groups_of(image).partition_of(command.group), command.leader_epoch, index)
    group = draft.group(command.group)
    if group.share:
        raise InconsistentGroupProtocol(wrong_type_text(command.group, is_share=True))
    if group.classic is None and group.member_count:
        message = "the group has members that do not use the classic protocol"
        raise InconsistentGroupProtocol(message, {OTHER_PROTOCOL: True})
    if group.classic_index != command.previous:
        raise MetadataConflict(
            f"the group was changed concurrently (its Raft index is {group.classic_index}, expected {command.previous})"
        )
    for member_id in command.removed:
        if (member := group.member(member_id)) is not None:
            group.remove_member(member, command.time_ms)
    for stored in command.members:
        existing = group.member(stored.member)
        instance_owner = existing if stored.instance is None else group.static_member(stored.instance)
        if instance_owner is not existing or (existing is not None and existing.instance != stored.instance):
            raise InvalidRequest(
                "a group instance id cannot be shared by two members, and a member cannot change its own"
            )
        group.set_member(
            MemberState(
                stored.member,
                0,
                {},
                (),
                stored.rebalance_timeout_ms,
                stored.session_ms,
                stored.instance,
                stored.client_id,
                stored.host,
                classic=ClassicMember(stored.protocols, stored.assignment),
            )
        )
    group.classic, group.classic_index = command.generation, index
    if command.applied_pauses == group.unapplied_pauses:
        group.unapplied_pauses = 0
    return draft.record(image), Reply()


def commit_kafka_offsets(image: MetadataImage, index: int, command: CommitKafkaOffsets) -> Decision:
    """Commit the offsets of Kafka clients (O9). The reply has the same format as for native clients' commits."""
    check_kafka_level(image)
    return apply_commits(image, index, command.commits, _commit)


def _commit(
    image: MetadataImage, draft: PartitionDraft, group: GroupState, commit: KafkaCommit, requested: KafkaOffset
) -> tuple[int, int]:
    """Commit one offset. Return an error code or `OK_CODE`, and the Raft index of the stored offset or 0."""
    key = (requested.topic_id, requested.partition)
    if (
        code := _check_coordinator(draft, commit)
        or check_partition_exists(image, key)
        or _check_member(group, commit, key)
    ):
        return code, 0
    # `seq` orders commits. Its high bits are the coordinator's epoch, and its low bits are the number that the
    # coordinator gave this commit on arrival.
    seq = (commit.leader_epoch << COMMIT_NUMBER_BITS | commit.number) % MAX_ID
    current = draft.entry(commit.group, group, key)
    if current is not None and _is_superseded(seq, current):
        return OK_CODE, current.index
    if current is not None and current.member == MOVED_MEMBER and _undoes_reset(image, group, commit.member, key):
        return RebalanceInProgress.code, 0
    try:
        return OK_CODE, store_kafka_offset(draft, commit.group, current, requested, commit.time_ms, seq, draft.index)
    except GroupFull:
        return GroupFull.code, 0


def store_kafka_offset(
    draft: PartitionDraft,
    group_id: bytes,
    current: OffsetEntry | None,
    requested: KafkaOffset,
    time_ms: int,
    seq: int,
    index: int,
    *,
    checked: bool = False,
) -> int:
    """Replace `current` and return `index`. A negative offset other than -2 deletes it instead, and returns 0.

    With `checked`, the size limit of the group state is not checked again.
    """
    key = (requested.topic_id, requested.partition)
    earliest = requested.offset == KAFKA_EARLIEST_OFFSET
    if requested.offset < 0 and not earliest:
        draft.group(group_id).delete_offset(key, time_ms)
        return 0
    # An entry normally stores the committer's member id. For Kafka clients it stores a reserved id instead:
    # `KAFKA_EARLIEST_MEMBER` if the client committed the special offset -2 (earliest), otherwise `KAFKA_MEMBER`.
    entry = OffsetEntry(
        0 if earliest else requested.offset,
        requested.leader_epoch,
        requested.metadata,
        time_ms,
        KAFKA_EARLIEST_MEMBER if earliest else KAFKA_MEMBER,
        seq,
        index,
        draft.next_offset,
    )
    if draft.overwrite(group_id, key, current, entry):
        return index
    group = draft.group(group_id)
    group.write(key, entry, checked=checked)
    if group.before is None:  # the group did not exist before this command
        group.classic = Generation()  # Kafka lists a group that never had members as classic
    return index


def _undoes_reset(image: MetadataImage, group: GroupState, member: bytes, key: PartitionKey) -> bool:
    """O13: Kafka lets a member commit any partition, and an application may commit its last record after a release."""
    return len(group.members) > 0 and not is_owner(image, group, member, key)


def _is_superseded(seq: int, current: OffsetEntry) -> bool:
    if current.seq < seq or current.member not in KAFKA_MEMBERS:
        return False
    return current.seq >> COMMIT_NUMBER_BITS == seq >> COMMIT_NUMBER_BITS  # by the same coordinator


def _check_coordinator(draft: PartitionDraft, commit: KafkaCommit) -> int:
    return OK_CODE if commit.leader_epoch == draft.leader_epoch else NotCoordinator.code


def check_transaction_after_reset(image: MetadataImage, group: GroupState, member: bytes, key: PartitionKey) -> int:
    """Return the error code that keeps a transaction from undoing a running group's reset, or `OK_CODE` (O13)."""
    current = group.offsets.get(key)
    is_moved = current is not None and current.member == MOVED_MEMBER
    return IllegalGeneration.code if is_moved and _undoes_reset(image, group, member, key) else OK_CODE


def check_transaction_member(group: GroupState, operation: AddOffsets, key: PartitionKey) -> int:
    """Return the error code that rejects an offset in a transaction, or `OK_CODE` (T6).

    As in Kafka, the producer need not name a member, and it may add offsets during a rebalance. A stale member epoch is
    reported as an illegal generation. If a native client owns the partition, only that client may commit (O1).
    """
    if group.share:
        return WrongGroupType.code
    if operation.generation < 0 and not operation.member and operation.instance is None:
        owner = group.members.get(group.owners.get(key, b""))
        return UnknownMember.code if owner is not None and owner.kafka is None else OK_CODE
    if group is NO_GROUP and operation.generation >= 0:
        return IllegalGeneration.code
    code = _check_member(group, operation, key)
    return {RebalanceInProgress.code: OK_CODE, StaleMemberEpoch.code: IllegalGeneration.code}.get(code, code)


def _check_member(group: GroupState, commit: KafkaCommit | AddOffsets, key: PartitionKey) -> int:
    if group.share:
        return WrongGroupType.code
    if commit.generation < 0 and not len(group.members):
        return OK_CODE
    member = group.members.get(commit.member)
    if group.classic is None:
        return (
            UnknownMember.code
            if member is None or member.left_temporarily
            else _check_epoch(group, member, commit, key)
        )
    if commit.instance is not None:
        instance_owner = group.members.get(group.instances.get(commit.instance, b""))
        if instance_owner is not member:
            return UnknownMember.code if instance_owner is None else FencedInstance.code
    if member is None:
        return UnknownMember.code
    if commit.generation != group.classic.number:
        return IllegalGeneration.code
    return RebalanceInProgress.code if group.classic.phase == "syncing" else OK_CODE


def _check_epoch(group: GroupState, member: MemberState, commit: KafkaCommit | AddOffsets, key: PartitionKey) -> int:
    """Check the epoch of a KIP-848 member's commit, and return an error code or `OK_CODE`.

    As in Kafka, a member in its current epoch may commit offsets for partitions that it does not own. However, if a
    native client owns the partition, only that client may commit (O1).
    """
    # For a KIP-848 member, `generation` holds the member epoch, shortened to 32 bits.
    epoch = member.resolve_epoch(commit.generation)
    owner = group.members.get(group.owners.get(key, commit.member))
    if epoch is None or epoch < member.assigned.get(key, member.epoch) or owner is None or owner.kafka is None:
        return StaleMemberEpoch.code
    return OK_CODE


def delete_offsets(image: MetadataImage, index: int, command: DeleteOffsets) -> Decision:
    """Delete the given offsets, except those that were committed again after Raft index `command.seen`.

    The broker that proposed the command has checked that, at that index, no member subscribed to the offsets' topics.
    """
    check_kafka_level(image)
    draft = PartitionDraft(groups_of(image).partition_of(command.group), index)
    group = draft.group(command.group)
    if group.share:
        raise WrongGroupType(wrong_type_text(command.group, is_share=True))
    for key in command.partitions:
        if (entry := group.entry(key)) is None or entry.index <= command.seen:
            group.delete_offset(key, command.time_ms)
    return draft.record(image), Reply()
