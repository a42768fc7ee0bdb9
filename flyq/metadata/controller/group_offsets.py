"""Handlers for the commands that change committed offsets. Each offset is a compare-and-set register (O1, O4).

A handler collects its changes in drafts: mutable views of one group, or of one partition of `__consumer_offsets`. A
group draft's `before` is the group before the command, or None if the group did not exist.

An entry is a stored offset, with the committer's member id and sequence number and the Raft index of the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from msgspec.structs import replace

from flyq.metadata.commands.group_commands import (
    Commit,
    CommitOffsets,
    CommittedOffset,
    DeleteGroup,
    ExpireOffsets,
    KafkaCommit,
    OffsetReset,
    ResetOffsets,
    RewindOffsets,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.decision import Decision
from flyq.metadata.controller.group_draft import GroupDraft, PartitionDraft
from flyq.metadata.controller.group_membership import coordinator_draft, groups_of
from flyq.metadata.controller.group_pauses import check_released, without_pause
from flyq.metadata.controller.group_type import complete_state, current_epoch, make_share_group, state_after_reset
from flyq.metadata.image.group_image import GroupState, OffsetEntry, OffsetsPartition
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import (
    OK_CODE,
    FencedLeaderEpoch,
    GroupFull,
    GroupHasMembers,
    InvalidRequest,
    NotOwner,
    OffsetConflict,
    StaleMemberEpoch,
    UnknownGroup,
    UnknownMember,
    UnknownPartition,
    UnknownTopicId,
    WrongGroupType,
)
from flyq.model.feature_levels import DATA_LOSS_LEVEL, START_OFFSETS_LEVEL, WAITING_CONSUMERS_LEVEL
from flyq.model.ids import MOVED_MEMBER, REWOUND_MEMBER, START_MEMBER, PartitionId
from flyq.model.limits import MAX_COMMIT_ENTRIES
from flyq.model.messages.offset import ShareState
from flyq.model.names import group_text
from flyq.model.standby import is_failing_over

C = TypeVar("C", Commit, KafkaCommit)


def commit_offsets(image: MetadataImage, index: int, command: CommitOffsets) -> Decision:
    """Commit offsets (O1). The reply has `[code, Raft index of the current entry]` for each commit and partition."""
    return apply_commits(image, index, command.commits, _commit)


def apply_commits(
    image: MetadataImage,
    index: int,
    commits: Sequence[C],
    apply: Callable[[MetadataImage, PartitionDraft, GroupState, C, Any], tuple[int, int]],
) -> Decision:
    """Call `apply` for every offset of every commit, with the group as it was before the command."""
    groups = groups_of(image)
    if sum([len(commit.offsets) for commit in commits]) > MAX_COMMIT_ENTRIES:
        raise InvalidRequest(f"a command can commit at most {MAX_COMMIT_ENTRIES} offsets")
    drafts: dict[int, PartitionDraft] = {}
    results = []
    for commit in commits:
        partition = groups.partition_of(commit.group)
        draft = drafts.get(partition.number)
        if draft is None:
            draft = drafts[partition.number] = PartitionDraft(partition, index)
        group = draft.stored(commit.group)
        outcomes = []
        for requested in commit.offsets:  # usually one, for which a comprehension is slower
            outcomes.append(apply(image, draft, group, commit, requested))  # noqa: PERF401
        results.append(outcomes)
    records = [record for _, draft in sorted(drafts.items()) for record in draft.record(image)]
    return tuple(records), Reply({"results": results})


def _commit(
    image: MetadataImage, draft: PartitionDraft, group: GroupState, commit: Commit, requested: CommittedOffset
) -> tuple[int, int]:
    """Commit one offset. Return an error code or `OK_CODE`, and the Raft index of the stored offset or 0."""
    key = (requested.topic_id, requested.partition)
    current = draft.entry(commit.group, group, key)
    current_index = current.index if current is not None else 0
    if current is not None and current.member == commit.member and current.seq >= commit.seq:
        return OK_CODE, current_index  # a retry of a commit that was applied, or that the same member has superseded
    code = check_commit(image, draft, group, commit, requested)
    if code != OK_CODE:
        return code, current_index
    offset = requested.offset
    if current is None and commit.member == START_MEMBER:  # the client looked up the end before it had the partition
        offset = min(offset, group.ends.get(key, offset))
    entry = OffsetEntry(
        offset,
        requested.leader_epoch,
        requested.metadata,
        commit.time_ms,
        commit.member,
        commit.seq,
        draft.index,
        draft.next_offset,
    )
    try:
        if not draft.overwrite(commit.group, key, current, entry):
            draft.group(commit.group).write(key, entry)
    except GroupFull:
        return GroupFull.code, current_index
    return OK_CODE, draft.index


def check_commit(
    image: MetadataImage, draft: PartitionDraft, group: GroupState, commit: Commit, requested: CommittedOffset
) -> int:
    """Return `OK_CODE` if the partition exists and the committer may set its offset, or else an error code (O1)."""
    if group.share:
        return WrongGroupType.code
    key = (requested.topic_id, requested.partition)
    code = check_partition_exists(image, key)
    if code != OK_CODE:
        return code
    if requested.previous is None:  # only a non-member says which entry it replaces
        return _check_member_commit(group, commit, key)
    return _check_nonmember_commit(image, draft.group(commit.group), commit, requested.previous, key)


def check_partition_exists(image: MetadataImage, key: tuple[int, int]) -> int:
    """Return the error code for a topic or partition that does not exist, or `OK_CODE`."""
    topic = image.topics_by_id.get(key[0])
    if topic is None:
        return UnknownTopicId.code
    return OK_CODE if 0 <= key[1] < len(topic.partitions) else UnknownPartition.code


def _check_member_commit(group: GroupState, commit: Commit, key: tuple[int, int]) -> int:
    """Return the error code that rejects a member's commit to the partition, or `OK_CODE`."""
    member = group.members.get(commit.member)
    if member is None or member.left_temporarily:
        return UnknownMember.code
    assigned_epoch = member.assigned.get(key)
    if assigned_epoch is None:
        return NotOwner.code
    return OK_CODE if assigned_epoch <= commit.epoch <= member.epoch else StaleMemberEpoch.code


