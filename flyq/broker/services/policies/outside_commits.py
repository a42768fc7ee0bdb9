"""Decide which offset commits of Kafka clients are audited.

Kafka's admin clients reset a group with a commit from outside the group. A consumer that assigns its partitions itself
sends the same request every few seconds, and recording all of those would rotate everything else out of the log.
"""

from __future__ import annotations

from flyq.metadata.image.group_image import NO_OFFSETS
from flyq.metadata.image.image import MetadataImage
from flyq.model.messages.kafka_group import KafkaCommitRequest

MAX_ADVANCES = 10
"""A connection that has advanced a group this often is taken to be a consumer's."""
LAST_ADVANCE = "further commits of this connection are recorded only if they rewind"
_MAX_TRACKED = 50_000


class OutsideCommits:
    """Counts the commits of non-members, by connection and group."""

    def __init__(self) -> None:
        self._advances: dict[tuple[str, bytes], int] = {}

    def notes(self, remote: str, message: KafkaCommitRequest, image: MetadataImage) -> list[str] | None:
        """Return what a commit's audit event must add, or None if the commit gets no event."""
        group = image.groups.group(message.group) if image.groups is not None else None
        offsets, steps = group.offsets if group is not None else NO_OFFSETS, []
        for item in message.partitions:
            topic = image.topic(item.topic)
            entry = offsets.get((topic.topic_id, item.partition)) if topic is not None else None
            steps.append(1 if entry is None else item.offset - entry.offset)
        if not any(steps):
            return None
        if min(steps) < 0 and group is not None and not len(group.members):  # with members, the commit is refused
            return []
        key = remote, message.group
        count = self._advances[key] = self._advances.pop(key, 0) + 1
        if len(self._advances) > _MAX_TRACKED:
            del self._advances[next(iter(self._advances))]
        if count > MAX_ADVANCES:
            return None
        return [LAST_ADVANCE] if count == MAX_ADVANCES else []
