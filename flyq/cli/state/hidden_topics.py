"""Account for the topics that listings omit, because the caller may not describe them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from flyq.model.names import is_internal

if TYPE_CHECKING:
    from flyq.client.admin.admin import Admin
    from flyq.model.messages.cluster import DescribeClusterResponse
    from flyq.model.messages.core import TopicDescription, TopicInfo


async def count_hidden_topics(
    admin: Admin, cluster: DescribeClusterResponse, listed: Iterable[TopicInfo | TopicDescription]
) -> int:
    """Count the hidden topics, given a listing that was made after `cluster` was described. Raises `FlyqError`."""
    visible = sum(not is_internal(topic.name) for topic in listed)  # as the cluster counts them
    if visible >= cluster.topics:
        return 0
    # A topic may have been deleted between the two requests.
    return max(0, min(cluster.topics, (await admin.describe_cluster()).topics) - visible)