def _check_nonmember_commit(
    image: MetadataImage, group: GroupDraft, commit: Commit, previous: int, key: tuple[int, int]
) -> int:
    """Return the error code that rejects a non-member's commit, or `OK_CODE`.

    A start offset records where a group begins to read, and is committed under the reserved member id `START_MEMBER`.
    It is stored only if the partition has no committed offset. A non-member that expects no committed offset
    (`previous` is 0) may overwrite a start offset.
    """
    current = group.entry(key)
    current_index = current.index if current is not None else 0
    if image.feature_level >= START_OFFSETS_LEVEL:
        if commit.member == START_MEMBER:
            if current is None and group.had_kafka_members and not _members_wait(image, key[0]):
                return GroupHasMembers.code  # Kafka clients would treat a start offset as a commit and skip records
            return OK_CODE if current is None else OffsetConflict.code
        if previous == 0 and current is not None and current.member == START_MEMBER:
            current_index = 0
    return _check_compare_and_set(group, previous, current_index)


def _check_compare_and_set(group: GroupDraft, previous: int, current_index: int) -> int:
    """Check a non-member's commit: the group must be empty, and `previous` must be the current entry's Raft index."""
    if group.member_count:
        return GroupHasMembers.code
    return OK_CODE if previous == current_index else OffsetConflict.code


