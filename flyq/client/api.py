"""`flyq.connect` and the asyncio `Client`."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from random import Random
from ssl import SSLContext
from types import TracebackType
from typing import Any, Unpack, overload

from flyq.client.admin.admin import Admin
from flyq.client.arguments import check_listener, checked, to_ms, topic_names
from flyq.client.closing import Run, hand_over, start_closing, wait_until_closed
from flyq.client.cluster.bootstrap import Address, parse_bootstrap
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connector
from flyq.client.cluster.connector import ClientConnector
from flyq.client.consumer.consumer import Consumer
from flyq.client.consumer.discovery import TopicDiscovery
from flyq.client.consumer.lookup import build_query, look_up
from flyq.client.consumer.read import read_batches
from flyq.client.credentials.login import Login
from flyq.client.credentials.tokens import TokenFunction
from flyq.client.events import Notifier, OnState
from flyq.client.group.consumer import GroupConsumer
from flyq.client.group.membership.heartbeats import Heartbeats
from flyq.client.listener import Listener
from flyq.client.options import Acks as Acks
from flyq.client.options import AutoOffsetReset, Compression, ConsumerOptions, IsolationLevel
from flyq.client.partitioner import PARTITIONERS
from flyq.client.periodic.schedule import Schedule
from flyq.client.producer.final_flush import FinalFlush, closing_producers
from flyq.client.producer.producer import Producer
from flyq.client.queue.due_times import NOT_BEFORE, not_before
from flyq.client.queue.retentions import Retentions
from flyq.client.queue.worker import Worker
from flyq.client.records import ConsumerBatch, ConsumerRecord
from flyq.client.serialization import Deserializer, RecordDeserializer, RecordSerializer, Serializer, schemas_of
from flyq.client.settings import (
    DEFAULT_CLOSE_TIMEOUT_MS,
    DEFAULT_DELIVERY_TIMEOUT_MS,
    DEFAULT_REQUEST_BYTES,
    ClientSettings,
    ConsumerSettings,
    GroupSettings,
    ProducerSettings,
    id_bytes,
)
from flyq.client.table.settings import TableSettings
from flyq.client.table.table import Table
from flyq.host.allocator import reuse_freed_memory
from flyq.host.clock import SystemClock
from flyq.model.errors import ClientClosed, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PAYLOAD, MIB
from flyq.records.type_variables import K, V


class Client:
    """A cluster client bound to one event loop. Create it with `connect` and use it in `async with`."""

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
        self._connector = ClientConnector(settings, ssl, login or Login(), connector)
        self._random = random
        self._cluster: Cluster | None = None
        self._producers: list[Producer] = []
        self._consumers: list[Consumer] = []
        self._workers: list[Worker[Any, Any]] = []
        self._heartbeats = Heartbeats(self._cluster_for_heartbeats, SystemClock().monotonic)
        self._retentions = Retentions()
        self._closed = False
        self._closing: asyncio.Task[None] | None = None

    def _cluster_for_heartbeats(self, events: Notifier) -> Cluster:
        """Create a second `Cluster`, with its own connections. Called in the heartbeat thread."""
        main_cache = self._cluster.cache if self._cluster is not None else None
        cluster = Cluster(self._bootstrap, self.settings, self._connector, events=events, main_cache=main_cache)
        if self._cluster is not None:  # a member without partitions sends nothing on the main connections
            cluster.on_replaced.add(self._cluster.check_for_replacement)
        return cluster

    async def __aenter__(self) -> Client:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for flush in self._final_flushes:
            flush.note_end(error)
        closing = self._begin_closing()
        with closing_producers(self._final_flushes):
            await self._wait_until_closed(closing)
        if kind is None:
            self._raise_unseen_errors()

    async def start(self) -> None:
        """Connect to the cluster. `async with` calls this.

        Raises:
            BrokerUnreachable: No bootstrap broker responded, or no token is available. The message gives each cause.
            AuthenticationFailed: The credentials were rejected.
            ConfigError: The CA file or the token file cannot be used.
            UsageError: The client was already started or closed.
        """
        if self._cluster is not None or self._closed:
            raise UsageError("a client can only be started once; create a new one")
        reuse_freed_memory()  # tunes malloc for large buffers
        await self._connector.start()
        self._cluster = Cluster(
            self._bootstrap, self.settings, self._connector, random=self._random, events=self.events
        )
        try:
            await self._cluster.start()
        except BaseException:
            await self.aclose()
            raise

    async def aclose(self) -> None:
        """Close consumers, flush and close producers, then disconnect.

        Producers deliver their records as in `Producer.aclose`. Each other step may take `close_timeout_ms`.
        In a handler of `run`, this returns after that delivery, and `run` returns once the client is closed.
        If a timeout or another first cancellation interrupts this call, the client disconnects at once.

        Raises:
            DeliveryFailed: Records have failed, and their errors were neither read nor raised before.
            ListenerFailed: A rebalance listener has raised, and its consumer has not reported it.
        """
        closing, caller = self._begin_closing(), asyncio.current_task()
        was_cancelled = caller is not None and caller.cancelling()
        if await hand_over(closing, self._runs):
            # The run may cancel its handler meanwhile, which must not shorten the delivery.
            writers = [producer._writer for producer in self._producers]
            await asyncio.gather(*(writer.final_flush.deliver_accepted(writer.flush) for writer in writers))
            with closing_producers(self._final_flushes):
                return
        try:
            with closing_producers(self._final_flushes):
                await self._wait_until_closed(closing)
        except asyncio.CancelledError:
            if not was_cancelled:
                closing.cancel()
                await wait_until_closed(closing, cluster=self._cluster)
            raise
        self._raise_unseen_errors()

    def _raise_unseen_errors(self) -> None:
        for consumer in self._consumers:
            if isinstance(consumer, GroupConsumer):
                consumer._raise_unseen_errors()

    @property
    def _final_flushes(self) -> list[FinalFlush]:
        return [producer._writer.final_flush for producer in self._producers]

    @property
    def _runs(self) -> list[Run | None]:
        in_groups = (each for each in self._consumers if isinstance(each, GroupConsumer))
        return [*(each._runner for each in in_groups), *(each._runner for each in self._workers)]

    async def _wait_until_closed(self, closing: asyncio.Task[None]) -> None:
        parts = [each._closing for each in self._consumers if isinstance(each, GroupConsumer)]
        await wait_until_closed(closing, self._runs, parts, cluster=self._cluster)

    def _begin_closing(self) -> asyncio.Task[None]:
        if self._cluster is not None:
            self._cluster.check_loop()
        self._closed = True
        # An earlier task may have been cancelled, or have ended before `start` connected.
        if self._closing is None or self._closing.done():
            self._closing = start_closing(self._close(), "flyq-close-client")
        return self._closing

    async def _close(self) -> None:
        try:
            await asyncio.gather(
                *(consumer._close_without_raising() for consumer in self._consumers),
                *(worker.aclose() for worker in self._workers),
            )
            await asyncio.gather(*(producer._writer.aclose() for producer in self._producers))
        finally:
            try:
                await self._heartbeats.aclose()
            finally:
                if self._cluster is not None:
                    await self._cluster.aclose()

    @property
    def admin(self) -> Admin:
        """The admin client."""
        return Admin(self._require_open_cluster())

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
        """Create a producer.

        Args:
            acks: Wait for no acknowledgement (`0`), the leader (`1`) or all in-sync replicas (`"all"`).
            enable_idempotence: Prevent duplicates from retries. `None` enables it if `acks="all"`.
            linger_ms: How long a batch may wait for more records. By default, it waits only while the producer is busy.
            batch_size: The size limit of a batch in bytes, not in records as for `Consumer.run`. A larger record gets
                its own batch.
            buffer_memory: The maximum bytes of undelivered records.
            max_in_flight: The maximum number of requests in flight per broker.
            max_request_bytes: The size limit of requests and records. With `None`, requests hold up to 4 MiB and a
                larger record is sent alone.
            compression: `"none"`, `"gzip"`, `"zstd"`, `"lz4"` or `"snappy"`.
            delivery_timeout_ms: The time limit from sending to acknowledgement, including retries. With `None`, records
                fail after two minutes without progress, however long they wait behind others or for a quota.
            partitioner: A partitioner name. The default is the topic's.
            transactional_id: Makes the producer transactional, and fences earlier producers with this id.
            transaction_timeout_ms: The time from a transaction's first write until the brokers abort it.
            raise_errors: False chooses best effort: a failure that the application has not read is only logged, instead
                of being raised by `send`, `flush` and closing, and stopping the process's groups and queues. A
                transaction always raises.
            key_serializer: A codec, or a function that converts a key to bytes. It is not called for None.
            value_serializer: The same for values.

        Returns:
            The producer, which is a context manager.

        Raises:
            UsageError: A setting is invalid.
            UnsupportedCodec: The compression codec is unknown.
            ClientClosed: The client is closed.
        """
        settings = producer_settings(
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
            raise_errors=raise_errors,
        )
        return self._producer(settings, RecordSerializer.of(key_serializer, value_serializer, self._access))

    def _access(self) -> Any:
        assert self._cluster is not None
        return schemas_of(self._cluster)

    def _producer(self, settings: ProducerSettings, serializer: RecordSerializer | None) -> Producer[Any, Any]:
        producer: Producer[Any, Any] = Producer(self._require_open_cluster(), settings, serializer)
        self._producers = [*(p for p in self._producers if not p._writer.has_ended), producer]
        return producer

    @overload
    def consumer(
        self,
        *topics: str | Iterable[str],
        group_id: str | bytes,
        key_deserializer: Deserializer[K] | None = None,
        value_deserializer: Deserializer[V] | None = None,
        **options: Unpack[ConsumerOptions],
    ) -> GroupConsumer[K, V]: ...
    @overload
    def consumer(
        self,
        *topics: str | Iterable[str],
        group_id: str | bytes | None = None,
        key_deserializer: Deserializer[K] | None = None,
        value_deserializer: Deserializer[V] | None = None,
        **options: Unpack[ConsumerOptions],
    ) -> Consumer[K, V]: ...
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
        """Create a consumer. Without topics or partitions, it reads nothing until `assign`.

        Args:
            *topics: Topic names, or a list of them. In a group, the partitions are divided among the members.
            pattern: Read every topic, including future ones, whose whole name matches this regular expression.
            wait_for_topics: Read missing topics once they are created, instead of raising `UnknownTopic`.
            partitions: Partitions to assign manually. With `group_id`, the consumer commits but does not join.
            group_id: The consumer group.
            group_instance_id: The ID for static membership.
            partition_assignment_strategy: An assignor name. The default is the group's.
            max_poll_interval_ms: How long a member may process records before it loses its partitions.
            enable_auto_commit: Commit processed records periodically.
            auto_commit_interval_ms: The interval between automatic commits.
            listener: A `RebalanceListener`, or an object with some of its methods. Once it has raised, the consumer
                delivers no more records and raises `ListenerFailed`.
            auto_offset_reset: Where to read without a valid offset: `"earliest"`, `"latest"` or `"none"` (raise).
                The default is `"earliest"`, except that a consumer without a `group_id` starts at the end, and returns
                there from an offset beyond it.
            fetch_max_wait_ms: How long the broker waits for `fetch_min_bytes`.
            fetch_min_bytes: The amount of data that completes a fetch early.
            fetch_max_bytes: The size limit of a fetch response.
            max_partition_fetch_bytes: The size limit per partition in a fetch response.
            prefetch_bytes: The size of the buffer for fetched records.
            max_poll_records: The default `max_records` of `getmany` and `batches`.
            max_decompressed_bytes: The size limit of a decompressed batch.
            check_crcs: Verify the checksum of each batch.
            isolation_level: `"read_uncommitted"` also returns the records of open and aborted transactions.
            key_deserializer: A codec, or a function that converts bytes to a key. It is not called for None.
            value_deserializer: The same for values.

        Returns:
            The consumer, which is a context manager. With `group_id`, it is a `GroupConsumer`.

        Raises:
            UsageError: A setting is invalid or requires `group_id`.
            ClientClosed: The client is closed.
        """
        has_explicit_offset_reset = auto_offset_reset is not None
        if auto_offset_reset is None:
            auto_offset_reset = "latest" if group_id is None else "earliest"
        settings = ConsumerSettings(
            auto_offset_reset=auto_offset_reset,
            has_explicit_offset_reset=has_explicit_offset_reset,
            fetch_max_wait_ms=to_ms(fetch_max_wait_ms),
            fetch_min_bytes=fetch_min_bytes,
            fetch_max_bytes=fetch_max_bytes,
            max_partition_fetch_bytes=max_partition_fetch_bytes,
            prefetch_bytes=prefetch_bytes,
            max_poll_records=max_poll_records,
            max_decompressed_bytes=max_decompressed_bytes,
            check_crcs=check_crcs,
            isolation_level=isolation_level,
        )
        group = None
        if group_id is not None:
            group = GroupSettings(
                group_id=id_bytes("group_id", group_id),
                instance=None if group_instance_id is None else id_bytes("group_instance_id", group_instance_id),
                assignor=partition_assignment_strategy,
                max_poll_interval_ms=to_ms(max_poll_interval_ms),
                enable_auto_commit=enable_auto_commit,
                auto_commit_interval_ms=to_ms(auto_commit_interval_ms),
            )
        elif group_instance_id is not None or partition_assignment_strategy or listener is not None:
            raise UsageError("group_instance_id, partition_assignment_strategy and listener need a group_id")
        deserializer = RecordDeserializer.of(key_deserializer, value_deserializer, self._access)
        return self._consumer(topics, pattern, wait_for_topics, partitions, settings, group, listener, deserializer)

    def _consumer(
        self,
        topics: Iterable[str | Iterable[str]],
        pattern: str | re.Pattern[str] | None,
        wait_for_topics: bool,
        partitions: Iterable[TopicPartition],
        settings: ConsumerSettings,
        group: GroupSettings | None,
        listener: Listener | None,
        deserializer: RecordDeserializer | None,
    ) -> Consumer[Any, Any]:
        names, assigned = topic_names(topics), [TopicPartition(*tp) for tp in partitions or ()]
        if pattern is not None and (names or assigned):
            raise UsageError("pattern cannot be combined with topics or partitions")
        if wait_for_topics and pattern is None and not names:
            raise UsageError("wait_for_topics needs topic names")
        check_listener(listener)
        cluster = self._require_open_cluster()
        discovery = TopicDiscovery(cluster, names, pattern) if pattern is not None or wait_for_topics else None
        consumer: Consumer
        if group is None:
            consumer = Consumer(cluster, settings, names, assigned, deserializer, discovery)
        else:
            consumer = GroupConsumer(
                cluster, settings, names, assigned, group, self._heartbeats, listener, deserializer, discovery
            )
        self._consumers = [c for c in self._consumers if not c._has_ended]
        self._consumers.append(consumer)
        return consumer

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
        """Create a worker, which takes records from a queue and acknowledges each on its own.

        Args:
            *topics: Topic names, or a list of them. Any number of workers can share each partition.
            group_id: The share group. A new group begins with the oldest record.
            job_timeout_ms: How long one attempt may take. It then fails with `TimeoutError`.
            max_decompressed_bytes: The size limit of a decompressed batch.
            key_deserializer: A codec, or a function that converts bytes to a key. It is not called for None.
            value_deserializer: The same for values.
            schedules: Periodic jobs. Each tick is sent once, however many open workers have its schedule.
            wait_for_topics: Read missing topics once they are created, instead of raising `UnknownTopic`.

        Returns:
            The worker, which is a context manager.

        Raises:
            UsageError: A setting is invalid.
            ClientClosed: The client is closed.
        """
        worker: Worker[K, V] = Worker(
            self._require_open_cluster(),
            self._heartbeats,
            topic_names(topics),
            GroupSettings(group_id=id_bytes("group_id", group_id)),
            to_ms(job_timeout_ms),
            ConsumerSettings(max_decompressed_bytes=max_decompressed_bytes),
            RecordDeserializer.of(key_deserializer, value_deserializer, self._access),
            schedules or (),
            wait_for_topics,
        )
        self._workers = [*(each for each in self._workers if not each._has_ended), worker]
        return worker

    @checked
    async def not_before(self, topic: str, when: datetime | timedelta | float) -> dict[str, bytes]:
        """Return the headers that delay a job, after checking that its topic keeps it that long.

        Args:
            topic: The topic to which the job will be sent, with the default timestamp.
            when: The due time (local time if naive), or a delay from now as a `timedelta` or in seconds.

        Raises:
            UsageError: The time is out of range, or beyond the topic's `retention.ms`.
            UnknownTopic: The topic does not exist.
        """
        headers = not_before(when)
        await self._retentions.check(self._require_open_cluster(), topic, int(headers[NOT_BEFORE]))
        return headers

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
    ) -> AsyncIterator[ConsumerBatch[K, V]]:
        """Read the records that are stored when the iteration starts, and then stop. No group is used.

        The read first waits for the transactions that are open in its partitions. If compaction replaces unread records
        meanwhile, the read continues to their replacements, so that every key appears.

        Args:
            *topics: Topic names, or a list of them.
            partitions: Partitions to read instead of whole topics.
            since: Only records with this timestamp or a later one: a `datetime` (local time if naive), or milliseconds
                since the Unix epoch.
            until: Only records before this timestamp. The log is still read to its end, because timestamps need not
                be in order.
            max_records: The maximum number of records in each batch. The default is 10,000.
            isolation_level: `"read_uncommitted"` also returns the records of open and aborted transactions.
            key_deserializer: A codec, or a function that converts bytes to a key. It is not called for None.
            value_deserializer: The same for values.

        Returns:
            An iterator of non-empty batches, in offset order within each partition.

        Raises:
            UnknownTopic: A topic does not exist.
            OffsetOutOfRange: Records were deleted before they could be read. That includes compaction, if the read has
                `until` or cannot keep up with it.
            UndecodableRecord: A deserializer failed. The records before that one have been returned.
            UsageError: An argument is invalid, for example a time in seconds.
            FlyqError: A leader stayed unavailable, or as for `Consumer.getmany`.
        """
        names, deserializer = (
            topic_names(topics),
            RecordDeserializer.of(key_deserializer, value_deserializer, self._access),
        )
        return read_batches(self.consumer, names, partitions, since, until, max_records, isolation_level, deserializer)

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
        """Create a read-only mapping that holds the latest value of each key of a compacted topic in memory.

        Entering it loads every key. It then follows the topic, without a group. Only committed records appear.

        Args:
            topic: The topic name.
            key_deserializer: A codec, or a function that converts bytes to a hashable key.
            value_deserializer: A codec, or a function that converts bytes to a value. It is called once per record.
            max_age_ms: Lookups raise `TableStale` while the table's `age` is higher. With None, they never do.
            max_bytes: The table stops with `TableTooLarge` above this size: the stored size of its keys and values,
                plus 130 bytes per key. Decoded values may need more memory, and a reload briefly needs a second copy.

        Returns:
            The table, which is a context manager.

        Raises:
            UsageError: A setting is invalid.
            ClientClosed: The client is closed.
        """
        return self._table(TableSettings(topic, key_deserializer, value_deserializer, max_age_ms, max_bytes))

    def _table(self, settings: TableSettings) -> Table[Any, Any]:
        return Table(self._require_open_cluster(), settings)

    @checked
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
        max_decompressed_bytes: int = 32 * MIB,
        isolation_level: IsolationLevel = "read_committed",
    ) -> AsyncIterator[ConsumerRecord]:
        """Find records through a secondary index. Records written after the search starts are not included.

        A search by a `json:` field logs a warning if it passes records whose schemas or bytes the broker cannot read.

        Args:
            topic: The topic name.
            field: A field in the topic's `index.secondary`: `key`, `header:NAME`, `json:PATH` or `cbor:PATH`.
            value: The value to find.
            prefix: Match every value that starts with `value`.
            newest_first: Search from the end of the log.
            limit: The maximum number of records, or `None` for all.
            partitions: Partition numbers, or `None` for all.
            start: Where to resume in each partition: the last offset returned, plus one if `newest_first` is false.
            max_decompressed_bytes: The size limit of a decompressed batch.
            isolation_level: `"read_uncommitted"` also finds the records of open and aborted transactions.

        Returns:
            An iterator of records, ordered by offset within a partition and by timestamp across partitions.

        Raises:
            CorruptBatch: A batch is corrupt or exceeds `max_decompressed_bytes`.
            UnknownIndex: The field is not indexed.
            UnknownTopic: The topic does not exist.
            UnknownPartition: A partition does not exist.
            UsageError: An argument is invalid.
        """
        query = build_query(
            field,
            value,
            prefix=prefix,
            newest_first=newest_first,
            limit=limit,
            start=start,
            max_decompressed_bytes=max_decompressed_bytes,
            isolation_level=isolation_level,
        )
        async for record in look_up(self._require_open_cluster(), topic, query, partitions):
            yield record

    def _require_open_cluster(self) -> Cluster:
        if self._closed:
            raise ClientClosed("the client is closed")
        if self._cluster is None:
            raise UsageError("the client is not started; use it in `async with`, or await start()")
        self._cluster.check_loop()
        return self._cluster


def producer_settings(
    *,
    linger_ms: float | timedelta | None,
    max_request_bytes: int | None,
    delivery_timeout_ms: int | timedelta | None,
    transactional_id: str | bytes | None,
    transaction_timeout_ms: int | timedelta,
    **unchanged: Any,
) -> ProducerSettings:
    """Convert and validate the arguments of `Client.producer`, which needs no connection."""
    settings = ProducerSettings(
        linger_ms=linger_ms.total_seconds() * 1000 if isinstance(linger_ms, timedelta) else linger_ms or 0,
        adaptive_batching=linger_ms is None,
        max_request_bytes=DEFAULT_REQUEST_BYTES if max_request_bytes is None else max_request_bytes,
        max_record_bytes=MAX_PAYLOAD if max_request_bytes is None else max_request_bytes,
        delivery_timeout_ms=DEFAULT_DELIVERY_TIMEOUT_MS if delivery_timeout_ms is None else to_ms(delivery_timeout_ms),
        has_explicit_delivery_timeout=None if delivery_timeout_ms is None else True,
        transactional_id=None if transactional_id is None else id_bytes("transactional_id", transactional_id),
        transaction_timeout_ms=to_ms(transaction_timeout_ms),
        **unchanged,
    )
    if settings.partitioner:
        PARTITIONERS.get(settings.partitioner)
    return settings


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
    """Create a client, which connects on entering its context or on `start()`.

    Args:
        bootstrap: `"host:port"`, a comma-separated string or a list. One reachable broker is enough.
        client_id: A name for this client in `flyq admin clients list`, in groups and for quotas.
        rack: The client's rack or zone. With `broker.follower_reads`, consumers read from the replicas there.
        request_timeout_ms: The time limit for one request.
        connect_timeout_ms: The time limit for connecting to one host.
        retry_backoff_ms: The first retry delay, which doubles with each attempt.
        retry_backoff_max_ms: The longest retry delay.
        metadata_max_age_ms: The interval between metadata refreshes.
        close_timeout_ms: The time limit for each step of closing. `None` means 5 seconds, except that a producer that
            ends normally keeps delivering while brokers respond.
        ssl: Enables TLS: the path of a PEM CA file, `True` for the system's CAs, or an `SSLContext`.
        user: The user name for SCRAM authentication. With `token_url`, the OAuth client's ID.
        password: The user's password. With `token_url`, the OAuth client's secret.
        token: An API token or an OAuth token, instead of `user` and `password`. A function that returns one is called
            for each login: a plain one in a thread, and a coroutine function in the client's event loop.
        token_file: A file that contains the token. It is read again for each login.
        token_url: An OAuth provider's token endpoint, from which the client obtains and renews its tokens.
        token_scope: The scope to request from `token_url`.
        token_parameters: Further parameters of that request, as in `{"audience": "flyq"}` or `"audience=flyq"`.
        on_state: Called with a `StateEvent` for connection, fetch and delivery events. With asyncio, it must not
            block. `flyq.sync` calls it in the callback thread.

    Returns:
        The client.

    Raises:
        UsageError: An argument is invalid.
    """
    settings = ClientSettings(
        client_id=client_id,
        rack=rack,
        request_timeout_ms=to_ms(request_timeout_ms),
        connect_timeout_ms=to_ms(connect_timeout_ms),
        retry_backoff_ms=to_ms(retry_backoff_ms),
        retry_backoff_max_ms=to_ms(retry_backoff_max_ms),
        metadata_max_age_ms=to_ms(metadata_max_age_ms),
        close_timeout_ms=DEFAULT_CLOSE_TIMEOUT_MS if close_timeout_ms is None else to_ms(close_timeout_ms),
        has_explicit_close_timeout=None if close_timeout_ms is None else True,
    )
    login = Login(
        user,
        password,
        token,
        token_file=token_file,
        token_url=token_url,
        token_scope=token_scope,
        token_parameters=token_parameters,
    )
    return Client(parse_bootstrap(bootstrap), settings, ssl=ssl, login=login, on_state=on_state)
