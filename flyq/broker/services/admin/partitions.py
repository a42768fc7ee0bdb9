"""Describes partitions, elects preferred leaders, performs unclean recovery and acknowledges possible data loss."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

from flyq.broker.services.admin.cluster_controller import ClusterController
from flyq.broker.services.context import LogContext
from flyq.broker.services.metadata import known_topic
from flyq.broker.services.partition_health import FollowerProgress, Lags, partition_problems, reassignment_problems
from flyq.host.concurrency.pacing import Paced
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState
from flyq.model.errors import FlyqError, InvalidRequest
from flyq.model.messages.cluster import (
    AcknowledgeLossRequest,
    AcknowledgeLossResponse,
    DescribePartitionsRequest,
    DescribePartitionsResponse,
    ElectLeadersRequest,
    ElectLeadersResponse,
    FollowerInfo,
    PartitionDescription,
    Position,
    Problem,
    RecoverPartitionRequest,
    RecoverPartitionResponse,
)
from flyq.model.request import Reply, ServiceRequest

PAGE_PARTITIONS = 1_000
"""Partitions returned per page, at about 400 bytes each."""
PAGE_MAX_EXAMINED = 5_000
"""Partitions examined per page, which limits the work of one request."""
_MAX_REASON_CHARACTERS = 1_000


async def describe_partitions(
    context: LogContext, request: ServiceRequest[DescribePartitionsRequest]
) -> Reply[DescribePartitionsResponse]:
    """Describe partitions from the metadata, with follower progress for those that this broker leads.

    Return one page, ordered by topic name and partition. Raises if a named topic is invalid or unknown.
    """
    message = request.message
    image = context.image()
    descriptions: list[PartitionDescription] = []
    next_page: Position | None = None
    selected = select_partitions(image, message.topics, message.after)
    async for examined, (topic, state) in Paced(enumerate(selected, start=1)):
        if not message.led_only or state.leader == context.broker_id:
            description = _describe(context, image, topic, state, message.unhealthy_only)
            if description is not None:
                descriptions.append(description)
        if len(descriptions) >= PAGE_PARTITIONS or examined >= PAGE_MAX_EXAMINED:
            next_page = [topic.name, state.partition]
            break
    return Reply(DescribePartitionsResponse(image.index, descriptions, next_page))


def _describe(
    context: LogContext, image: MetadataImage, topic: TopicState, state: PartitionState, unhealthy_only: bool
) -> PartitionDescription | None:
    """Describe a partition, or return None if it is healthy and `unhealthy_only` is set."""
    watermark = end = -1
    offline = ""
    lags: Lags = {}
    if state.leader == context.broker_id:
        lags = context.follower_lag(state.id)
        try:
            partition = context.partitions.get(state.id)
            watermark, end = partition.high_watermark, partition.log_end_offset
        except FlyqError:
            # The lookup also fails while the leader is still starting. Only an offline log is reported as a problem.
            reason = context.partitions.offline.get(state.id)
            offline = reason.message if reason is not None else ""
    min_insync = image.min_insync(state)
    problems = partition_problems(image, state, min_insync, lags, offline=offline)
    if state.reassignment is not None:
        problems += reassignment_problems(image, state, context.new_replica_problems(state.id))
    if unhealthy_only and not problems:
        return None
    return PartitionDescription(
        topic=topic.name,
        topic_id=state.topic_id,
        partition=state.partition,
        leader=state.leader,
        leader_epoch=state.leader_epoch,
        partition_epoch=state.partition_epoch,
        replicas=list(state.replicas),
        isr=list(state.isr),
        elr=list(state.elr),
        min_insync=min_insync,
        recovery_epoch=state.recovery_epoch,
        data_loss_possible=state.data_loss_possible,
        high_watermark=watermark,
        log_end_offset=end,
        followers=[_follower(image, state, b, lags) for b in state.replicas if b != state.leader],
        problems=[Problem(kind, reason[:_MAX_REASON_CHARACTERS]) for kind, reason in problems],
        adding=list(state.adding),
        removing=list(state.removing),
    )


def _follower(image: MetadataImage, state: PartitionState, broker: int, lags: Lags) -> FollowerInfo:
    info = FollowerInfo(broker, broker in state.isr, broker in image.fenced or broker not in image.brokers)
    if broker in lags:
        progress = FollowerProgress(*lags[broker])
        info.matched, info.lag_records = progress.matched, progress.lag_records
        info.caught_up_ms = max(0, round(progress.caught_up_seconds * 1000))
    return info


def select_partitions(
    image: MetadataImage, topics: list[str] | None, after: Position | None
) -> Iterator[tuple[TopicState, PartitionState]]:
    """Yield the partitions that follow `after`, a [topic name, partition number] whose topic need not still exist."""
    return partitions_after(image, topics, *_position(after))


def partitions_after(
    image: MetadataImage, topics: list[str] | None, name: str, number: int
) -> Iterator[tuple[TopicState, PartitionState]]:
    """Like `select_partitions`. It is lazy, so that a page costs the same however many partitions there are."""
    names = image.topics if topics is None else sorted(set(topics))
    for index in range(max(0, bisect_right(names, name) - 1), len(names)):
        topic = known_topic(image, names[index])
        for state in topic.partitions[max(number + 1, 0) if topic.name == name else 0 :]:
            if topic.name >= name:
                yield topic, state


def _position(after: Position | None) -> tuple[str, int]:
    if after is None:
        return "", -1
    name, number = after
    if not isinstance(name, str) or not isinstance(number, int) or number < 0:
        raise InvalidRequest("`after` must be the [topic name, partition number] of the previous response")
    return name, number


async def elect_leaders(
    controller: ClusterController, request: ServiceRequest[ElectLeadersRequest]
) -> Reply[ElectLeadersResponse]:
    """Elect preferred leaders (M8).

    Return one result per partition, in order. An error affects only its own partition.
    """
    message = request.message
    results = await controller.elect(message.partitions, message.timeout_ms, dry_run=message.validate_only)
    return Reply(ElectLeadersResponse(results))


async def recover_partition(
    controller: ClusterController, request: ServiceRequest[RecoverPartitionRequest]
) -> Reply[RecoverPartitionResponse]:
    """Perform an unclean recovery (M5). Raises the errors of `ClusterController.recover`."""
    message = request.message
    epoch = await controller.recover(message, request.peer.principal)
    return Reply(RecoverPartitionResponse(message.broker_id, epoch))


async def acknowledge_loss(
    controller: ClusterController, request: ServiceRequest[AcknowledgeLossRequest]
) -> Reply[AcknowledgeLossResponse]:
    """Clear a partition's `data_loss_possible`. Raises the errors of `ClusterController.acknowledge_loss`."""
    message = request.message
    return Reply(AcknowledgeLossResponse(await controller.acknowledge_loss(message)))
