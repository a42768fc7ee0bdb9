"""describe_topics (5): configuration with origins, and partitions."""

from __future__ import annotations

from typing import cast

from flyq.broker.native.handlers.metadata import partition_infos, select_topics
from flyq.broker.services.interfaces import Services
from flyq.metadata.image.image import TopicState
from flyq.model.messages.core import ConfigValue, DescribeTopicsRequest, DescribeTopicsResponse, TopicDescription
from flyq.model.names import is_internal
from flyq.model.topic_config import describe_config
from flyq.protocol.codec import error_fields
from flyq.protocol.request import Reply, Request

PAGE_TOPICS = 200
"""A description has some twenty values: fewer topics make a page than in metadata."""


class DescribeTopicsHandler:
    """Answers at once, from the image."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def __call__(self, request: Request) -> Reply:
        """One description, or error, per topic asked; pages as metadata."""
        message = cast(DescribeTopicsRequest, request.message)
        found, next_page = select_topics(self._services.image(), message.topics, message.after, PAGE_TOPICS)
        topics = [
            self._describe(topic)
            if isinstance(topic, TopicState)
            else TopicDescription(name=topic[0], **error_fields(topic[1]))
            for topic in found
        ]
        return Reply(DescribeTopicsResponse(topics, next_page))

    def _describe(self, topic: TopicState) -> TopicDescription:
        effective = describe_config(
            broker=self._services.topic_defaults, cluster=self._services.image().configs, topic=topic.configs
        )
        return TopicDescription(
            name=topic.name,
            topic_id=topic.topic_id,
            internal=is_internal(topic.name),
            configs={key: ConfigValue(value, origin) for key, (value, origin) in effective.items()},
            partitions=partition_infos(topic, self._services.image()),
        )
