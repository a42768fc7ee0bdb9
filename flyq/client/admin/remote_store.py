"""Verifies the remote store of tiered topics, through their leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.model.errors import FlyqError, NotLeader
from flyq.model.messages import remote as rm
from flyq.model.messages.cluster import PartitionDescription
from flyq.protocol import apis

_PARTITIONS_AT_ONCE = 16
_REQUEST_SECONDS = 3600.0
"""A request lists all objects of a partition, or reads at least one over a link that may be slow."""
_LEADER_CHECK_SECONDS = 10.0
"""Meanwhile the metadata is read this often, so that a broker that hangs ends the wait."""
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
    turns, retry_seconds = asyncio.Semaphore(_PARTITIONS_AT_ONCE), _RETRY_SECONDS

    async def verify(state: PartitionDescription) -> RemoteCheck:
        nonlocal retry_seconds
        check = RemoteCheck(state.topic, state.partition)
        async with turns:
            try:
                response = await _request(cluster, state, -1, retry_seconds)
                check.objects, check.size, check.faults = response.objects, response.size, response.faults
                on_progress(0, 0 if contents else response.objects, 0)
                end = response.end_offset  # uploads may continue for ever
                while contents and 0 <= response.next_offset < end:
                    response = await _request(cluster, state, response.next_offset, retry_seconds)
                    check.faults = list({_key(it): it for it in (*check.faults, *response.faults)}.values())
                    on_progress(0, response.objects, response.size)
            except FlyqError as error:
                check.error, retry_seconds = error, 0  # in an outage, the others would each wait as long
        on_progress(1, 0, 0)
        return check

    return list(await asyncio.gather(*map(verify, states)))


def _key(fault: rm.RemoteFault) -> tuple[str, int]:
    return fault.kind, fault.from_offset


async def _request(
    cluster: Cluster, state: PartitionDescription, offset: int, retry_seconds: float
) -> rm.VerifyRemoteLogResponse:
    request, is_retry = rm.VerifyRemoteLogRequest(state.topic_id, state.partition, offset), False

    async def attempt() -> rm.VerifyRemoteLogResponse:
        nonlocal is_retry
        if is_retry or cluster.cache.leader(state.topic, state.partition) is None:
            await cluster.refresh([state.topic])
        is_retry, view = True, cluster.cache.leader(state.topic, state.partition)
        if view is None or view.leader is None:
            raise NotLeader(f"partition {state.topic}-{state.partition} has no leader")
        connection, api = await cluster.connection(view.leader), apis.VERIFY_REMOTE_LOG
        call = asyncio.ensure_future(cluster.request(connection, api, request, api.response, timeout=_REQUEST_SECONDS))
        try:
            while not (await asyncio.wait([call], timeout=_LEADER_CHECK_SECONDS))[0]:
                await cluster.refresh([state.topic])
                if (now := cluster.cache.leader(state.topic, state.partition)) is None or now.leader != view.leader:
                    raise NotLeader(f"the leader of partition {state.topic}-{state.partition} has changed")
            return call.result()[0]
        finally:
            call.cancel()

    response: rm.VerifyRemoteLogResponse = await cluster.retrying(attempt, timeout=retry_seconds)
    return response
