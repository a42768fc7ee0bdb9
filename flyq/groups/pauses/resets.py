"""The decisions in the reset of a running group (O13), without I/O."""

from __future__ import annotations

from flyq.metadata.commands.group_commands import EndPause, OffsetReset, ResetOffsets
from flyq.metadata.controller.group_membership import groups_of
from flyq.metadata.image.group_image import NO_GROUP, MemberState
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import GroupHasMembers, InvalidRequest, UnknownTopicId
from flyq.model.messages.offset import NO_OFFSET, ResetOffsetsRequest
from flyq.model.messages.pause import PauseInfo, Scope
from flyq.model.names import group_text, member_text
from flyq.model.reports.limits import abbreviate


def paused_scope(image: MetadataImage, request: ResetOffsetsRequest) -> Scope:
    """Return the partitions to pause. Raises `UnknownTopicId`, or `InvalidRequest` for a restore."""
    if request.share or any(p.share is not None for p in request.partitions):
        raise InvalidRequest("a queue's jobs cannot be restored while it has workers")
    numbers: dict[str, list[int]] = {}
    for reset in request.partitions:
        if (topic := image.topic_by_id(reset.topic_id)) is None:
            raise UnknownTopicId(f"there is no topic with id {reset.topic_id}")
        numbers.setdefault(topic.name, []).append(reset.partition)
    return {name: tuple(partitions) for name, partitions in numbers.items()}


def is_ready(image: MetadataImage, group_id: bytes, pause: PauseInfo, wall_ms: int) -> bool:
    """Return whether the reset can be proposed.

    A queue's workers are not removed. The reset ends their locks, so fencing only skips the wait for their jobs.
    """
    if pause.waiting_for or image.transactions.pending_partitions(group_id):
        return False
    return pause.state == "paused" or 0 < pause.fence_ms <= wall_ms - pause.since_ms


def plan_reset(
    image: MetadataImage, request: ResetOffsetsRequest, pause: int, wall_ms: int
) -> tuple[ResetOffsets | EndPause, list[int]]:
    """Return the command that resets and resumes, and each partition's committed offset before it."""
    partition = groups_of(image).partition_of(request.group)
    offsets = partition.groups.get(request.group, NO_GROUP).offsets
    resets, before = [], []
    for p in request.partitions:
        current = offsets.get((p.topic_id, p.partition))
        before.append(NO_OFFSET if current is None else current.offset)
        if not (p.forward and p.offset is not None and before[-1] >= p.offset):
            current_index = 0 if current is None else current.index
            expected = current_index if p.expected is None else p.expected
            resets.append(OffsetReset(p.topic_id, p.partition, p.offset, p.leader_epoch, p.metadata, expected))
    if not resets:
        return EndPause(request.group, pause, wall_ms), before
    return ResetOffsets(partition.leader_epoch, request.group, resets, wall_ms, pause=pause), before


def timeout_error(image: MetadataImage, group_id: bytes, pause: PauseInfo) -> GroupHasMembers:
    """Return the error for a reset whose partitions were not released in time."""
    members = (groups_of(image).group(group_id) or NO_GROUP).members
    if pause.waiting_for:
        names = abbreviate([_describe(members[member]) for member in pause.waiting_for])
        step = "retry once its session has expired" if pause.fence_ms else "wait longer, or fence it"
        cause = f"{names} did not release its partitions in time, as when a handler hangs; {step}"
    elif pause.state == "pausing":
        cause = f"{pause.running_jobs} job(s) did not finish in time; wait longer, or fence them"
    else:
        cause = "an open transaction holds its offsets; wait for it to end, or abort it"
    details = {"waiting_for": list(pause.waiting_for), "running_jobs": pause.running_jobs}
    return GroupHasMembers(f"no offset of group {group_text(group_id):.300} was changed: {cause}", details)


def _describe(member: MemberState) -> str:
    return f"member {member_text(member.member_id)} (client {member.client_id!r} at {member.host})"
