"""Observe a slow or demoted broker of a `ProcessCluster`."""

from __future__ import annotations

from flyq.model.messages.cluster import BrokerDescription
from tests.support.clusters.cluster import Node, ProcessCluster


async def described(cluster: ProcessCluster, node: Node) -> BrokerDescription:
    brokers = (await (await cluster.client()).admin.describe_cluster()).brokers
    return next(broker for broker in brokers if broker.broker_id == node.node_id)


async def until_out_of_path(cluster: ProcessCluster, node: Node) -> None:
    """Wait until the broker is demoted, in no ISR and not the controller."""

    async def is_out() -> bool:
        broker = await described(cluster, node)
        if not broker.demoted or broker.in_sync:
            return False
        return (await (await cluster.client()).admin.describe_cluster()).controller not in (None, node.node_id)

    await cluster.until(is_out, f"no write waits for {node!r}", 120)
