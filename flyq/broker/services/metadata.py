"""Describes brokers, topics, partition leaders and topic configurations from the metadata image."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence

from flyq.broker.groups.offsets_topic import topic_named, topic_names
from flyq.broker.services.addresses import client_endpoint
from flyq.broker.services.context import ClusterContext
from flyq.broker.services.policies.authorizer import in_scope
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.metadata.image.leaderless import why_leaderless
from flyq.model.errors import FlyqError, UnknownTopic
from flyq.model.messages.core import (
    BrokerInfo,
    ConfigValue,
    DescribeTopicsRequest,
    DescribeTopicsResponse,
    MetadataRequest,
    MetadataResponse,
    PartitionInfo,
    TopicDescription,
    TopicInfo,
    error_fields,
)
from flyq.model.names import check_topic_name, is_internal
from flyq.model.nearest import did_you_mean
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.model.security import Operation, ResourceKind
from flyq.model.settings.topic_config import NO_TIMESTAMP_LIMIT, TopicConfig, describe_config, parse_topic_config
from flyq.records.rewriting.stored_form import limits_timestamps
from flyq.security.authz.authorizer import decide

PAGE_PARTITIONS = 10_000
"""A page ends after the topic that brings its total to this many partitions.

A page can thus exceed this number, by at most a factor of two. That is about 2 MiB, within a client's 4 MiB limit.
"""
PAGE_TOPICS = 1_000
"""Topics per page, which limits a request to about 10 ms on the event loop."""
PAGE_DESCRIPTIONS = 200
"""Topics per page of `describe_topics`. Lower than `PAGE_TOPICS`, because each topic lists about twenty settings."""


def describe_metadata(context: ClusterContext, request: ServiceRequest[MetadataRequest]) -> Reply[MetadataResponse]:
    """Describe brokers and partition leaders from this broker's current image.

    Return one page of topics. An unknown topic gets its own error and does not fail the others.
    """
    message = request.message
    image = context.image()
    page, next_page = select_topics(image, message.topics, message.after)
    topics = [
        _info(context, topic, request.peer) if isinstance(topic, TopicState) else _error_info(*topic) for topic in page
    ]
    return Reply(
        MetadataResponse(
            cluster_id=context.cluster_id,
            index=image.index,
            controller=context.consensus.leader(),
            brokers=brokers(context, image, request.peer),
            topics=topics,
            next_page=next_page,
        )
    )


def _info(context: ClusterContext, topic: TopicState, peer: Peer) -> TopicInfo:
    config = parse_topic_config({**context.topic_defaults, **context.image().effective_configs(topic)})
    return TopicInfo(
        name=topic.name,
        topic_id=topic.topic_id,
        partitions=partition_infos(topic, context.image()),
        partitioner=config.partitioner,
        max_message_bytes=config.max_message_bytes,
        needs_key=config.compacts,
        may_write=_may(context, peer, Operation.WRITE, topic),
        timestamp_range=_timestamp_range(config, context.wall_ms()) if limits_timestamps(config) else None,
    )


def _may(context: ClusterContext, peer: Peer, operation: Operation, topic: TopicState) -> bool:
    decision = decide(context.image().security, peer.principal, operation, ResourceKind.TOPIC, topic.name)
    return decision.allowed and in_scope(peer, operation)


def _timestamp_range(config: TopicConfig, now_ms: int) -> tuple[int, int]:
    newest = min(now_ms + config.message_timestamp_after_max_ms, NO_TIMESTAMP_LIMIT)
    return now_ms - config.message_timestamp_before_max_ms, newest


def brokers(context: ClusterContext, image: MetadataImage, peer: Peer) -> list[BrokerInfo]:
    """Return all brokers, with their addresses on the client's listener. A broker without one has port 0.

    On the default listener, this broker's address is the advertised one, or else the one that the client dialed.
    """
    if peer.listener:
        own = client_endpoint(image, context.broker_id, peer.listener)
        host, port = (own.host, own.port) if own else ("", 0)
    else:
        host, port = context.advertised or (peer.host, peer.port)
    local_broker = image.brokers.get(context.broker_id)
    infos = [BrokerInfo(context.broker_id, host, port, (local_broker.rack if local_broker else None) or "")]
    for broker_id, broker in sorted(image.brokers.items()):
        if broker_id != context.broker_id:
            endpoint = client_endpoint(image, broker_id, peer.listener)
            infos.append(
                BrokerInfo(
                    broker_id, endpoint.host if endpoint else "", endpoint.port if endpoint else 0, broker.rack or ""
                )
            )
    return infos


def partition_infos(topic: TopicState, image: MetadataImage) -> list[PartitionInfo]:
    """Return the leader and replicas of each of a topic's partitions, in partition order."""
    return [
        PartitionInfo(
            p.partition, p.leader, p.leader_epoch, list(p.replicas), list(p.isr),
            why_leaderless(image, p) if p.leader is None else "", list(p.adding), p.data_loss_possible,
        )
        for p in topic.partitions
    ]  # fmt: skip