def reset_offsets(image: MetadataImage, index: int, command: ResetOffsets) -> Decision:
    """Set or delete offsets atomically, if the group is empty, has released the partitions, or waits for a failover.

    No commit in flight can overwrite the reset: former owners are rejected, and non-members use compare-and-set.
    """
    draft = coordinator_draft(groups_of(image).partition_of(command.group), command.leader_epoch, index)
    if command.pause:
        check_released(image, draft.stored(command.group), command)
        _check_no_pending_offsets(image, command.group)
        group = draft.group(command.group)
        group.set_pauses(without_pause(group.pauses, command.pause), command.time_ms)
    elif all(_members_wait(image, reset.topic_id) for reset in command.offsets):
        group = draft.group(command.group)
        _check_no_pending_offsets(image, command.group)
    else:
        group = _require_empty_group(image, draft, command.group)
    if command.share is not None:
        if len(command.share) != len(command.offsets):
            raise InvalidRequest("a share group's reset needs one state, or null, for each offset")
        make_share_group(image, draft, group)
    for position, reset in enumerate(command.offsets):
        _reset(image, draft, group, command, reset, command.share[position] if command.share else None)
    return draft.record(image), Reply({"offsets": len(command.offsets), "index": index})


def _members_wait(image: MetadataImage, topic_id: int) -> bool:
    """Whether members will fetch their offsets in the topic after it opens (M19)."""
    topic = image.topics_by_id.get(topic_id)
    return image.feature_level >= WAITING_CONSUMERS_LEVEL and topic is not None and is_failing_over(topic.configs)


def _reset(
    image: MetadataImage,
    draft: PartitionDraft,
    group: GroupDraft,
    command: ResetOffsets,
    reset: OffsetReset,
    share: ShareState | None,
) -> None:
    key, time_ms = (reset.topic_id, reset.partition), command.time_ms
    current = group.entry(key)
    current_index = current.index if current is not None else 0
    if reset.expected is not None and reset.expected != current_index:
        raise OffsetConflict(
            f"the committed offset of partition {key[0]}/{key[1]} has changed since it was read (its Raft index is "
            f"{current_index}, expected {reset.expected}); read it again and retry",
            {"index": current_index},
        )
    if reset.offset is None:
        group.delete_offset(key, time_ms)
        return
    if code := check_partition_exists(image, key):
        error_type = UnknownTopicId if code == UnknownTopicId.code else UnknownPartition
        raise error_type(f"partition {key[0]}/{key[1]} does not exist")
    share = complete_state(image, share, current) if share else state_after_reset(image, key, reset.offset, current)
    epoch = current_epoch(image, key) if group.share else reset.leader_epoch
    member = MOVED_MEMBER if command.pause else b""
    group.write(
        key,
        OffsetEntry(reset.offset, epoch, reset.metadata, time_ms, member, 0, draft.index, draft.next_offset, share),
    )


def rewind_offsets(image: MetadataImage, index: int, command: RewindOffsets) -> Decision:
    """Move offsets back after a data loss (O10).

    A rewound entry keeps its Raft index, so that a non-member's next compare-and-set commit still succeeds.
    """
    if image.feature_level < DATA_LOSS_LEVEL:
        raise InvalidRequest(f"rewinding offsets needs feature level {DATA_LOSS_LEVEL}")
    groups, key = groups_of(image), (command.topic_id, command.partition)
    state = image.partition(PartitionId(*key))
    if state is None or state.leader_epoch != command.leader_epoch:
        raise FencedLeaderEpoch(f"partition {key[0]}/{key[1]} is not in leader epoch {command.leader_epoch}")
    drafts: dict[int, PartitionDraft] = {}
    changed = []
    for rewind in command.rewinds:
        partition = groups.partition_of(rewind.group)
        draft = drafts.setdefault(partition.number, PartitionDraft(partition, index))
        group = draft.group(rewind.group)
        current = group.entry(key)
        if group.share or current is None or current.index != rewind.index or current.offset <= rewind.offset:
            changed.append(False)
            continue
        entry = replace(current, offset=rewind.offset, leader_epoch=-1, log_offset=draft.next_offset)
        try:
            group.write(key, entry if entry.member == START_MEMBER else replace(entry, member=REWOUND_MEMBER, seq=0))
        except GroupFull:
            # Storing `REWOUND_MEMBER` as the member id would exceed the size limit, so keep the original id.
            group.write(key, entry)
        changed.append(True)
    records = [record for _, draft in sorted(drafts.items()) for record in draft.record(image)]
    return tuple(records), Reply({"changed": changed})


