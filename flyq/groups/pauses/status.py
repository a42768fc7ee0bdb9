"""How far a group's pauses are, which any broker can tell from the metadata, and what members are told of them."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import asdict

from flyq.groups.active import REBALANCE_HEARTBEAT_MS
from flyq.groups.share.lease import TAKEOVER_SECONDS
from flyq.metadata.image.group_image import NO_GROUP, GroupState, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.paused_partitions import holders, is_key_paused
from flyq.model.ids import TopicPartition
from flyq.model.messages.group import GroupHeartbeatResponse
from flyq.model.messages.pause import Pause, PauseInfo, PauseState
from flyq.model.reports.pauses import pause_text

QUEUE_NOTICE_MS = int(TAKEOVER_SECONDS * 1000) + 250
"""By this time, every leader has seen a pause or lost its delivery lease (Q4), and has stored its last locks."""


def pause_info(image: MetadataImage, group: GroupState, pause: Pause, wall_ms: int) -> PauseInfo:
    """Return a pause with its progress."""
    waiting_for = holders(image, group, pause)
    if waiting_for:
        waiting_for = [member for member in pause.late if member in group.members] or waiting_for
    entries = group.offsets.items() if group.share else ()
    running = sum(entry.share.running for key, entry in entries if entry.share and is_key_paused(image, (pause,), key))
    may_deliver = group.share and len(group.members) > 0 and abs(wall_ms - pause.since_ms) < QUEUE_NOTICE_MS
    state: PauseState = "pausing" if waiting_for or running or may_deliver else "paused"
    return PauseInfo(**asdict(pause), state=state, waiting_for=tuple(waiting_for), running_jobs=running)


def pause_infos(image: MetadataImage, group: GroupState, wall_ms: int) -> list[PauseInfo]:
    """Return all of a group's pauses with their progress."""
    return [pause_info(image, group, pause, wall_ms) for pause in group.pauses]


def without_offset(image: MetadataImage, group_id: bytes, keys: Iterable[PartitionKey]) -> list[TopicPartition]:
    """Return the partitions in which the group has no offset, and is not about to commit one in a transaction."""
    group = (image.groups.group(group_id) if image.groups is not None else None) or NO_GROUP
    pending = image.transactions.pending_partitions(group_id)
    return [
        TopicPartition(topic.name, key[1])
        for key in keys
        if key not in group.offsets and key not in pending and (topic := image.topic_by_id(key[0])) is not None
    ]


def announce_pauses(group: GroupState, response: GroupHeartbeatResponse) -> None:
    """Add the group's pauses to a heartbeat's response."""
    response.pauses = [pause_text(pause) for pause in group.pauses]
    if any(pause.for_reset for pause in group.pauses):  # the partitions are about to return
        response.heartbeat_ms = min(response.heartbeat_ms, REBALANCE_HEARTBEAT_MS)