def select_topics(
    image: MetadataImage, names: Sequence[str] | None, after: str, page_topics: int = PAGE_TOPICS
) -> tuple[list[TopicState | tuple[str, FlyqError]], str]:
    """Return one page of topics, and the `after` for the next page (empty on the last).

    Named topics come in request order, an unknown one as `(name, error)`. If `names` is None, all topics come in name
    order. The same page limits apply in both cases.
    """
    page: list[TopicState | tuple[str, FlyqError]] = []
    partitions = 0
    for name in _names_after(topic_names(image) if names is None else names, after, ordered=names is None):
        if partitions >= PAGE_PARTITIONS or len(page) >= page_topics:
            last = page[-1]
            return page, last.name if isinstance(last, TopicState) else last[0]
        topic = topic_named(image, name)
        if topic is None:
            page.append((name, unknown_topic(image, name)))
        else:
            page.append(topic)
            partitions += len(topic.partitions)
    return page, ""


def known_topic(image: MetadataImage, name: str) -> TopicState:
    """Return a topic, which may be internal, or raise the error from `unknown_topic`."""
    topic = topic_named(image, name)
    if topic is None:
        raise unknown_topic(image, name)
    return topic


def unknown_topic(image: MetadataImage, name: str) -> FlyqError:
    """Return the error for a missing topic: its name is invalid, or it does not exist."""
    try:
        check_topic_name(name)
    except FlyqError as error:
        return error
    # With access control enabled, a suggestion could reveal a topic that the client may not describe.
    may_suggest = len(image.topics) <= 100 and not image.security.enabled
    nearest = did_you_mean(name, image.topics) if may_suggest else ""
    return UnknownTopic(f"there is no topic {name!r}{nearest}")


def _names_after(names: Sequence[str], after: str, *, ordered: bool) -> Iterator[str]:
    """Yield the names that follow `after`."""
    if not after:
        start = 0
    elif ordered:
        start = bisect_right(names, after)
    else:
        # Remove duplicates, or `index` could find an earlier occurrence of `after` and repeat a page.
        names = list(dict.fromkeys(names))
        start = names.index(after) + 1 if after in names else 0
    for index in range(start, len(names)):
        yield names[index]


def _error_info(name: str, error: FlyqError) -> TopicInfo:
    return TopicInfo(name=name, **error_fields(error))


def describe_topics(
    context: ClusterContext, request: ServiceRequest[DescribeTopicsRequest]
) -> Reply[DescribeTopicsResponse]:
    """Describe topics and their configurations from this broker's current image.

    Return a description or an error for each topic, paged like a metadata response.
    """
    message = request.message
    page, next_page = select_topics(context.image(), message.topics, message.after, PAGE_DESCRIPTIONS)
    topics = [
        _describe(context, topic, request.peer)
        if isinstance(topic, TopicState)
        else TopicDescription(name=topic[0], **error_fields(topic[1]))
        for topic in page
    ]
    return Reply(DescribeTopicsResponse(topics, next_page))


def _describe(context: ClusterContext, topic: TopicState, peer: Peer) -> TopicDescription:
    effective = describe_config(broker=context.topic_defaults, cluster=context.image().configs, topic=topic.configs)
    return TopicDescription(
        name=topic.name,
        topic_id=topic.topic_id,
        internal=is_internal(topic.name),
        configs={key: ConfigValue(value, origin) for key, (value, origin) in effective.items()},
        partitions=partition_infos(topic, context.image()),
        may_read=_may(context, peer, Operation.READ, topic),
    )
