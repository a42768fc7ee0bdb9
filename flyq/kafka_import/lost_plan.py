"""Decides where groups start if an import finishes without Kafka, and lists what the copy lacks. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from flyq.kafka_import.offsets import GroupPlan, plan_group
from flyq.kafka_import.plan import PartitionCopy, TopicCopy
from flyq.kafka_import.report import Omission, Report
from flyq.kafka_import.source.cluster import Leader
from flyq.kafka_import.source.groups import SourceGroup, SourceOffset
from flyq.kafka_import.source.logs import SourceLog
from flyq.kafka_import.state import SeenGroup, SeenLog, SeenOffset
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.inputs.times import format_time_ms
from flyq.model.messages.backup import ExportedGroup

LIMITS = (
    "new records reuse the offsets that the copy lacks; lower any offset that is stored outside Kafka's groups to the "
    "copy's end, and restart all clients",
    "a group that is not listed with a topic starts where its auto.offset.reset says, which by default skips the copy",
    "retention resumes, and a group whose offset it deletes follows auto.offset.reset too; if groups start among old "
    "records, first raise retention.ms and retention.bytes with `flyq admin configs alter`",
    "partitions were copied at different times, so a transaction can be in some of them only",
)
"""What applies to every copy that is opened without Kafka."""
_NO_LEADER = Leader(-1, -1)


class GroupStart(NamedTuple):
    """Where a group continues in a partition. `kafka_offset` is the last one that a run saw, if any."""

    group: str
    share: bool
    tp: TopicPartition
    kafka_offset: int | None
    offset: int
    metadata: str
    is_stored: bool


def seen_log(copy: PartitionCopy) -> SeenLog | None:
    logs = copy.topic.state.seen.logs if copy.topic.state.seen else []
    return logs[copy.tp.partition] if copy.tp.partition < len(logs) else None


def seen_groups(topic: TopicCopy) -> Mapping[str, SeenGroup]:
    return topic.state.seen.groups if topic.state.seen else {}


def list_missing(topic: TopicCopy) -> Iterator[Omission]:
    """Yield what a closed copy is known to lack, and what cannot be known."""
    state, seen = topic.state, topic.state.seen
    for copy in topic.partitions:
        if (log := seen_log(copy)) is None:
            yield Omission("records", str(copy.tp), f"any from offset {copy.end} on; no run recorded Kafka's end")
            continue
        first = max(copy.end, log.start)
        if first < log.stable:
            yield Omission("records", str(copy.tp), f"offsets {first} to {log.stable - 1} were not copied")
        if (first := max(first, log.stable)) < log.end:
            reason = f"offsets {first} to {log.end - 1} were in or after an open transaction, whose outcome is unknown"
            yield Omission("transaction", str(copy.tp), reason)
    if seen is None:
        yield Omission("unknown", topic.name, "its groups, their offsets and open transactions were not recorded")
    else:
        reason = f"records, groups, offsets and settings from after {format_time_ms(seen.at_ms)}"
        yield Omission("unknown", topic.name, reason)
        if len(seen.logs) > len(topic.partitions):
            reason = f"Kafka had {len(seen.logs)} and the copy has {len(topic.partitions)}, so keys will move"
            yield Omission("partitions", topic.name, reason)
    if state.mixed_replicas or state.compacted_since or state.resumed_in_gaps:
        yield Omission("tombstones", topic.name, "Kafka may have removed some before they were copied")
    if "compact" in topic.new.configs.get("cleanup.policy", ""):
        yield Omission("keys", topic.name, "a key with a missing record has an older value, or none")


def plan_starts(
    topics: Sequence[TopicCopy], existing: Sequence[ExportedGroup], selected: Collection[str], from_start: Sequence[str]
) -> list[GroupStart]:
    """Give each group that reads one of the closed `topics` an offset in all of its partitions.

    A group without an offset, or with one outside the log, would start at the end with Kafka's default
    `auto.offset.reset`. Offsets that FlyQ has already are therefore checked too, even if their group is not `selected`.
    """
    by_name = _by_name(existing)
    stored: dict[int, dict[str, dict[int, int]]] = {topic.topic_id: {} for topic in topics}
    for name, group in by_name.items():
        for entry in group.offsets:
            if entry.topic_id in stored:
                offsets = stored[entry.topic_id].setdefault(name, {})
                if not entry.initial:
                    offsets[entry.partition] = entry.offset
    starts = []
    for topic in topics:
        seen = {name: group for name, group in seen_groups(topic).items() if name in selected}
        for name in {*seen, *stored[topic.topic_id], *from_start}:
            recorded = seen.get(name, SeenGroup({}, name in by_name and by_name[name].share))
            offsets = stored[topic.topic_id].get(name, {})
            starts += [_start(name, recorded, copy, offsets.get(copy.tp.partition)) for copy in topic.partitions]
    return sorted(starts, key=lambda start: (start.group, start.tp))


def _by_name(groups: Sequence[ExportedGroup]) -> dict[str, ExportedGroup]:
    """Leave out the ids that are not text, because those groups cannot have come from Kafka."""
    return {name: group for group in groups if (name := group.group.decode(errors="replace")).encode() == group.group}


def _start(name: str, group: SeenGroup, copy: PartitionCopy, stored: int | None) -> GroupStart:
    seen = group.offsets.get(copy.tp.partition, SeenOffset())
    wanted = seen.covered if stored is None else stored
    if stored is not None and seen.latest is not None and copy.topic.state.final_ends is None:
        wanted = min(stored, seen.latest)  # the group may have been rewound since a refused finish
    offset = copy.start if wanted is None else max(copy.start, min(wanted, copy.end))
    metadata = seen.metadata if offset == seen.covered else ""  # it can describe the records after its offset
    return GroupStart(name, group.share, copy.tp, seen.latest, offset, metadata, offset == stored)


def plan_writes(
    starts: Sequence[GroupStart],
    topics: Sequence[TopicCopy],
    existing: Sequence[ExportedGroup],
    retention_ms: int | None,
    report: Report,
) -> list[tuple[SourceGroup, GroupPlan]]:
    """Plan what FlyQ does not have yet, as if Kafka's logs were the copies. Report the groups that prevent it."""
    partitions = {
        copy.tp: replace(copy, kafka=SourceLog(_NO_LEADER, copy.start, copy.end, copy.end))
        for topic in topics
        for copy in topic.partitions
    }
    groups: dict[str, SourceGroup] = {}
    for start in starts:
        group = groups.setdefault(start.group, SourceGroup(start.group, start.share))
        if not start.is_stored:
            group.offsets[start.tp] = SourceOffset(start.offset, start.metadata)
    by_name, plans = _by_name(existing), []
    for group in groups.values():
        try:
            stored = by_name.get(group.name)
            plan = plan_group(group, partitions, stored, allow_unfinished_jobs=True, retention_ms=retention_ms)
            plans.append((group, plan))
        except FlyqError as error:
            report.fail(f"group {group.name}", error)
    return plans
