"""The requests that export or restore metadata and records, with retries across leader changes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar, cast

import msgspec

from flyq.client.bulk.disk_space import free_bytes
from flyq.client.bulk.transfers import TransferProgress, UploadWindow
from flyq.client.cluster.client_like import ClientLike
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, raise_first_error, request_leaders
from flyq.client.group.membership.removal import remove_members
from flyq.host.filesystem import Buffer
from flyq.model.disk_headroom import usable_bytes
from flyq.model.errors import (
    FlyqError,
    NotAuthorized,
    NotAvailable,
    NotReady,
    OutcomeUnknown,
    RequestTimedOut,
    UnknownTopic,
    error_from_code,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages import backup as b
from flyq.model.messages.broker import DescribeBrokerRequest, DescribeBrokerResponse
from flyq.model.messages.cluster import BrokerDescription, DescribeClusterRequest
from flyq.model.messages.core import MetadataRequest, PartitionResult
from flyq.model.messages.offset import RemoveMembersRequest
from flyq.protocol import apis
from flyq.protocol.apis import Api, Q, R
from flyq.records.header import parse_header

T = TypeVar("T")
PartitionRequest = TypeVar("PartitionRequest", bound=b.ExportRecordsRequest | b.RestoreRecordsRequest)
PartitionResponse = TypeVar("PartitionResponse", bound=PartitionResult)

_BROKER_SECONDS = 5.0
"""How long a backup waits for a broker that it does not need."""


class Remote:
    """The cluster that is read or restored. All methods may raise `FlyqError`."""

    def __init__(self, client: ClientLike | Cluster) -> None:
        self._cluster = client if isinstance(client, Cluster) else client._require_open_cluster()
        self.principal = ""
        """The authenticated principal of this client. Set by `metadata`."""
        self.risks = b.RestoreRisks()
        """Set by `metadata`."""
        self.has_remote_store = False
        """Set by `metadata`."""
        self.index = 0
        """The Raft index of the latest result of `metadata`."""
        self._lineage: b.Lineage | None = None
        self._progress = TransferProgress()
        self._window = UploadWindow(self._cluster.settings.request_timeout_ms / 1000)

    async def metadata(self, purpose: str = "backup and restore") -> b.ClusterMetadata:
        """Export the cluster metadata and bring the client's cache up to date with it.

        Afterwards, `UnknownTopic` for an exported topic means that the topic was deleted. `purpose` names the commands
        in the error for a caller who is not a superuser.
        """
        try:
            first, metadata = await self._on_any_broker(self._pages)
        except NotAuthorized as error:
            raise NotAuthorized(f"{purpose} require a superuser: {error.message}") from None
        self.principal, self.index, self._lineage = first.principal, first.index, first.lineage
        self.risks = first.risks or b.RestoreRisks()
        self.has_remote_store = first.remote_store

        async def catch_up() -> None:
            await self._cluster.refresh(())
            if self._cluster.cache.index < first.index:
                raise NotReady("a broker has not applied the latest metadata yet")
            await self._cluster.refresh(topic.name for topic in metadata.topics)

        await self._cluster.retrying(catch_up)
        return metadata

    async def lineages(self) -> list[b.Lineage]:
        """Return the lineage of each broker that responds and has one. Call it after `metadata`."""

        async def ask(broker_id: int) -> b.Lineage | None:
            response = await self._try_broker(
                broker_id, apis.EXPORT_METADATA, b.ExportMetadataRequest(lineage_only=True)
            )
            return response.lineage if response else None

        found = [self._lineage]
        if len(brokers := self._cluster.cache.brokers) > 1:
            found += await asyncio.gather(*map(ask, brokers))
        return list({lineage.directory_id: lineage for lineage in found if lineage}.values())

    async def usable_space(self) -> dict[int, int | None]:
        """Return the usable disk space of each broker that takes new replicas, or None where that is unknown."""
        brokers = await self._describe_brokers()
        return {broker.broker_id: usable_bytes(details) if details else None for broker, details in brokers}

    async def free_space(self) -> dict[int, int | None]:
        """Return the `free_bytes` of each unfenced broker that takes new replicas."""
        brokers = await self._describe_brokers()
        return {
            broker.broker_id: free_bytes(details) if details else None
            for broker, details in brokers
            if not broker.fenced
        }

    async def _describe_brokers(self) -> list[tuple[BrokerDescription, DescribeBrokerResponse | None]]:
        async def ask(broker: BrokerDescription) -> tuple[BrokerDescription, DescribeBrokerResponse | None]:
            if broker.fenced:
                return broker, None
            return broker, await self._try_broker(broker.broker_id, apis.DESCRIBE_BROKER, DescribeBrokerRequest())

        try:
            cluster, _ = await self.call(apis.DESCRIBE_CLUSTER, DescribeClusterRequest())
        except NotAuthorized:  # a deny ACL also applies to a superuser
            return []
        return await asyncio.gather(*(ask(broker) for broker in cluster.brokers if not broker.draining))

    async def remove_members(self, group: bytes, members: list[bytes]) -> None:
        await remove_members(self._cluster, RemoveMembersRequest(group, members))

    async def _try_broker(self, broker_id: int, api: Api[Q, R], request: Q) -> R | None:
        try:
            async with asyncio.timeout(max(_BROKER_SECONDS, self._cluster.short_wait(_BROKER_SECONDS))):
                return (await self._request(await self._cluster.connection(broker_id), api, request))[0]
        except (FlyqError, TimeoutError):
            return None

    async def _pages(self, connection: Connection) -> tuple[b.ExportMetadataResponse, b.ClusterMetadata]:
        """Read all pages at one Raft index, so that they include all or none of a transaction's offsets (T12)."""
        response, data = await self._request(connection, apis.EXPORT_METADATA, b.ExportMetadataRequest())
        first, metadata = response, msgspec.json.decode(data, type=b.ClusterMetadata)
        while response.next_page:
            request = b.ExportMetadataRequest(response.next_page, index=first.index)
            response, data = await self._request(connection, apis.EXPORT_METADATA, request)
            metadata.groups += msgspec.json.decode(data, type=b.ClusterMetadata).groups
        return first, metadata

    async def call(self, api: Api[Q, R], request: Q) -> tuple[R, memoryview]:
        """Send an idempotent request to any broker, with retries."""
        return await self._on_any_broker(lambda connection: self._request(connection, api, request))

    async def send(self, api: Api[Q, R], request: Q, payload: bytes) -> None:
        """Like `call`, with a payload."""

        async def attempt(connection: Connection) -> None:
            try:
                async with asyncio.timeout(self._cluster.settings.request_timeout_ms / 1000):
                    await self._progress.call(connection, api, request, [payload])
            except TimeoutError:
                raise RequestTimedOut(f"broker {connection.hello.broker_id} did not respond to {api.name}") from None

        await self._on_any_broker(attempt)

    async def topic_id(self, name: str) -> int | None:
        """Return the id of a topic, or None if it does not exist."""
        response, _ = await self.call(apis.METADATA, MetadataRequest([name]))
        [topic] = response.topics
        if topic.error in (UnknownTopic.code, NotAuthorized.code):
            return None
        if topic.error:
            raise error_from_code(topic.error, topic.message)
        return topic.topic_id

    async def _request(self, connection: Connection, api: Api[Q, R], request: Q) -> tuple[R, memoryview]:
        try:
            return await self._cluster.request(connection, api, request, api.response)
        except OutcomeUnknown as error:
            raise NotAvailable(error.message) from None

    async def _on_any_broker(self, work: Callable[[Connection], Awaitable[T]]) -> T:
        tried: set[int] = set()

        async def attempt() -> T:
            connection = await self._cluster.any_connection(frozenset(tried))
            tried.add(connection.hello.broker_id)
            return await work(connection)

        result: T = await self._cluster.retrying(attempt)
        return result

    async def call_leader(
        self,
        topic: str,
        api: Api[PartitionRequest, PartitionResponse],
        request: PartitionRequest,
        payload: Sequence[Buffer] = (),
    ) -> tuple[PartitionResponse, memoryview]:
        """Send an idempotent request to a partition's leader, with retries. Its timeout measures silence.

        The batches of `payload` may take several requests. The last response says where the log ends.
        """
        if not payload:
            return await self._call_leader(topic, api, request, ())
        batches = memoryview(payload[0] if len(payload) == 1 else b"".join(payload))
        while True:
            async with self._window.reserve(batches) as size:
                response, data = await self._call_leader(topic, api, request, [batches[:size]])
            batches = batches[size:]
            if not batches or cast(b.RestoreRecordsResponse, response).next_offset != parse_header(batches).base_offset:
                return response, data

    async def _call_leader(
        self,
        topic: str,
        api: Api[PartitionRequest, PartitionResponse],
        request: PartitionRequest,
        payload: Sequence[Buffer],
    ) -> tuple[PartitionResponse, memoryview]:
        tp, data = TopicPartition(topic, request.partition), memoryview(b"")

        async def send(connection: Connection, leaders: list[LeaderRef]) -> list[PartitionResponse]:
            nonlocal data
            if leaders[0].topic_id != request.topic_id:
                raise UnknownTopic(f"topic {topic!r} was deleted and recreated")
            request.leader_epoch = leaders[0].leader_epoch
            result, data = await self._progress.call(connection, api, request, payload)
            assert isinstance(result, api.response)
            return [result]

        outcome = await request_leaders(self._cluster, [tp], send, advanced_at=self._progress.advanced_at)
        raise_first_error(outcome)
        return cast(PartitionResponse, outcome[tp]), data
