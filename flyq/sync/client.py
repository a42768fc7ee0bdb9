"""`flyq.sync.connect`: the client for scripts and web workers without asyncio.

It wraps an asyncio client, which runs on an event loop in a background thread.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from ssl import SSLContext
from types import TracebackType
from typing import Any

from flyq.client import api
from flyq.client.arguments import checked, topic_names
from flyq.client.credentials.tokens import TokenFunction
from flyq.client.events import Notifier, OnState, StateEvent
from flyq.client.listener import Listener
from flyq.client.options import Acks, AutoOffsetReset, Compression, IsolationLevel
from flyq.client.periodic.schedule import Schedule
from flyq.client.producer.final_flush import closing_producers
from flyq.client.records import ConsumerRecord
from flyq.client.serialization import Deserializer, RecordSerializer, Serializer
from flyq.client.settings import ClientSettings
from flyq.client.table.settings import TableSettings
from flyq.host.concurrency.threads import in_loop_thread
from flyq.model.errors import ClientClosed
from flyq.model.ids import TopicPartition
from flyq.model.limits import MIB
from flyq.records.type_variables import K, V
from flyq.sync.admin import Admin
from flyq.sync.background import current, running
from flyq.sync.boundary import Background
from flyq.sync.connection import Connection, Work
from flyq.sync.consumer import Consumer, ConsumerBatch, ThreadListener, in_chunks
from flyq.sync.producer import Producer
from flyq.sync.table import Table
from flyq.sync.worker import Worker
from flyq.sync.wrappers import arguments, same_doc


class Client:
    """A thread-safe cluster client. Create it with `connect` and use it in a `with` statement.

    It connects on first use, and again on first use in a forked child process.
    """

    def __init__(self, factory: Callable[[], api.Client]) -> None:
        first = factory()
        self._settings = first.settings
        self._events = events = first.events

        def with_same_events() -> api.Client:
            client = factory()
            client.events = events  # so that repeated attempts to connect share one rate limit
            return client

        self._factory = with_same_events
        self._connections: dict[Background | None, Connection] = {}  # those of parent processes stay unused
        self._closed = False

    def __enter__(self) -> Client:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if (connection := self._connections.get(running())) is not None:
            for flush in connection.final_flushes:
                flush.note_end(error)
        self.close()

    @property
    def settings(self) -> ClientSettings:
        """The effective settings."""
        return self._settings

    @property
    def events(self) -> Notifier:
        """The source of the events passed to `on_state`. Its `counts` holds the number of events of each kind."""
        return self._events

    def start(self) -> None:
        """Connect to the cluster, unless already connected. A failed attempt can be repeated.

        Raises:
            BrokerUnreachable: No bootstrap broker responded, or no token is available. The message gives each cause.
            AuthenticationFailed: The credentials were rejected.
            ConfigError: The CA file or the token file cannot be used.
        """
        self._ensure_connected()

    @property
    def _connection(self) -> Connection:
        """This process's connection, which may not be connected yet."""
        if (connection := self._connections.get(background := current())) is None:
            new = Connection(background, self._factory)
            new.close_when_dropped(self, lambda: new.start.is_done and not new.is_closed, new.finish)
            connection = self._connections.setdefault(background, new)
        return connection

    @property
    def _inner(self) -> api.Client:
        return self._connection.inner

    def _ensure_connected(self) -> Connection:
        connection = self._connection
        if self._closed:
            raise ClientClosed("the client is closed")
        if not connection.start.is_done:
            connection.run("connecting", connection.connect)
        return connection

    def _access(self) -> Any:
        return self._inner._access()

    def _wait_for_schema(self, prepare: Work) -> None:
        self._ensure_connected().run("registering a schema", prepare)

    def close(self) -> None:
        """Flush and close producers, close consumers, then disconnect.

        Producers deliver their records as in `Producer.close`. Each other step may take `close_timeout_ms`.
        Workers, and consumers in `run`, close first, so that their handlers can still send.
        In such a handler, this returns after the delivery, and `run` returns once the client is closed.
        A forked child closes only the connections that it opened.

        Raises:
            DeliveryFailed: Records have failed, and their errors were neither read nor raised before.
            ListenerFailed: A rebalance listener has raised, and its consumer has not reported it.
        """
        self._closed = True
        if (connection := self._connections.get(running())) is not None:
            with closing_producers(connection.final_flushes):
                connection.close_part(connection.finish, inboxes=connection.inboxes)
            connection.inner._raise_unseen_errors()

    @property
    def admin(self) -> Admin:
        """The admin client."""
        self._ensure_connected()
        return Admin(self._ensure_connected)

    @same_doc(api.Client.producer)
    @checked
    def producer(
        self,
        *,
        acks: Acks = "all",
        enable_idempotence: bool | None = None,
        linger_ms: float | timedelta | None = None,
        batch_size: int = MIB,
        buffer_memory: int = 64 * MIB,
        max_in_flight: int = 5,
        max_request_bytes: int | None = None,
        compression: Compression = "none",
        delivery_timeout_ms: int | timedelta | None = None,
        partitioner: str = "",
        transactional_id: str | bytes | None = None,
        transaction_timeout_ms: int | timedelta = 60_000,
        raise_errors: bool = True,
        key_serializer: Serializer[K] | None = None,
        value_serializer: Serializer[V] | None = None,
    ) -> Producer[K, V]:
        settings = api.producer_settings(**arguments(locals(), "key_serializer", "value_serializer"))
        if self._closed:
            raise ClientClosed("the client is closed")
        serializer = RecordSerializer.of(key_serializer, value_serializer, self._access, self._wait_for_schema)
        producer: Producer[K, V] = Producer(self, settings, serializer)
        if (connection := self._connections.get(running())) and connection.start.is_done and not in_loop_thread():
            connection.run("producer()", producer._open, connection)  # so that not even the first `send_nowait` blocks
        return producer

    @same_doc(api.Client.consumer)
    @checked
    def consumer(
        self,
        *topics: str | Iterable[str],
        pattern: str | re.Pattern[str] | None = None,
        wait_for_topics: bool = False,
        partitions: Iterable[TopicPartition] = (),
        group_id: str | bytes | None = None,
        group_instance_id: str | bytes | None = None,
        partition_assignment_strategy: str = "",
        max_poll_interval_ms: int | timedelta = 300_000,
        enable_auto_commit: bool = True,
        auto_commit_interval_ms: int | timedelta = 1_000,
        listener: Listener | None = None,
        auto_offset_reset: AutoOffsetReset | None = None,
        fetch_max_wait_ms: int | timedelta = 500,
        fetch_min_bytes: int = 1,
        fetch_max_bytes: int = 16 * MIB,
        max_partition_fetch_bytes: int = 2 * MIB,
        prefetch_bytes: int = 32 * MIB,
        max_poll_records: int = 10_000,
        max_decompressed_bytes: int = 32 * MIB,
        check_crcs: bool = True,
        isolation_level: IsolationLevel = "read_committed",
        key_deserializer: Deserializer[K] | None = None,
        value_deserializer: Deserializer[V] | None = None,
    ) -> Consumer[K, V]:
        partitions, listener = list(partitions or ()), None if listener is None else ThreadListener(listener)
        options, connection = arguments(locals(), "topics"), self._ensure_connected()
        inner = connection.run("consumer()", connection.inner.consumer, topic_names(topics), **options)
        return Consumer(self, connection, inner)

    @same_doc(api.Client.worker)
    @checked
    def worker(
        self,
        *topics: str | Iterable[str],
        group_id: str | bytes,
        job_timeout_ms: int | timedelta = 3_600_000,
        max_decompressed_bytes: int = 32 * MIB,
        key_deserializer: Deserializer[K] | None = None,
        value_deserializer: Deserializer[V] | None = None,
        schedules: Iterable[Schedule] = (),
        wait_for_topics: bool = False,
    ) -> Worker[K, V]:
        schedules = list(schedules or ())
        options, connection = arguments(locals(), "topics"), self._ensure_connected()
        inner = connection.run("worker()", connection.inner.worker, topic_names(topics), **options)
        return Worker(self, connection, inner)

    @same_doc(api.Client.not_before)
    @checked
    def not_before(self, topic: str, when: datetime | timedelta | float) -> dict[str, bytes]:
        connection = self._ensure_connected()
        return connection.call("not_before()", lambda: connection.inner.not_before(topic, when)).get()

    @same_doc(api.Client.read)
    @checked
    def read(
        self,
        *topics: str | Iterable[str],
        partitions: Iterable[TopicPartition] = (),
        since: int | datetime | None = None,
        until: int | datetime | None = None,
        max_records: int | None = None,
        isolation_level: IsolationLevel = "read_committed",
        key_deserializer: Deserializer[K] | None = None,
        value_deserializer: Deserializer[V] | None = None,
    ) -> Iterator[ConsumerBatch[K, V]]:
        partitions = list(partitions or ())
        options, connection = arguments(locals(), "topics"), self._ensure_connected()
        batches = connection.inner.read(topic_names(topics), **options)  # the loop closes it once it is dropped

        async def next_batch() -> object:
            return await anext(batches, None)

        while (batch := connection.run("read()", next_batch)) is not None:
            yield ConsumerBatch(batch, connection.background)

    @same_doc(api.Client.table)
    @checked
    def table(
        self,
        topic: str,
        *,
        key_deserializer: Deserializer[K] | None = None,
        value_deserializer: Deserializer[V] | None = None,
        max_age_ms: int | timedelta | None = 120_000,
        max_bytes: int = 1024 * MIB,
    ) -> Table[K, V]:
        settings = TableSettings(**arguments(locals()))
        if self._closed:
            raise ClientClosed("the client is closed")
        return Table(self._ensure_connected, settings)

    @same_doc(api.Client.lookup)
    @checked
    def lookup(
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
        max_decompressed_bytes: int = 32 * MIB,
        isolation_level: IsolationLevel = "read_committed",
    ) -> Iterator[ConsumerRecord]:
        partitions, start = None if partitions is None else list(partitions), None if start is None else dict(start)
        options, connection = arguments(locals()), self._ensure_connected()
        yield from in_chunks(connection, "lookup()", connection.inner.lookup(**options))


def _queue_event(on_state: OnState, event: StateEvent) -> None:
    if (background := running()) is not None:
        background.callbacks.submit(partial(on_state, event), is_report=event.kind != "delivery_failed")


@same_doc(api.connect)
@checked
def connect(
    bootstrap: str | Sequence[str],
    *,
    client_id: str = "",
    rack: str = "",
    request_timeout_ms: int | timedelta = 30_000,
    connect_timeout_ms: int | timedelta = 10_000,
    retry_backoff_ms: int | timedelta = 50,
    retry_backoff_max_ms: int | timedelta = 1_000,
    metadata_max_age_ms: int | timedelta = 60_000,
    close_timeout_ms: int | timedelta | None = None,
    ssl: SSLContext | str | bool | None = None,
    user: str = "",
    password: str = "",
    token: str | TokenFunction = "",
    token_file: str | os.PathLike[str] = "",
    token_url: str = "",
    token_scope: str = "",
    token_parameters: Mapping[str, str] | str = "",
    on_state: OnState | None = None,
) -> Client:
    bootstrap = bootstrap if isinstance(bootstrap, str) else list(bootstrap)
    on_state = None if on_state is None else partial(_queue_event, on_state)
    return Client(partial(api.connect, **arguments(locals())))
