"""Asks a group's coordinator to remove members."""

from __future__ import annotations

from flyq.client.cluster.cluster import Cluster
from flyq.model.errors import error_from_code
from flyq.model.messages import offset as o
from flyq.protocol import apis


async def remove_members(cluster: Cluster, request: o.RemoveMembersRequest, grace_seconds: float = 0.0) -> int:
    """Return the number of members found. A response may exceed the timeout by `grace_seconds`. Raises `FlyqError`."""
    timeout = request.timeout_ms / 1000

    async def attempt() -> int:
        lookup: o.FindCoordinatorResponse = await cluster.request_any_broker(
            apis.FIND_COORDINATOR, o.FindCoordinatorRequest(request.group), o.FindCoordinatorResponse
        )
        if lookup.error:
            raise error_from_code(lookup.error, lookup.message, lookup.details)
        if lookup.coordinator not in cluster.cache.brokers:
            await cluster.refresh(())
        connection = await cluster.connection(lookup.coordinator)
        response, _ = await cluster.request(
            connection, apis.REMOVE_MEMBERS, request, o.RemoveMembersResponse, timeout=timeout + grace_seconds
        )
        if response.error:
            raise error_from_code(response.error, response.message, response.details)
        return response.removed

    removed: int = await cluster.retrying(attempt, timeout=timeout)
    return removed
