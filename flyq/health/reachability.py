"""Tell a broker that is down from one that only this machine cannot reach."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flyq.model.messages.cluster import DescribeClusterResponse


def is_down(cluster: DescribeClusterResponse | None, broker_id: int | None) -> bool:
    """Whether the cluster has fenced the broker."""
    return cluster is not None and any(info.fenced for info in cluster.brokers if info.broker_id == broker_id)


def is_alive(cluster: DescribeClusterResponse | None, broker_id: int | None) -> bool:
    """Whether the cluster counts the broker as running. Without a controller it cannot tell, because none is fenced."""
    if cluster is None or cluster.controller is None:
        return False
    return any(not info.fenced for info in cluster.brokers if info.broker_id == broker_id)


def unreachable_text(cluster: DescribeClusterResponse | None, broker_id: int | None, error: str) -> str:
    """Describe a failed request to a broker, together with the cluster's view of that broker."""
    if is_down(cluster, broker_id):
        return f"down, according to the cluster: {error}"
    if is_alive(cluster, broker_id):
        return f"unreachable from here, but the cluster sees it alive: {error}"
    return f"down or unreachable from here: {error}"
