"""Tells when the brokers' quotas allow a client to write again."""

from __future__ import annotations

import asyncio

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.throttling import throttled_until
from flyq.protocol.apis import PRODUCE


def connections_of(cluster: Cluster) -> list[Connection]:
    return list(filter(None, map(cluster.ready_connection, cluster.cache.brokers)))


def writable_at(cluster: Cluster) -> float:
    """Return when the quota allows the next write. An acknowledgement does not wait for its throttle time."""
    now = asyncio.get_running_loop().time()
    return max([now, *(throttled_until(each, PRODUCE) for each in connections_of(cluster))])
