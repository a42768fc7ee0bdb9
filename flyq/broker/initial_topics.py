"""Create the topics that must exist before a broker reports that it is ready."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import InvalidPartitions, TopicExists, error_from_code
from flyq.model.limits import MAX_PARTITIONS_PER_CLUSTER, MAX_TOPICS_PER_REQUEST
from flyq.model.messages.core import CreateTopicsRequest, NewTopic, TopicsResponse
from flyq.model.request import Peer, Reply, ServiceRequest, ServiceResult

_TIMEOUT_MS = 600_000


def check_partition_total(topics: Sequence[NewTopic], existing: int = 0) -> None:
    """Raise `InvalidPartitions` unless all the topics fit in a cluster that has `existing` partitions."""
    total = existing
    for topic in topics:
        total += topic.partitions
        if total > MAX_PARTITIONS_PER_CLUSTER:
            raise InvalidPartitions(
                f"topic {topic.name} cannot be created at startup: the cluster would have {total} partitions, and "
                f"the limit is {MAX_PARTITIONS_PER_CLUSTER}; no topic was created"
            )


async def create_initial_topics(
    topics: Sequence[NewTopic], image: MetadataImage, execute: Callable[[ServiceRequest], ServiceResult]
) -> None:
    """Create the missing topics, with the permissions of an anonymous client. Raises the first topic's error."""
    by_name = {topic.name: topic for topic in reversed(topics)}  # the first of several entries applies
    missing = [topic for topic in topics if by_name[topic.name] is topic and image.topic(topic.name) is None]
    check_partition_total(missing, image.partition_count)
    for start in range(0, len(missing), MAX_TOPICS_PER_REQUEST):
        request = CreateTopicsRequest(missing[start : start + MAX_TOPICS_PER_REQUEST], _TIMEOUT_MS)
        result = execute(ServiceRequest(Peer(), request, metered=True))
        reply = result if result is None or isinstance(result, Reply) else await result
        assert reply is not None and isinstance(reply.message, TopicsResponse)
        for topic in reply.message.topics:
            if topic.error not in (0, TopicExists.code):
                raise error_from_code(topic.error, f"topic {topic.name} cannot be created at startup: {topic.message}")
