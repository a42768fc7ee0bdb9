"""`flyq.sync.connect`: the client for scripts and web workers without asyncio.

It wraps an asyncio client, which runs on an event loop in a background thread.
"""

from __future__ import annotations

import asyncio
import copy
import os
import re
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import Context
from datetime import datetime, timedelta
from functools import partial
from ssl import SSLContext
from types import TracebackType

from flyq.client import api
from flyq.client.arguments import checked, topic_names
from flyq.client.consumer.consumer import Consumer as AsyncConsumer
from flyq.client.events import Notifier, OnState
from flyq.client.group.consumer import GroupConsumer
from flyq.client.listener import Listener
from flyq.client.options import Acks, AutoOffsetReset, Compression, IsolationLevel
from flyq.client.periodic.schedule import Schedule
from flyq.client.producer.producer import Producer as AsyncProducer
from flyq.client.queue.worker import Worker as AsyncWorker
from flyq.client.records import ConsumerRecord
from flyq.client.serialization import Deserializer, RecordSerializer, Serializer
from flyq.client.settings import ClientSettings, ProducerSettings
from flyq.host.threads import ModuleLock
from flyq.model.errors import ClientClosed, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MIB
from flyq.records.type_variables import K, V
from flyq.sync.admin import Admin
from flyq.sync.background import Background, current, raise_blocking_in_loop
from flyq.sync.consumer import Consumer, ThreadListener
from flyq.sync.delivery import Inbox
from flyq.sync.producer import Producer
from flyq.sync.worker import Worker
from flyq.sync.wrappers import same_doc

_RECORDS_PER_CALL = 500
"""The number of records that `lookup` fetches per call into the background event loop."""


