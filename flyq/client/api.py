"""`flyq.connect`: where every use of the client starts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from random import Random
from ssl import SSLContext
from types import TracebackType
from typing import Any

from flyq.client.admin.admin import Admin
from flyq.client.cluster.bootstrap import Address, parse_bootstrap
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection, Connector
from flyq.client.cluster.login import Login, open_connection
from flyq.client.cluster.login_backoff import LoginBackoff
from flyq.client.consumer.consumer import Consumer
from flyq.client.consumer.lookup import look_up, wanted
from flyq.client.events import Notifier, OnState
from flyq.client.group.consumer import GroupConsumer
from flyq.client.group.heartbeats import Heartbeats
from flyq.client.producer.producer import Producer
from flyq.client.records import ConsumerRecord
from flyq.client.settings import (
    DEFAULT_REQUEST_BYTES,
    ClientSettings,
    ConsumerSettings,
    GroupSettings,
    ProducerSettings,
    id_bytes,
)
from flyq.host.allocator import reuse_freed_memory
from flyq.host.clock import SystemClock
from flyq.model.errors import ClientClosed, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PAYLOAD, MIB
from flyq.security.tls.port_tls import client_tls


class Client:
    """One cluster, seen from one event loop. Made by `connect`; an async context manager."""

    def __init__(
        self,
        bootstrap: Sequence[Address],
        settings: ClientSettings,
        *,
        ssl: SSLContext | str | bool | None = None,
        login: Login | None = None,
        on_state: OnState | None = None,
        connector: Connector | None = None,
        random: Random | None = None,
    ) -> None:
        self.settings = settings
        self.events = Notifier(on_state)
        self._bootstrap = bootstrap
        self._ssl = ssl or None
        self._login = login or Login()
        self._connector = LoginBackoff(connector or self._open, SystemClock().monotonic)
        self._random = random
        self._cluster: Cluster | None = None
        self._producers: list[Producer] = []
        self._consumers: list[Consumer] = []
        self._heartbeats = Heartbeats(self._cluster_for_heartbeats, SystemClock().monotonic)
        self._closed = False

    def _cluster_for_heartbeats(self, events: Notifier) -> Cluster:
        """Another one, with connections of its own: called in the thread that sends heartbeats."""
        return Cluster(self._bootstrap, self.settings, self._connector, events=events)

    async def __aenter__(self) -> Client:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def start(self) -> None:
        """Reach the cluster. Raises `BrokerUnreachable`, which names every address tried and what came back."""
        if self._cluster is not None or self._closed:
            raise UsageError("a client is started once")
        reuse_freed_memory()
        if isinstance(self._ssl, str | bool):
            self._ssl = await asyncio.to_thread(client_tls, self._ssl if isinstance(self._ssl, str) else "")
        self._cluster = Cluster(
            self._bootstrap, self.settings, self._connector, random=self._random, events=self.events
        )
        try:
            await self._cluster.start()
        except BaseException:
            await self.aclose()
            raise

    async def aclose(self) -> None:
        """Close consumers, deliver what producers hold, close the connections: each within `close_timeout_ms`."""
        if self._cluster is not None:
            self._cluster.check_loop()
        self._closed = True
        try:
            await asyncio.gather(*(consumer.aclose() for consumer in self._consumers))
            await asyncio.gather(*(producer.aclose() for producer in self._producers))
        finally:
            await self._heartbeats.aclose()
            if self._cluster is not None:
                await self._cluster.aclose()

    @property
    def admin(self) -> Admin:
        """Topics, configurations, offsets and logs."""
        return Admin(self._open_cluster())

    def producer(
        self,
        *,
        acks: int | str = "all",
        enable_idempotence: bool | None = None,
        linger_ms: float = 0,
        batch_size: int = MIB,
        buffer_memory: int = 64 * MIB,
        max_in_flight: int = 5,
        max_request_bytes: int | None = None,
        compression: str = "none",
        delivery_timeout_ms: int = 120_000,
        partitioner: str = "",
    ) -> Producer:
        """A producer; docs/guides/client.md explains the settings. Raises `UsageError` for values that make no
        sense."""
        settings = ProducerSettings(
            acks=acks,
            enable_idempotence=enable_idempotence,
            linger_ms=linger_ms,
            batch_size=batch_size,
            buffer_memory=buffer_memory,
            max_in_flight=max_in_flight,
            max_request_bytes=DEFAULT_REQUEST_BYTES if max_request_bytes is None else max_request_bytes,
            max_record_bytes=MAX_PAYLOAD if max_request_bytes is None else max_request_bytes,
            compression=compression,
            delivery_timeout_ms=delivery_timeout_ms,
            partitioner=partitioner,
        )
        producer = Producer(self._open_cluster(), settings)
        self._producers = [p for p in self._producers if not p._has_ended]
        self._producers.append(producer)
        return producer

    def consumer(
        self,
        *topics: str,
        partitions: Iterable[TopicPartition] = (),
        group_id: str | bytes | None = None,
        group_instance_id: str | bytes | None = None,
        partition_assignment_strategy: str = "",
        max_poll_interval_ms: int = 300_000,
        enable_auto_commit: bool = True,
        auto_commit_interval_ms: int = 1_000,
        listener: Any = None,
        auto_offset_reset: str | None = None,
        fetch_max_wait_ms: int = 500,
        fetch_min_bytes: int = 1,
        fetch_max_bytes: int = 16 * MIB,
        max_partition_fetch_bytes: int = 2 * MIB,
        prefetch_bytes: int = 32 * MIB,
        max_poll_records: int = 10_000,
        max_decompressed_bytes: int = 32 * MIB,
        check_crcs: bool = True,
    ) -> Consumer:
        """A consumer of all partitions of `topics`, of the `partitions` given, or of none until `assign`. With a
        `group_id` the partitions of `topics` are shared with the group's other members, and what was done is committed;
        with `partitions` it is only committed. `listener`: a `RebalanceListener`. docs/guides/client.md explains the
        settings. Raises `UsageError` for values that make no sense."""
        if any(not isinstance(topic, str) for topic in topics):
            raise UsageError("topics are names; partitions are given as partitions=[TopicPartition(...)]")
        settings = ConsumerSettings(
            auto_offset_reset="latest" if auto_offset_reset is None else auto_offset_reset,
            fetch_max_wait_ms=fetch_max_wait_ms,
            fetch_min_bytes=fetch_min_bytes,
            fetch_max_bytes=fetch_max_bytes,
            max_partition_fetch_bytes=max_partition_fetch_bytes,
            prefetch_bytes=prefetch_bytes,
            max_poll_records=max_poll_records,
            max_decompressed_bytes=max_decompressed_bytes,
            check_crcs=check_crcs,
        )
        cluster, chosen = self._open_cluster(), [TopicPartition(*tp) for tp in partitions]
        consumer: Consumer
        if group_id is not None:
            group = GroupSettings(
                group_id=id_bytes("group_id", group_id),
                instance=None if group_instance_id is None else id_bytes("group_instance_id", group_instance_id),
                assignor=partition_assignment_strategy,
                max_poll_interval_ms=max_poll_interval_ms,
                enable_auto_commit=enable_auto_commit,
                auto_commit_interval_ms=auto_commit_interval_ms,
                explicit_reset=auto_offset_reset is not None,
            )
            consumer = GroupConsumer(cluster, settings, topics, chosen, group, self._heartbeats, listener)
        elif group_instance_id is not None or partition_assignment_strategy or listener is not None:
            raise UsageError("group_instance_id, partition_assignment_strategy and listener need a group_id")
        else:
            consumer = Consumer(cluster, settings, topics, chosen)
        self._consumers = [c for c in self._consumers if not c.is_closed]
        self._consumers.append(consumer)
        return consumer

    async def lookup(
        self,
        topic: str,
        field: str,
        value: bytes | str,
        *,
        prefix: bool = False,
        newest_first: bool = True,
        limit: int | None = None,
        partitions: Iterable[int] | None = None,
        start: Mapping[int, int] | None = None,
    ) -> AsyncIterator[ConsumerRecord]:
        """Records of a topic in which `field` (`key`, `header:NAME`, `json:PATH`, `cbor:PATH`; one of the topic's
        `index.secondary`) has `value`, or begins with it (`prefix`): within a partition by offset, between them by
        timestamp. What the topic holds when this begins is searched. `start`, by partition, is where to go on: the
        offset of the last record that was given, or, oldest first, the one behind it. Raises `UnknownIndex`, which
        names the fields that there are, `UnknownTopic`, `UnknownPartition`, `UsageError`."""
        what = wanted(field, value, prefix=prefix, newest_first=newest_first, limit=limit, start=start)
        async for record in look_up(self._open_cluster(), topic, what, partitions):
            yield record

    def _open_cluster(self) -> Cluster:
        if self._closed:
            raise ClientClosed("the client is closed")
        if self._cluster is None:
            raise UsageError("the client is not started; use it in `async with`, or await start()")
        self._cluster.check_loop()
        return self._cluster

    async def _open(self, address: Address) -> Connection:
        assert not isinstance(self._ssl, str | bool)
        return await open_connection(
            address,
            self._login,
            client_id=self.settings.client_id,
            ssl=self._ssl,
            timeout=self.settings.connect_timeout_ms / 1000,
        )


def connect(
    bootstrap: str | Sequence[str],
    *,
    client_id: str = "",
    request_timeout_ms: int = 30_000,
    connect_timeout_ms: int = 10_000,
    retry_backoff_ms: int = 50,
    retry_backoff_max_ms: int = 1_000,
    metadata_max_age_ms: int = 60_000,
    close_timeout_ms: int = 5_000,
    ssl: SSLContext | str | bool | None = None,
    user: str = "",
    password: str = "",
    token: str = "",
    on_state: OnState | None = None,
) -> Client:
    """A client of the cluster that the addresses (`"host:port"`, `"h1:p1,h2:p2"` or a list) belong to:

        async with flyq.connect("localhost:7171") as client: ...

    One address that answers is enough; the others are learnt from it. `ssl`: True, the file of the cluster's authority
    (PEM), or a context; `user` with `password`, or `token`, say who you are. `on_state` is told what happens to
    connections, reads and deliveries. Nothing is connected before `async with` (or `start`). Raises `UsageError`.
    """
    settings = ClientSettings(
        client_id=client_id,
        request_timeout_ms=request_timeout_ms,
        connect_timeout_ms=connect_timeout_ms,
        retry_backoff_ms=retry_backoff_ms,
        retry_backoff_max_ms=retry_backoff_max_ms,
        metadata_max_age_ms=metadata_max_age_ms,
        close_timeout_ms=close_timeout_ms,
    )
    login = Login(user, password, token)
    return Client(parse_bootstrap(bootstrap), settings, ssl=ssl, login=login, on_state=on_state)
