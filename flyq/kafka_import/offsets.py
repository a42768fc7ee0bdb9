"""Decides which offsets a group gets in FlyQ, and whether the group prevents finishing. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from flyq.kafka_import.plan import PartitionCopy, TopicCopy
from flyq.kafka_import.report import Omission, Report
from flyq.kafka_import.source.groups import SourceGroup
from flyq.metadata.image.group_configs import RETENTION_MS
from flyq.model.errors import (
    GroupHasMembers,
    InvalidName,
    InvalidRecordState,
    InvalidTransactionState,
    OffsetConflict,
    WrongGroupType,
)
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_GROUP_ID, MAX_OFFSET_METADATA
from flyq.model.messages.backup import ExportedGroup
from flyq.model.messages.core import NO_EPOCH
from flyq.model.messages.offset import ResetPartition
from flyq.model.names import group_text

_EXCLUDE = "or pass --exclude-group"
IMPORT_LATER = "run with --finish and --group before the group starts in FlyQ"


class GroupPlan(NamedTuple):
    """`resets` and `configs` are the offsets and settings that FlyQ does not have yet."""

    resets: list[ResetPartition]
    omissions: list[Omission]
    configs: dict[str, str]


def plan_group(
    group: SourceGroup,
    partitions: Mapping[TopicPartition, PartitionCopy],
    existing: ExportedGroup | None,
    *,
    allow_unfinished_jobs: bool,
    retention_ms: int | None = None,
) -> GroupPlan:
    """Plan a group's offsets in `partitions`. Raises `FlyqError` if the import cannot finish.

    In an open topic, only missing offsets are set, because the group may have continued in FlyQ. `retention_ms` is for
    consumer groups without a value of their own. A share group's offsets never expire unless it has one.
    """
    if group.error is not None:
        raise type(group.error)(f"{group.error.message}; correct that, {_EXCLUDE}")
    if group.active:
        raise GroupHasMembers(f"it still has members in Kafka; stop them, {_EXCLUDE}")
    if not 0 < len(group.name.encode()) <= MAX_GROUP_ID:
        raise InvalidName(f"a group id in FlyQ has 1 to {MAX_GROUP_ID} bytes; pass --exclude-group")
    plan = GroupPlan([], [], {})
    if retention_ms and not group.share and not (existing and (existing.share or RETENTION_MS in existing.configs)):
        plan.configs[RETENTION_MS] = str(retention_ms)
    entries = existing.offsets if existing and existing.share == group.share else []
    stored = {(e.topic_id, e.partition): (e.offset, e.metadata) for e in entries if not e.initial}
    for tp, entry in group.offsets.items():
        if (copy := partitions.get(tp)) is None or copy.kafka is None:
            continue
        if copy.topic.is_open and (copy.topic.topic_id, tp.partition) in stored:
            continue
        if entry.pending:
            raise InvalidTransactionState(f"an open transaction in Kafka is committing its offset for {tp}")
        offset, metadata, name = entry.offset, entry.metadata.encode(), f"{group.name}: {tp}"
        if group.share and (entry.lag == 0 or max(offset, copy.kafka.start) >= copy.kafka.end):
            offset = copy.kafka.end  # the start offset that Kafka reports can trail the finished records
        elif group.share:
            # Kafka reveals the first unfinished record, but not which later ones are finished.
            repeat = f"all jobs from offset {offset} to {copy.kafka.end - 1} run again, including finished ones"
            if not allow_unfinished_jobs:
                raise InvalidRecordState(
                    f"the share group has unfinished jobs in {tp}; drain it, or pass --allow-unfinished-jobs: {repeat}"
                )
            plan.omissions.append(Omission("offset", name, repeat))
        if len(metadata) > MAX_OFFSET_METADATA:
            metadata, reason = b"", f"copied without its metadata, which exceeds {MAX_OFFSET_METADATA} bytes"
            plan.omissions.append(Omission("offset", name, reason))
        if stored.get((copy.topic.topic_id, tp.partition)) != (offset, metadata):
            # Kafka's leader epochs mean nothing in FlyQ's logs.
            plan.resets.append(ResetPartition(copy.topic.topic_id, tp.partition, offset, NO_EPOCH, metadata))
    if plan.resets and existing is not None:
        if existing.members:
            raise GroupHasMembers("it already has members in FlyQ; stop them until the import has finished")
        if existing.share != group.share and (existing.share or existing.offsets):
            raise WrongGroupType(f"FlyQ has another type of group with this name; delete that group, {_EXCLUDE}")
    return plan


def outdated_offsets(
    groups: Sequence[SourceGroup], existing: Sequence[ExportedGroup], topics: Sequence[TopicCopy]
) -> Iterator[tuple[str, OffsetConflict]]:
    """Yield the groups that have offsets from a refused finish in the closed `topics`, and no longer in `groups`."""
    written = {(name.encode(), topic.name) for topic in topics for name in topic.state.groups}
    current = {(group.name.encode(), tp) for group in groups for tp in group.offsets}
    for (name, tp), offset in _stored_offsets(existing, topics):
        if (name, tp.topic) in written and (name, tp) not in current:
            message = (
                f"--finish has written offset {offset} for {tp}, but now the group is left out or Kafka has no such "
                "offset; run kafka-consumer-groups.sh --delete-offsets against FlyQ, or delete the group if unused"
            )
            yield name.decode(), OffsetConflict(message)


def compare_offsets(
    groups: Sequence[SourceGroup],
    existing: Sequence[ExportedGroup],
    topics: Sequence[TopicCopy],
    report: Report,
    *,
    finish: bool,
    named: bool,
) -> list[TopicCopy]:
    """Report the differences that this run does not correct: in open topics, and offsets that only FlyQ has.

    Return the open topics whose missing offsets it imports. That needs `named` groups, because the user may have
    deleted a group in FlyQ, and the final ends, because offsets beyond them mean other records in FlyQ.
    """
    opened = {topic.name: topic for topic in topics if topic.is_open}
    lacking: dict[str, TopicCopy] = {}
    stored = dict(_stored_offsets(existing, topics))
    for group in groups:
        for tp, entry in group.offsets.items():
            offset = stored.pop((group.name.encode(), tp), None)
            if (topic := opened.get(tp.topic)) is None:
                continue
            importable = tp.partition < len(topic.state.final_ends or ())
            if offset is None and finish and named and importable:
                lacking[topic.name] = topic
            elif offset is None:
                advice = IMPORT_LATER if importable else "set the offset with `flyq admin groups`"
                reason, where = f"the topic is open already; {advice}", "" if entry.pending else f" at {entry.offset}"
                report.omissions.append(Omission("offset", f"{group.name}: {tp}{where}", reason))
                if finish:
                    error = OffsetConflict(f"FlyQ has no offset for {tp}, and {reason}, or pass --exclude-group")
                    report.fail(f"group {group.name}", error)
            elif group.active or entry.offset > offset:
                report.warn(f"group {group.name} has members in Kafka or is ahead there, although its topics moved")
    for name, tp in stored:
        if tp.topic not in opened:  # from a refused --finish, or set by the user
            report.warn(f"group {group_text(name)} keeps offsets for {tp.topic} in FlyQ that this run does not import")
    return list(lacking.values())


def _stored_offsets(
    groups: Sequence[ExportedGroup], topics: Sequence[TopicCopy]
) -> Iterator[tuple[tuple[bytes, TopicPartition], int]]:
    names = {topic.topic_id: topic.name for topic in topics}
    for group in groups:
        for entry in group.offsets:
            if entry.topic_id in names and not entry.initial:
                yield (group.group, TopicPartition(names[entry.topic_id], entry.partition)), entry.offset