class Client:
    """A thread-safe cluster client. Create it with `connect` and use it in a `with` statement.

    It connects on first use, and again on first use in a forked child process.
    """

    def __init__(self, factory: Callable[[], api.Client]) -> None:
        self._factory = factory
        self._inner = factory()
        self._background: Background | None = None
        self._closer: ClientCloser | None = None
        self._connecting: asyncio.Task[Exception | None] | None = None
        self._closed = False
        self._pid = os.getpid()
        _clients.add(self)

    def __enter__(self) -> Client:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def settings(self) -> ClientSettings:
        """The effective settings."""
        return self._inner.settings

    @property
    def events(self) -> Notifier:
        """The source of the events passed to `on_state`. Its `counts` holds the number of events of each kind."""
        return self._inner.events

    def start(self) -> None:
        """Connect to the cluster, unless already connected. A failed attempt can be repeated.

        Raises:
            BrokerUnreachable: No bootstrap broker responded. The message lists each address and its error.
            AuthenticationFailed: The credentials were rejected.
        """
        self._ensure_connected()

    def _ensure_connected(self) -> Background:
        self._notice_fork()
        background = self._background
        if background is not None:
            background.check()
        if self._closed:
            raise ClientClosed("the client is closed")
        if background is None:
            background = current()
            background.run(self._connect, background)
        return background

    async def _connect(self, background: Background) -> None:
        """Connect, unless connected. Concurrent callers share one attempt, which continues if they time out."""
        self._notice_fork()
        if self._connecting is None:
            self._connecting = background.loop.create_task(self._try_to_connect(background), context=Context())
        if (error := await asyncio.shield(self._connecting)) is not None:
            raise copy.copy(error).with_traceback(error.__traceback__) from error.__cause__

    async def _try_to_connect(self, background: Background) -> Exception | None:
        try:
            await self._inner.start()
        except Exception as error:
            self._inner, self._connecting = self._factory(), None  # an asyncio client can be started only once
            return error
        self._closer = ClientCloser(self, self._inner, background)
        background.open_clients.add(self._closer)
        weakref.finalize(self, _close_after_collection, background, self._closer).atexit = False
        self._background = background
        if self._closed:  # by another thread, during the attempt
            await self._closer.finish()
            return ClientClosed("the client is closed")
        return None

    def _notice_fork(self) -> None:
        """Handle a fork by C code, after which `_after_fork` does not run."""
        if self._pid != os.getpid():
            with _fork_lock.get():
                if self._pid != os.getpid():
                    self._forget_connection()

    def _forget_connection(self) -> None:
        """In a forked child, leave the connections and the undelivered records to the parent."""
        if self._connecting is not None:
            _inherited.append((self._inner, self._connecting))
            self._inner = self._factory()
            self._background = self._closer = self._connecting = None
        self._pid = os.getpid()

    def close(self) -> None:
        """Flush and close producers, close consumers, then disconnect. Each step may take `close_timeout_ms`.

        Workers, and consumers in `run`, close first, so that their handlers can still send.
        A forked child closes only the connections that it opened.
        """
        self._notice_fork()
        if self._background is None:
            self._closed = True
        if self._background is not None and self._closer is not None:  # an attempt may just have succeeded
            self._background.run(self._closer.finish)

    @property
    def admin(self) -> Admin:
        """The admin client."""
        self._ensure_connected()
        return Admin(self._ensure_connected, lambda: self._inner.admin)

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
        delivery_timeout_ms: int | timedelta = 120_000,
        partitioner: str = "",
        transactional_id: str | bytes | None = None,
        transaction_timeout_ms: int | timedelta = 60_000,
        key_serializer: Serializer[K] | None = None,
        value_serializer: Serializer[V] | None = None,
    ) -> Producer[K, V]:
        settings = api.producer_settings(
            acks=acks,
            enable_idempotence=enable_idempotence,
            linger_ms=linger_ms,
            batch_size=batch_size,
            buffer_memory=buffer_memory,
            max_in_flight=max_in_flight,
            max_request_bytes=max_request_bytes,
            compression=compression,
            delivery_timeout_ms=delivery_timeout_ms,
            partitioner=partitioner,
            transactional_id=transactional_id,
            transaction_timeout_ms=transaction_timeout_ms,
        )
        if self._closed:
            raise ClientClosed("the client is closed")
        producer: Producer[K, V] = Producer(self, settings, RecordSerializer.of(key_serializer, value_serializer))
        self._notice_fork()
        if self._background is not None:
            self._background.run_function(producer._open)  # so that not even the first `send_nowait` blocks
        return producer

    def _open_producer(self, settings: ProducerSettings) -> tuple[AsyncProducer, Inbox]:
        """Runs in the background loop."""
        self._notice_fork()
        if self._closed:
            raise ClientClosed("the client is closed")
        if self._background is None or self._closer is None:
            raise UsageError("a callback cannot connect a client; call client.start() first")
        inner = self._inner._producer(settings, None)
        inbox = Inbox(self._background, inner._writer, self.settings.close_timeout_ms)
        self._closer.add(inbox)
        return inner, inbox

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
        background = self._ensure_connected()
        factory: Callable[..., AsyncConsumer[K, V]] = self._inner.consumer
        inner = background.run_function(
            factory,
            topic_names(topics),
            pattern=pattern,
            wait_for_topics=wait_for_topics,
            partitions=list(partitions or ()),
            group_id=group_id,
            group_instance_id=group_instance_id,
            partition_assignment_strategy=partition_assignment_strategy,
            max_poll_interval_ms=max_poll_interval_ms,
            enable_auto_commit=enable_auto_commit,
            auto_commit_interval_ms=auto_commit_interval_ms,
            listener=None if listener is None else ThreadListener(listener),
            auto_offset_reset=auto_offset_reset,
            fetch_max_wait_ms=fetch_max_wait_ms,
            fetch_min_bytes=fetch_min_bytes,
            fetch_max_bytes=fetch_max_bytes,
            max_partition_fetch_bytes=max_partition_fetch_bytes,
            prefetch_bytes=prefetch_bytes,
            max_poll_records=max_poll_records,
            max_decompressed_bytes=max_decompressed_bytes,
            check_crcs=check_crcs,
            isolation_level=isolation_level,
            key_deserializer=key_deserializer,
            value_deserializer=value_deserializer,
        )
        return Consumer(self, background, inner)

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
    ) -> Worker[K, V]:
        background = self._ensure_connected()
        factory: Callable[..., AsyncWorker[K, V]] = self._inner.worker
        inner = background.run_function(
            factory,
            topic_names(topics),
            group_id=group_id,
            job_timeout_ms=job_timeout_ms,
            max_decompressed_bytes=max_decompressed_bytes,
            key_deserializer=key_deserializer,
            value_deserializer=value_deserializer,
            schedules=list(schedules or ()),
        )
        return Worker(self, background, inner)

    @same_doc(api.Client.not_before)
    @checked
    def not_before(self, topic: str, when: datetime | timedelta | float) -> dict[str, bytes]:
        return self._ensure_connected().run(self._inner.not_before, topic, when)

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
        background = self._ensure_connected()
        inner = self._inner.lookup(
            topic,
            field,
            value,
            prefix=prefix,
            newest_first=newest_first,
            limit=limit,
            partitions=None if partitions is None else list(partitions),
            start=None if start is None else dict(start),
            max_decompressed_bytes=max_decompressed_bytes,
            isolation_level=isolation_level,
        )

        async def next_chunk() -> list[ConsumerRecord]:
            chunk: list[ConsumerRecord] = []
            async for record in inner:
                chunk.append(record)
                if len(chunk) == _RECORDS_PER_CALL:
                    break
            return chunk

        async def close_iterator() -> None:
            await inner.aclose()  # type: ignore[attr-defined]

        try:
            while chunk := background.run(next_chunk):
                yield from chunk
        finally:
            if not background.forked:
                background.call_soon(lambda: background.loop.create_task(close_iterator()))


