"""Admin operations on the remote store of tiered topics, which only their leaders can verify."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from datetime import timedelta

import msgspec

from flyq.client.admin.base import BaseAdmin
from flyq.client.arguments import checked_methods, to_ms
from flyq.client.cluster.cluster import Cluster
from flyq.model.errors import FlyqError, NotLeader
from flyq.model.messages import cluster as c
from flyq.model.messages import remote as rm
from flyq.model.messages.remote import GiveUpRemoteStoreRequest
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


@checked_methods
class RemoteStoreAdmin(BaseAdmin):
    async def verify_remote_store(
        self,
        states: Sequence[c.PartitionDescription],
        *,
        contents: bool = False,
        on_progress: Callable[[int, int, int], object] | None = None,
    ) -> list[RemoteCheck]:
        """Have the leaders compare the remote store with the metadata now. Their health checks report the result too.

        Args:
            states: Partitions of tiered topics, as returned by `describe_partitions`.
            contents: Also download every object, and verify its checksums.
            on_progress: Called with the partitions, objects and bytes that were finished since its last call. It runs
                on the client's event loop, so it must not block.

        Returns:
            The faults of each partition, and the error if its verification did not finish.
        """
        report = on_progress or (lambda *_: None)
        turns, retry_seconds = asyncio.Semaphore(_PARTITIONS_AT_ONCE), _RETRY_SECONDS

        async def verify(state: c.PartitionDescription) -> RemoteCheck:
            nonlocal retry_seconds
            check = RemoteCheck(state.topic, state.partition)
            async with turns:
                try:
                    response = await _request(self._cluster, state, -1, retry_seconds)
                    check.objects, check.size, check.faults = response.objects, response.size, response.faults
                    report(0, 0 if contents else response.objects, 0)
                    end = response.end_offset  # uploads may continue for ever
                    while contents and 0 <= response.next_offset < end:
                        response = await _request(self._cluster, state, response.next_offset, retry_seconds)
                        check.faults = list({_key(it): it for it in (*check.faults, *response.faults)}.values())
                        report(0, response.objects, response.size)
                except FlyqError as error:
                    check.error, retry_seconds = error, 0  # in an outage, the others would each wait as long
            report(1, 0, 0)
            return check

        return list(await asyncio.gather(*map(verify, states)))

    async def give_up_remote_store(self, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False) -> int:
        """Stop waiting to remove objects from a remote store that is lost, so that the cluster can use another.

        Args:
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The number of former partitions whose objects stay in that store.

        Raises:
            InvalidRequest: A topic is still tiered.
        """
        request = GiveUpRemoteStoreRequest(timeout := to_ms(timeout_ms), validate_only)
        return (await self._executor.write(apis.GIVE_UP_REMOTE_STORE, request, timeout)).partition_count


def _key(fault: rm.RemoteFault) -> tuple[str, int]:
    return fault.kind, fault.from_offset


async def _request(
    cluster: Cluster, state: c.PartitionDescription, offset: int, retry_seconds: float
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
