"""Handlers for the commands that pause and resume groups (O12), and the condition for a running group's reset (O13)."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from flyq.metadata.commands.group_commands import (
    EndPause,
    NameLateMembers,
    PauseGroup,
    ResetOffsets,
    ResumeGroup,
    StoreEnds,
    StoreStarts,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.decision import Decision
from flyq.metadata.controller.group_draft import PartitionDraft
from flyq.metadata.controller.group_membership import groups_of
from flyq.metadata.controller.operator_actions import check_operator_action
from flyq.metadata.image.group_image import NO_GROUP, GroupState, OffsetEntry
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.paused_partitions import holders, is_key_paused
from flyq.model.errors import (
    GroupFull,
    GroupHasMembers,
    UnknownGroup,
    UnknownPartition,
    UnknownTopic,
    WrongGroupType,
)
from flyq.model.ids import KAFKA_MEMBER, START_MEMBER, PartitionId
from flyq.model.limits import MAX_GROUP_PAUSES
from flyq.model.messages.pause import Pause, Scope
from flyq.model.names import group_text


def _open(image: MetadataImage, index: int, group_id: bytes) -> tuple[PartitionDraft, GroupState]:
    check_operator_action(image, "pausing a group")
    draft = PartitionDraft(groups_of(image).partition_of(group_id), index)
    group = draft.stored(group_id)
    if group is NO_GROUP:
        raise UnknownGroup(f"there is no group {group_text(group_id):.300}")
    return draft, group


def pause_group(image: MetadataImage, index: int, command: PauseGroup) -> Decision:
    """Add a pause. An operator's pause replaces an earlier one of the same partitions, as the reply says."""
    draft, group = _open(image, index, command.group)
    if not group.share and not group.has_only_consumers:
        raise WrongGroupType(
            f"group {group_text(command.group):.300} belongs to Kafka Streams, Kafka Connect or another program that "
            "assigns its own tasks, so it cannot be paused, or reset while it runs; stop or pause that program instead"
        )
    topics = _sorted(command.topics)
    _check_exists(image, topics)
    kept = [old for old in group.pauses if command.for_reset or old.for_reset or old.topics != topics]
    if len(kept) >= MAX_GROUP_PAUSES:
        raise GroupFull(f"a group can have at most {MAX_GROUP_PAUSES} pauses; resume some, and pause them together")
    pause = Pause(
        index,
        command.time_ms,
        command.user,
        command.reason,
        topics,
        until_ms=command.until_ms,
        for_reset=command.for_reset,
        fence_ms=command.fence_ms,
    )
    draft.group(command.group).set_pauses((*kept, pause), command.time_ms)
    return draft.record(image), Reply({"index": index, "replaces": len(kept) < len(group.pauses)})


def _sorted(scope: Scope) -> Scope:
    return {topic: tuple(sorted(set(scope[topic]))) for topic in sorted(scope)}


def _check_exists(image: MetadataImage, scope: Scope) -> None:
    for name, numbers in scope.items():
        if (topic := image.topic(name)) is None:
            raise UnknownTopic(f"there is no topic {name!a}")
        if numbers and numbers[-1] >= len(topic.partitions):
            raise UnknownPartition(f"{name} has no partition {numbers[-1]}; its last is {len(topic.partitions) - 1}")


def resume_group(image: MetadataImage, index: int, command: ResumeGroup) -> Decision:
    """Resume partitions in every operator's pause. The reply's `changed` is false if none of them was paused."""
    draft, group = _open(image, index, command.group)
    topics = _sorted(command.topics)
    # A deleted topic can still be named in a pause.
    _check_exists(image, {name: topics[name] for name in topics if image.topic(name) or not _names(group, name)})
    pauses = tuple(filter(None, (old if old.for_reset else _resumed(image, old, topics) for old in group.pauses)))
    if pauses != group.pauses:
        draft.group(command.group).set_pauses(pauses, command.time_ms)
    return draft.record(image), Reply({"changed": pauses != group.pauses})