class ClientCloser:
    """Closes a connected client on `close()`, at exit or after garbage collection."""

    def __init__(self, client: Client, inner: api.Client, background: Background) -> None:
        self._client = weakref.ref(client)
        self._inner = inner
        self._background = background
        self._inboxes: list[Inbox] = []
        self._closing: asyncio.Task[None] | None = None

    def add(self, inbox: Inbox) -> None:
        """Register a new producer's inbox (its queue of records), and drop the inboxes that have closed."""
        self._inboxes = [*(existing for existing in self._inboxes if not existing.has_ended), inbox]

    @property
    def close_seconds(self) -> float:
        """The time to allow at exit: one `close_timeout_ms` to close all producers, then another for all consumers.

        Closing the connections needs no time of its own, because the end of the process closes them.
        """
        first = self._with_handlers()
        steps = 4 if first else 2  # these also wait for confirmation, and leave their groups
        handlers = max((runner.shutdown_seconds for each in first if (runner := each._runner) is not None), default=0)
        return handlers + steps * self._inner.settings.close_timeout_ms / 1000

    def _with_handlers(self) -> list[AsyncWorker | GroupConsumer]:
        """Return the workers, and the consumers in `run`."""
        in_groups = (each for each in self._inner._consumers if isinstance(each, GroupConsumer))
        return [*self._inner._workers, *(each for each in in_groups if each._runner is not None)]

    async def finish(self) -> None:
        """Close the producers and the client. Runs in the background event loop; repeated calls are harmless."""
        client = self._client()
        if client is not None:
            client._closed = True
        if self._closing is None or self._closing.done():
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)  # Ctrl-C or a timeout must not skip the flush

    async def _close(self) -> None:
        try:
            # Running handlers may still send records. Other consumers close last, to commit after the flush.
            await asyncio.gather(*(each.aclose() for each in self._with_handlers()))
            await asyncio.gather(*(inbox.finish() for inbox in self._inboxes))
            await self._inner.aclose()
        finally:
            self._background.open_clients.discard(self)


def _close_after_collection(background: Background, closer: ClientCloser) -> None:
    if not background.forked and closer in background.open_clients:
        background.call_soon(lambda: background.loop.create_task(closer.finish()))


_clients: weakref.WeakSet[Client] = weakref.WeakSet()
_fork_lock = ModuleLock()
_inherited: list[object] = []
"""The parent's asyncio objects, whose finalizers must not run in a forked child."""


def _after_fork() -> None:
    for client in list(_clients):
        client._forget_connection()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


@same_doc(api.connect)
@checked
def connect(
    bootstrap: str | Sequence[str],
    *,
    client_id: str = "",
    request_timeout_ms: int | timedelta = 30_000,
    connect_timeout_ms: int | timedelta = 10_000,
    retry_backoff_ms: int | timedelta = 50,
    retry_backoff_max_ms: int | timedelta = 1_000,
    metadata_max_age_ms: int | timedelta = 60_000,
    close_timeout_ms: int | timedelta = 5_000,
    ssl: SSLContext | str | bool | None = None,
    user: str = "",
    password: str = "",
    token: str = "",
    on_state: OnState | None = None,
) -> Client:
    if asyncio._get_running_loop() is not None:
        raise_blocking_in_loop()
    return Client(
        partial(
            api.connect,
            bootstrap if isinstance(bootstrap, str) else list(bootstrap),
            client_id=client_id,
            request_timeout_ms=request_timeout_ms,
            connect_timeout_ms=connect_timeout_ms,
            retry_backoff_ms=retry_backoff_ms,
            retry_backoff_max_ms=retry_backoff_max_ms,
            metadata_max_age_ms=metadata_max_age_ms,
            close_timeout_ms=close_timeout_ms,
            ssl=ssl,
            user=user,
            password=password,
            token=token,
            on_state=on_state,
        )
    )
