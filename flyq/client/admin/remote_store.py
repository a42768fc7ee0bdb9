"""Verifies the remote store of tiered topics, through their leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.model.errors import FlyqError, NotLeader, UnknownApi
from flyq.model.messages import remote as rm
from flyq.model.messages.cluster import PartitionDescription
from flyq.protocol import apis

_PARTITIONS_AT_ONCE = 16
_REQUEST_SECONDS = 1800.0
"""A request lists all objects of a partition, or reads at least one over a link that may be slow."""
_RETRY_SECONDS = 10.0


class RemoteCheck(msgspec.Struct):
    """What the remote store has of a partition.

    Attributes:
        objects: The number of objects that the store must have, with `size` bytes of records.
        faults: The objects that are missing, damaged or beyond the log's end.
        error: Why the verification did not finish, or None.
    """

    topic: str
    partition: int
    objects: int = 0
    size: int = 0
    faults: list[rm.RemoteFault] = []
    error: FlyqError | None = None


Progress = Callable[[int, int, int], object]


async def verify_remote_store(
    cluster: Cluster, states: Sequence[PartitionDescription], contents: bool, on_progress: Progress
) -> list[RemoteCheck]:
    turns = asyncio.Semaphore(_PARTITIONS_AT_ONCE)

    async def verify(state: PartitionDescription) -> RemoteCheck:
        check = RemoteCheck(state.topic, state.partition)
        async with turns:
            try:
                response = await _request(cluster, state, -1)
                check.objects, check.size, check.faults = response.objects, response.size, response.faults
                on_progress(0, 0 if contents else response.objects, 0)
                end = response.end_offset  # uploads may continue for ever
                while contents and 0 <= response.next_offset < end:
                    response = await _request(cluster, state, response.next_offset)
                    check.faults = list({_key(it): it for it in (*check.faults, *response.faults)}.values())
                    on_progress(0, response.objects, response.size)
            except FlyqError as error:
                check.error = error
        on_progress(1, 0, 0)
        return check

    return list(await asyncio.gather(*map(verify, states)))


def _key(fault: rm.RemoteFault) -> tuple[str, int]:
    return fault.kind, fault.from_offset


async def _request(cluster: Cluster, state: PartitionDescription, offset: int) -> rm.VerifyRemoteLogResponse:
    request, is_retry = rm.VerifyRemoteLogRequest(state.topic_id, state.partition, offset), False

    async def attempt() -> rm.VerifyRemoteLogResponse:
        nonlocal is_retry
        if is_retry or cluster.cache.leader(state.topic, state.partition) is None:
            await cluster.refresh([state.topic])
        is_retry, view = True, cluster.cache.leader(state.topic, state.partition)
        if view is None or view.leader is None:
            raise NotLeader(f"partition {state.topic}-{state.partition} has no leader")
        connection, api = await cluster.connection(view.leader), apis.VERIFY_REMOTE_LOG
        try:
            return (await cluster.request(connection, api, request, api.response, timeout=_REQUEST_SECONDS))[0]
        except UnknownApi:
            raise UnknownApi(f"broker {view.leader} cannot verify the remote store; upgrade it") from None

    response: rm.VerifyRemoteLogResponse = await cluster.retrying(attempt, timeout=_RETRY_SECONDS)
    return response