def _names(group: GroupState, topic: str) -> bool:
    return any(topic in pause.topics for pause in group.pauses)


def _resumed(image: MetadataImage, pause: Pause, topics: Scope) -> Pause | None:
    """Return what remains of a pause once `topics`, or everything if that is empty, are resumed."""
    if not topics:
        return None
    resumed = dict(pause.resumed)
    for name, numbers in topics.items():
        if (pause.topics and name not in pause.topics) or resumed.get(name) == ():
            continue
        topic = image.topic(name)
        paused = set(pause.topics.get(name) or range(len(topic.partitions) if topic else 0))
        done = paused.intersection((*resumed.get(name, ()), *numbers))
        if not numbers or done == paused:
            resumed[name] = ()
        elif done:
            resumed[name] = tuple(done)
    if pause.topics and all(resumed.get(name) == () for name in pause.topics):
        return None
    return replace(pause, resumed=_sorted(resumed))


def end_pause(image: MetadataImage, index: int, command: EndPause) -> Decision:
    """Remove a pause, unless it has already ended."""
    draft, group = _open(image, index, command.group)
    if (pauses := without_pause(group.pauses, command.pause)) != group.pauses:
        draft.group(command.group).set_pauses(pauses, command.time_ms)
    return draft.record(image), Reply()


def without_pause(pauses: Iterable[Pause], index: int) -> tuple[Pause, ...]:
    """Return all pauses but the one with this index."""
    return tuple(pause for pause in pauses if pause.index != index)


def store_starts(image: MetadataImage, index: int, command: StoreStarts) -> Decision:
    """Store where the members began to read. They would otherwise apply `auto.offset.reset` again after a pause."""
    draft, stored = _open(image, index, command.group)
    group, pending = draft.group(command.group), image.transactions.pending_partitions(command.group)
    member = KAFKA_MEMBER if group.had_kafka_members else START_MEMBER
    for topic_id, partition, offset in command.starts if len(stored.members) and not stored.share else ():
        key = topic_id, partition
        if group.entry(key) is None and key not in pending and image.partition(PartitionId(*key)) is not None:
            group.write(key, OffsetEntry(offset, -1, b"", command.time_ms, member, 0, index, draft.next_offset))
    return draft.record(image), Reply()


def store_ends(image: MetadataImage, index: int, command: StoreEnds) -> Decision:
    """Store where partitions ended at a subscription during a pause. Of the replicas' ends, keep the lowest.

    The pause may have ended since the replica saw the subscription.
    """
    draft, stored = _open(image, index, command.group)
    group = draft.group(command.group)
    for topic_id, partition, offset in () if stored.share else command.ends:
        key = topic_id, partition
        if group.entry(key) is None and image.partition(PartitionId(*key)) is not None:
            group.lower_end(key, offset)
    return draft.record(image), Reply()


def name_late_members(image: MetadataImage, index: int, command: NameLateMembers) -> Decision:
    """Store which members a pause waits for, so that every broker can name them."""
    draft, group = _open(image, index, command.group)
    pauses = tuple(replace(p, late=command.members) if p.index == command.pause else p for p in group.pauses)
    if pauses != group.pauses:
        draft.group(command.group).store_pauses(pauses)
    return draft.record(image), Reply()


def check_released(image: MetadataImage, group: GroupState, command: ResetOffsets) -> None:
    """Raise `GroupHasMembers` unless the reset's pause covers its partitions, and no member has one of those."""
    pause = next((pause for pause in group.pauses if pause.index == command.pause), None)
    keys = [(reset.topic_id, reset.partition) for reset in command.offsets]
    if pause is None or not all(is_key_paused(image, (pause,), key) for key in keys):
        raise GroupHasMembers("the reset's pause has ended, or a topic was deleted, so no offset was changed; retry")
    if members := holders(image, group, pause):
        raise GroupHasMembers(
            "a member still has one of the partitions, so no offset was changed; retry", {"waiting_for": members}
        )
