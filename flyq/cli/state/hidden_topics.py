"""Account for the topics that listings omit, because the caller may not describe them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from flyq.health import codes
from flyq.model.names import is_internal

if TYPE_CHECKING:
    from flyq.client.admin.admin import Admin
    from flyq.model.messages.cluster import DescribeClusterResponse, PartitionDescription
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


def hidden_problem(
    cluster: DescribeClusterResponse, unhealthy: Sequence[PartitionDescription]
) -> tuple[str, str] | None:
    """Return the code and text of the worst problem that the cluster counts more often than `unhealthy` shows."""
    surplus = {
        codes.LEADERLESS: cluster.leaderless - sum(state.leader is None for state in unhealthy),
        codes.UNDER_MIN_ISR: cluster.under_min_isr - sum(len(state.isr) < state.min_insync for state in unhealthy),
        codes.UNDER_REPLICATED: cluster.under_replicated - sum(state.under_replicated for state in unhealthy),
    }
    for code, count in surplus.items():
        if count > 0:
            return code, f"{count} partition(s) of topics that you may not describe are {code}"
    return None
