"""Describes and triggers compaction of this broker's replicas."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice

from flyq.broker.groups.offsets_topic import name_of_id
from flyq.broker.services.admin.partitions import partitions_after
from flyq.broker.services.context import LogContext
from flyq.broker.services.metadata import known_topic
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError, InternalTopic, InvalidConfig, InvalidRequest, NotReady
from flyq.model.ids import PartitionId
from flyq.model.messages.cluster import Position
from flyq.model.messages.compaction import (
    CompactionAccepted,
    CompactionInfo,
    CompactionPass,
    DescribeCompactionRequest,
    DescribeCompactionResponse,
    HeldBack,
    RunCompactionRequest,
    RunCompactionResponse,
)
from flyq.model.request import Reply, ServiceRequest
from flyq.model.units import format_size
from flyq.replica.maintenance.compaction_history import LogHistory
from flyq.replica.maintenance.compactor import Compactor
from flyq.replica.partition import Partition
from flyq.storage.compaction.backlog import NOT_COMPACTED, CompactionBacklog, compaction_status
from flyq.storage.compaction.cleaner import PassReport

PAGE_PARTITIONS = 500
"""Partitions per page. Each adds about 500 bytes to the response and takes a few microseconds to inspect."""
RUNNING, QUEUED, FAILED = "running", "queued", "failed"
_MAX_ERROR_CHARACTERS = 1_000


async def describe_compaction(
    context: LogContext, request: ServiceRequest[DescribeCompactionRequest]
) -> Reply[DescribeCompactionResponse]:
    """Describe the compaction state of logs, which are inspected in a worker thread.

    Return the named partitions in request order, or else one page ordered by topic name and partition.

    Raises if a named topic is invalid or unknown.
    """
    message = request.message
    image = context.image()
    next_page: Position | None = None
    if message.partitions is not None:
        partition_ids = [PartitionId(ref.topic_id, ref.partition) for ref in message.partitions]
    else:
        entries = list(islice(_select(context, image, message), PAGE_PARTITIONS + 1))
        partition_ids = [partition_id for _, partition_id in entries[:PAGE_PARTITIONS]]
        if len(entries) > PAGE_PARTITIONS:
            next_page = [entries[-2][0], partition_ids[-1].partition]
    infos = await _describe(context, image, partition_ids)
    limit = context.compactor.settings.bytes_per_second
    return Reply(DescribeCompactionResponse(infos, next_page, limit))


async def _describe(
    context: LogContext, image: MetadataImage, partition_ids: Sequence[PartitionId]
) -> list[CompactionInfo]:
    lookups = [_partition_or_error(context, partition_id) for partition_id in partition_ids]
    compactor = context.compactor
    logs = [partition for partition in lookups if isinstance(partition, Partition)]
    backlog_by_log = dict(zip(map(id, logs), await compactor.backlogs(logs), strict=True))
    infos = []
    for partition_id, partition in zip(partition_ids, lookups, strict=True):
        backlog = backlog_by_log.get(id(partition)) if isinstance(partition, Partition) else partition
        info = CompactionInfo(
            topic_id=partition_id.topic_id,
            partition=partition_id.partition,
            topic=name_of_id(image, partition_id.topic_id) or "",
        )
        if isinstance(partition, Partition) and isinstance(backlog, CompactionBacklog):
            _fill_info(info, partition, backlog, compactor)
        elif isinstance(backlog, InternalTopic):
            info.state, info.reason = NOT_COMPACTED, backlog.message
        else:
            error = backlog if isinstance(backlog, FlyqError) else NotReady()
            for name, value in partition_error_fields(context, partition_id, error).items():
                setattr(info, name, value)
        infos.append(info)
    return infos


def _partition_or_error(context: LogContext, partition_id: PartitionId) -> Partition | FlyqError:
    try:
        partition = context.partitions.local(partition_id)
    except FlyqError as error:
        return error
    if isinstance(partition, Partition):
        return partition
    return InternalTopic(f"topic {partition.topic} is internal and is compacted automatically")


def _is_compacted(context: LogContext, partition_id: PartitionId) -> bool:
    partition = _partition_or_error(context, partition_id)
    return partition.config.compacts if isinstance(partition, Partition) else not isinstance(partition, InternalTopic)


def _select(
    context: LogContext, image: MetadataImage, message: DescribeCompactionRequest
) -> Iterator[tuple[str, PartitionId]]:
    """Yield the topic name and id of each selected partition with a replica here, in order."""
    for name in sorted(message.topics or ()):
        known_topic(image, name)  # raises on every page
    for topic, state in partitions_after(image, message.topics, *_position(message.after)):
        if context.broker_id in state.replicas and (not message.compacted_only or _is_compacted(context, state.id)):
            yield topic.name, state.id


def _position(after: Position | None) -> tuple[str, int]:
    if after is None:
        return "", -1
    name, number = after
    if not isinstance(name, str) or not isinstance(number, int):
        raise InvalidRequest("`after` must be the [topic name, partition number] of the previous response")
    return name, number


def _fill_info(info: CompactionInfo, partition: Partition, backlog: CompactionBacklog, compactor: Compactor) -> None:
    config, history = partition.config, compactor.history.of(partition.id)
    info.state, info.reason = _state(partition, backlog, compactor, history)
    info.policy, info.strategy = config.cleanup_policy, config.compaction_strategy
    info.size, info.clean_bytes, info.dirty_bytes = backlog.size, backlog.clean, backlog.dirty
    info.cleanable_bytes, info.pass_bytes, info.pass_segments = backlog.cleanable, backlog.pass_bytes, backlog.segments
    info.dirty_ratio, info.min_dirty_ratio = round(backlog.ratio, 4), config.min_cleanable_dirty_ratio
    info.compacted_to, info.tombstones_due = backlog.compacted_to, backlog.tombstones_due
    info.tombstone_horizon = partition.tombstone_horizon()
    # The segments that cannot be compacted now, grouped by reason.
    info.held = [HeldBack(*part) for part in backlog.blocked]
    running = compactor.running
    if running is not None and running.partition_id == partition.id:
        info.running = _pass_info(running.report, 0, compactor.seconds_since(running.started_at))
    if history.last is not None:
        info.last = _pass_info(history.last.report, history.last.ended_ms, history.last.seconds)
    info.attempts, info.passes, info.failures = history.attempts, history.passes, history.failures
    info.failure, info.failed_ms = history.failed[:_MAX_ERROR_CHARACTERS], history.failed_ms
    info.reclaimed_bytes, info.reclaimed_records = history.reclaimed_bytes, history.reclaimed_records


def _pass_info(report: PassReport, ended_ms: int, seconds: float) -> CompactionPass:
    return CompactionPass(
        ended_ms=ended_ms,
        took_ms=round(seconds * 1000),
        read_bytes=report.read_bytes,
        written_bytes=report.written_bytes,
        size_before=report.size_before,
        size_after=report.size_after,
        records_before=report.records_before,
        records_after=report.records_after,
        segments_before=report.segments_before,
        segments_after=report.segments_after,
        keys=report.keys,
    )


def _state(
    partition: Partition, backlog: CompactionBacklog, compactor: Compactor, history: LogHistory
) -> tuple[str, str]:
    """Return (state, reason). The state comes from the backlog only if no pass is running, queued or to be retried."""
    running, limit = compactor.running, compactor.settings.bytes_per_second
    limit_reason = f"bandwidth: compaction I/O is limited to {format_size(limit)} per second" if limit else ""
    throttle_reason = limit_reason if limit and compactor.bandwidth_is_used_up() else ""
    if running is not None and running.partition_id == partition.id:
        return RUNNING, throttle_reason or "a pass is in progress"
    if compactor.is_queued(partition.id):
        return QUEUED, "one pass runs at a time" + (f"; {throttle_reason}" if throttle_reason else "")
    retry = compactor.retry_seconds(partition.id)
    if retry > 0 and partition.config.compacts:
        return FAILED, f"{history.failed[:_MAX_ERROR_CHARACTERS]}; retrying in {retry:.0f} s"
    return compaction_status(backlog, partition.config)


async def run_compaction(
    context: LogContext, request: ServiceRequest[RunCompactionRequest]
) -> Reply[RunCompactionResponse]:
    """Inspect logs in a worker thread and queue compaction passes, without waiting for the passes to finish.

    Return one result per partition, in order.
    """
    message = request.message
    results = []
    lookups = [_partition_or_error(context, PartitionId(ref.topic_id, ref.partition)) for ref in message.partitions]
    compactor = context.compactor
    logs = [partition for partition in lookups if isinstance(partition, Partition)]
    backlogs_in_order = iter(await compactor.backlogs(logs))
    for ref, partition in zip(message.partitions, lookups, strict=True):
        result = CompactionAccepted(topic_id=ref.topic_id, partition=ref.partition)
        try:
            if not isinstance(partition, Partition):
                raise partition if isinstance(partition, FlyqError) else NotReady()
            _queue_pass(result, partition, next(backlogs_in_order), compactor, dry_run=message.validate_only)
        except FlyqError as error:
            for name, value in partition_error_fields(context, PartitionId(ref.topic_id, ref.partition), error).items():
                setattr(result, name, value)
        results.append(result)
    return Reply(RunCompactionResponse(results))


def _queue_pass(
    result: CompactionAccepted,
    partition: Partition,
    backlog: CompactionBacklog | FlyqError,
    compactor: Compactor,
    *,
    dry_run: bool,
) -> None:
    """Fill in `result` and queue a compaction pass if one may run. Raises if the log cannot be compacted."""
    if isinstance(backlog, FlyqError):
        raise backlog
    config = partition.config
    if not config.compacts:
        policy = config.cleanup_policy or "empty"
        raise InvalidConfig(f"topic {partition.topic} is not compacted: its cleanup.policy is {policy}")
    result.state, result.reason = _state(partition, backlog, compactor, compactor.history.of(partition.id))
    result.cleanable_bytes, result.pass_bytes, result.pass_segments = (
        backlog.cleanable,
        backlog.pass_bytes,
        backlog.segments,
    )
    if backlog.has_work:
        # The client can tell that the pass has finished when the log's count of attempts reaches this number.
        result.attempt = compactor.history.of(partition.id).attempts + 1 if dry_run else compactor.run(partition)
