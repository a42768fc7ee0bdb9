"""Stores the start offsets and checkpoints of share groups (Q1, Q2)."""

from __future__ import annotations

from flyq.metadata.commands.group_commands import Checkpoint, CheckpointShares, ShareStart
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.decision import Decision
from flyq.metadata.controller.group_draft import GroupDraft, PartitionDraft
from flyq.metadata.controller.group_membership import groups_of
from flyq.metadata.controller.group_type import check_share_level, complete_state
from flyq.metadata.image.group_image import OffsetEntry
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import OK_CODE, FencedLeaderEpoch, GroupFull, InvalidRequest, OffsetConflict, UnknownMember
from flyq.model.ids import SHARE_MEMBER, START_MEMBER, PartitionId


def checkpoint_shares(image: MetadataImage, index: int, command: CheckpointShares) -> Decision:
    """Apply each item independently. The reply's `codes` are those of the checkpoints, and then of the starts."""
    check_share_level(image)
    groups, codes = groups_of(image), []
    drafts: dict[int, PartitionDraft] = {}
    items: list[Checkpoint | ShareStart] = [*command.checkpoints, *command.starts]
    for item in items:
        partition = groups.partition_of(item.group)
        if (draft := drafts.get(partition.number)) is None:
            draft = drafts[partition.number] = PartitionDraft(partition, index)
        if not _is_current_leader(image, item):
            codes.append(FencedLeaderEpoch.code)
        elif isinstance(item, Checkpoint):
            codes.append(_checkpoint(image, draft, draft.group(item.group), item, command.time_ms))
        else:
            codes.append(_start(draft, draft.group(item.group), item, command.time_ms))
    records = [record for _, draft in sorted(drafts.items()) for record in draft.record(image)]
    return tuple(records), Reply({"codes": codes})


def _is_current_leader(image: MetadataImage, item: Checkpoint | ShareStart) -> bool:
    state = image.partition(PartitionId(item.topic_id, item.partition))
    return state is not None and state.leader_epoch == item.leader_epoch


def _checkpoint(image: MetadataImage, draft: PartitionDraft, group: GroupDraft, item: Checkpoint, time_ms: int) -> int:
    key = (item.topic_id, item.partition)
    current = group.entry(key)
    if not group.share or current is None or _was_reset(current, item):
        return OffsetConflict.code
    if not _is_superseded(current, item):
        try:
            state = complete_state(image, item.state, current)
        except (InvalidRequest, OffsetConflict) as error:
            return error.code
        fields = (item.offset, item.leader_epoch, b"", time_ms, SHARE_MEMBER, item.seq, current.index)
        # Refusing a larger entry would also refuse the acknowledgements that make it smaller again (Q8).
        group.write(key, OffsetEntry(*fields, draft.next_offset, state), checked=True)
    return OK_CODE


def _was_reset(current: OffsetEntry, item: Checkpoint) -> bool:
    return current.index != item.origin


def _is_superseded(current: OffsetEntry, item: Checkpoint) -> bool:
    return current.seq >= item.seq


def _start(draft: PartitionDraft, group: GroupDraft, item: ShareStart, time_ms: int) -> int:
    key = (item.topic_id, item.partition)
    if not group.share or group.member(item.member) is None:
        return UnknownMember.code
    if group.entry(key) is not None:
        return OffsetConflict.code
    entry = OffsetEntry(item.offset, item.leader_epoch, b"", time_ms, START_MEMBER, 0, draft.index, draft.next_offset)
    try:
        group.write(key, entry)
    except GroupFull:
        return GroupFull.code
    return OK_CODE
