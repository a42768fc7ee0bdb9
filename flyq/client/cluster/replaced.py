"""Ends long-running work when another cluster has taken the brokers' addresses."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from typing import TYPE_CHECKING

from flyq.client.cluster.interruption import interruptible
from flyq.model.errors import FlyqError

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster


def failing_if_replaced(cluster: Cluster) -> AbstractAsyncContextManager[None]:
    """Cancel the block and raise `BrokerUnreachable` once the cluster is replaced. A consumer would keep waiting."""
    return interruptible(partial(_watching, cluster))


@contextmanager
def _watching(cluster: Cluster, on_replaced: Callable[[FlyqError], None]) -> Iterator[None]:
    cluster.on_replaced.add(on_replaced)
    try:
        yield
    finally:
        cluster.on_replaced.discard(on_replaced)
