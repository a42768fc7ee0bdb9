"""Describes brokers, topics, partition leaders and topic configurations from the metadata image."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import cast

from flyq.broker.groups.offsets_topic import topic_named, topic_names
from flyq.broker.services.context import ClusterContext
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
from flyq.model.topic_config import describe_config, parse_topic_config

PAGE_PARTITIONS = 10_000
"""A page ends behind the topic that reaches this: at most twice as many, about 2 MiB of the 4 that a client takes."""
PAGE_TOPICS = 1_000
"""Topics of a page: bounds what one request costs on the event loop (about 10 ms)."""
PAGE_DESCRIPTIONS = 200
"""A description has some twenty values: fewer topics make a page than in metadata."""


class MetadataHandler:
    """Answers at once."""

    def __init__(self, context: ClusterContext) -> None:
        self._context = context

    def __call__(self, request: ServiceRequest) -> Reply:
        """Topics that do not exist get an error each; a missing one never fails the others."""
        message = cast(MetadataRequest, request.message)
        context = self._context
        image = context.image()
        found, next_page = select_topics(image, message.topics, message.after)
        topics = [self._info(topic) if isinstance(topic, TopicState) else _missing(*topic) for topic in found]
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

    def _info(self, topic: TopicState) -> TopicInfo:
        config = parse_topic_config({**self._context.topic_defaults, **self._context.image().effective_configs(topic)})
        return TopicInfo(
            name=topic.name,
            topic_id=topic.topic_id,
            partitions=partition_infos(topic, self._context.image()),
            partitioner=config.partitioner,
            max_message_bytes=config.max_message_bytes,
        )


def brokers(context: ClusterContext, image: MetadataImage, peer: Peer) -> list[BrokerInfo]:
    """All brokers. This one's address is what is advertised, or else the one that the client dialed."""
    host, port = context.advertised or (peer.host, peer.port)
    own = image.brokers.get(context.broker_id)
    found = [BrokerInfo(context.broker_id, host, port, (own.rack if own else None) or "")]
    for broker_id, broker in sorted(image.brokers.items()):
        if broker_id != context.broker_id:
            at = broker.endpoints.get("client")
            found.append(BrokerInfo(broker_id, at.host if at else "", at.port if at else 0, broker.rack or ""))
    return found


def partition_infos(topic: TopicState, image: MetadataImage) -> list[PartitionInfo]:
    """Leadership of a topic's partitions, in their order."""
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
    """The named topics in the order asked (or a name and why there is no such topic), or a page of all of them by name;
    and the name to ask on after, empty at the end. A page of named topics ends as one of all does."""
    found: list[TopicState | tuple[str, FlyqError]] = []
    partitions = 0
    for name in _from(topic_names(image) if names is None else names, after, ordered=names is None):
        if partitions >= PAGE_PARTITIONS or len(found) >= page_topics:
            last = found[-1]
            return found, last.name if isinstance(last, TopicState) else last[0]
        topic = topic_named(image, name)
        if topic is None:
            found.append((name, unknown_topic(image, name)))
        else:
            found.append(topic)
            partitions += len(topic.partitions)
    return found, ""


def known_topic(image: MetadataImage, name: str) -> TopicState:
    """The topic to look at, FlyQ's own included. Raises why there is none."""
    topic = topic_named(image, name)
    if topic is None:
        raise unknown_topic(image, name)
    return topic


def unknown_topic(image: MetadataImage, name: str) -> FlyqError:
    """Why there is no such topic: its name cannot be one, or nobody made it."""
    try:
        check_topic_name(name)
    except FlyqError as error:
        return error
    # who asks may not know of all topics, so none is hinted at
    hinted = len(image.topics) <= 100 and not image.security.enabled
    nearest = did_you_mean(name, image.topics) if hinted else ""
    return UnknownTopic(f"there is no topic {name!r}{nearest}")


def _from(names: Sequence[str], after: str, *, ordered: bool) -> Iterator[str]:
    """Names behind `after`."""
    if not after:
        start = 0
    elif ordered:
        start = bisect_right(names, after)
    else:
        start = names.index(after) + 1 if after in names else 0
    for at in range(start, len(names)):
        yield names[at]


def _missing(name: str, error: FlyqError) -> TopicInfo:
    return TopicInfo(name=name, **error_fields(error))


class DescribeTopicsHandler:
    """Answers at once, from the image."""

    def __init__(self, context: ClusterContext) -> None:
        self._context = context

    def __call__(self, request: ServiceRequest) -> Reply:
        """One description, or error, per topic asked; pages as metadata."""
        message = cast(DescribeTopicsRequest, request.message)
        found, next_page = select_topics(self._context.image(), message.topics, message.after, PAGE_DESCRIPTIONS)
        topics = [
            self._describe(topic)
            if isinstance(topic, TopicState)
            else TopicDescription(name=topic[0], **error_fields(topic[1]))
            for topic in found
        ]
        return Reply(DescribeTopicsResponse(topics, next_page))

    def _describe(self, topic: TopicState) -> TopicDescription:
        effective = describe_config(
            broker=self._context.topic_defaults, cluster=self._context.image().configs, topic=topic.configs
        )
        return TopicDescription(
            name=topic.name,
            topic_id=topic.topic_id,
            internal=is_internal(topic.name),
            configs={key: ConfigValue(value, origin) for key, (value, origin) in effective.items()},
            partitions=partition_infos(topic, self._context.image()),
        )