def _require_empty_group(image: MetadataImage, draft: PartitionDraft, group_id: bytes) -> GroupDraft:
    group = draft.group(group_id)
    if group.member_count:
        raise GroupHasMembers(
            f"group {group_text(group_id):.300} has {group.member_count} members; stop them first",
            {"members": group.member_count},
        )
    _check_no_pending_offsets(image, group_id)
    return group


def _check_no_pending_offsets(image: MetadataImage, group_id: bytes) -> None:
    if image.transactions.pending_partitions(group_id):
        raise GroupHasMembers(
            f"an open transaction holds offsets of group {group_text(group_id):.300}; wait for it to end, or abort it",
            {"members": 0},
        )


def delete_group(image: MetadataImage, index: int, command: DeleteGroup) -> Decision:
    """Delete an empty group, and write a tombstone for each of its offsets."""
    draft = coordinator_draft(groups_of(image).partition_of(command.group), command.leader_epoch, index)
    group = _require_empty_group(image, draft, command.group)
    if group.before is None:
        raise UnknownGroup(f"group {group_text(command.group):.300} does not exist")
    group.remove_if_unused()
    group.store_pauses(())
    for name in group.before.deleted_topics:
        group.set_deleted_topic(name, None)
    for key in group.before.ends:
        group.delete_end(key)
    keys = group.committed_partitions()
    for key in keys:
        group.delete_offset(key, command.time_ms)
    return draft.record(image), Reply({"offsets": len(keys)})


def expire_offsets(image: MetadataImage, index: int, command: ExpireOffsets) -> Decision:
    """Delete the listed offsets, ends and unused groups if they are still expired, and drop old tombstones.

    Each offset is checked again, because a commit or a join may have happened since the coordinator listed it. An
    offset's age counts from its commit or from when its group became empty, whichever is later. A group does not
    expire while it is paused (O12), or while an open transaction has offsets to commit for it (T6).
    """
    groups = groups_of(image)
    if command.partition >= len(groups.partitions):
        raise InvalidRequest(
            f"__consumer_offsets has {len(groups.partitions)} partitions; partition {command.partition} does not exist"
        )
    partition = groups.partitions[command.partition]
    draft = coordinator_draft(partition, command.leader_epoch, index)
    expired = 0
    for group_id, *topic_partition in command.entries:
        if groups.partition_of(group_id) is not partition or image.transactions.pending_partitions(group_id):
            continue
        group, key = draft.group(group_id), (topic_partition[0], topic_partition[1])
        entry = group.entry(key)
        is_in_use = group.member_count or group.pauses
        if is_in_use or (entry is None and group.end(key) is None):
            continue
        if max(entry.time_ms if entry else 0, group.emptied_ms) >= command.before_ms:
            continue
        group.delete_offset(key, command.time_ms)
        group.remove_if_unused()
        expired += 1
    for group_id in command.groups:
        state = None if image.transactions.pending_partitions(group_id) else partition.groups.get(group_id)
        if state is not None and state.emptied_ms < command.before_ms:
            draft.group(group_id).remove_if_unused()
    _expire_deleted_topics(partition, draft, command)
    below = min(command.tombstones_below, partition.next_offset)
    oldest = next(iter(partition.tombstones), None)
    if oldest is None or oldest.log_offset >= below:
        below = 0
    return draft.record(image, below), Reply({"expired": expired})


def _expire_deleted_topics(partition: OffsetsPartition, draft: PartitionDraft, command: ExpireOffsets) -> None:
    """Make groups forget topics that were deleted long ago. `command.entries` lists them by their former ids."""
    listed = {(group_id, topic_id) for group_id, topic_id, _ in command.entries}
    for group_id in sorted({group_id for group_id, _ in listed}):
        group = partition.groups.get(group_id)
        for topic_id, name in group.expired_topics(command.before_ms).items() if group is not None else ():
            if (group_id, topic_id) in listed:
                draft.group(group_id).set_deleted_topic(name, None)
                draft.group(group_id).remove_if_unused()
