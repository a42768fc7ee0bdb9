"""Ends long-running work when another cluster has taken the brokers' addresses."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from flyq.model.errors import BrokerUnreachable, FlyqError

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster


@contextlib.asynccontextmanager
async def failing_if_replaced(cluster: Cluster) -> AsyncIterator[None]:
    """Cancel the block and raise `BrokerUnreachable` once the cluster is replaced. A consumer would keep waiting."""
    reasons: list[FlyqError] = []
    scope = asyncio.timeout(None)

    def cancel(error: FlyqError) -> None:
        if not reasons:
            reasons.append(error)
            scope.reschedule(0)

    try:
        async with scope:
            cluster.on_replaced.add(cancel)
            try:
                yield
            finally:
                cluster.on_replaced.discard(cancel)
    except (TimeoutError, FlyqError):  # an error during clean-up can replace the cancellation
        if not reasons:
            raise
        raise BrokerUnreachable(reasons[0].message, reasons[0].details) from None
