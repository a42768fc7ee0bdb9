"""The asyncio table: its lifecycle, its age, and waiting for writes and changes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from types import TracebackType
from typing import Any

from flyq.client.arguments import checked
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.leaders import list_offsets, raise_first_error
from flyq.client.records import RecordMetadata
from flyq.client.table.changes import Backlog, TableChange
from flyq.client.table.loader import Loader
from flyq.client.table.mapping import TableMapping
from flyq.client.table.settings import TableSettings
from flyq.host.clock import boot_time
from flyq.model.errors import ClientClosed, FlyqError, OffsetOutOfRange, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import AT_LOG_END
from flyq.records.type_variables import K, V


class Table(TableMapping[K, V]):
    """A read-only mapping with the latest value of each key of a topic. Create it with `client.table()`.

    Use it as a context manager. Any thread may look up keys and iterate, and neither sends a request. They raise
    `TableStale` while the table is older than `max_age_ms`, `TableTooLarge` once it has exceeded `max_bytes`, and
    `ClientClosed` after closing. The lookup of a value that cannot be decoded raises `UndecodableRecord`.
    """

    def __init__(self, cluster: Cluster, settings: TableSettings) -> None:
        self._cluster, self._settings = cluster, settings
        self._loader = Loader(cluster, settings)
        self._published = self._loader.published

    def __repr__(self) -> str:
        return f"<flyq.Table of topic {self._settings.topic}>"

    async def __aenter__(self) -> Table[K, V]:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def start(self) -> None:
        """Load every key, and begin to follow the topic. Entering the context manager calls this.

        It first waits for the transactions that are open in the topic. A failed attempt can be repeated.

        Raises:
            UnknownTopic: The topic does not exist.
            InvalidConfig: The topic's retention would drop keys.
            TableTooLarge: The keys and values exceed `max_bytes`.
            UndecodableRecord: A deserializer's service, such as a schema registry, stayed unavailable.
            FlyqError: As for `Client.read`.
        """
        await self._loader.start()

    async def aclose(self) -> None:
        """Stop following the topic, and free the memory. Iteration over `changes` ends."""
        self._cluster.check_loop()
        self._loader.stop(ClientClosed("the table is closed"))

    @property
    def is_closed(self) -> bool:
        """Whether the table or its client is closed."""
        return isinstance(self._loader.failure, ClientClosed)

    @property
    def age(self) -> float:
        """The table is known to have every write that was acknowledged more than this many seconds ago.

        It is infinite until the table is loaded. Reading it never raises.
        """
        return self._loader.age

    def _checked_values(self) -> dict[Any, Any]:
        return self._loader.checked_values()

    async def catch_up(self) -> None:
        """Wait until the table has every write that was acknowledged before this call.

        That includes waiting for the transactions that are open in the topic, so do not call it in one of them.

        Raises:
            TableStale: The table has not caught up within `max_age_ms`.
            FlyqError: The table is closed or has stopped.
        """
        loader, called_at = self._loader, boot_time()
        loader.check_soon()
        await self._wait(lambda: loader.current_at > called_at)

    @checked
    async def wait_for(self, written: RecordMetadata) -> None:
        """Wait until the table has a write, so that lookups return its value or a later one.

        Args:
            written: The result of a send to the table's topic. If it was in a transaction, end that first.

        Raises:
            UsageError: The record is of another topic, or its offset is unknown, as with `acks=0`.
            OffsetOutOfRange: The topic does not have that offset, because it was recreated or has lost records.
            FlyqError: The partition has no leader, or as for `catch_up`.
        """
        loader, tp, offset = self._loader, TopicPartition(written.topic, written.partition), written.offset
        if tp.topic != self._settings.topic:
            raise UsageError(f"the record is in topic {tp.topic}, but the table reads {self._settings.topic}")
        if offset < 0:
            raise UsageError("the record's offset is unknown, as with acks=0 or in an exactly-once handler")
        loader.check_running()
        if loader.follower is None or tp not in loader.follower.progress:
            await self.catch_up()  # also finds added partitions
        # The request also reveals a recreated topic, in which the table's offsets would mean nothing.
        raise_first_error(ends := await list_offsets(self._cluster, {tp: AT_LOG_END}))
        if not isinstance(end := ends[tp], FlyqError) and offset >= end.offset:
            raise OffsetOutOfRange(f"{tp} ends before offset {offset}: it was recreated or has lost records")
        while True:
            await self._wait(lambda: (progress := loader.progress(tp)) is None or progress.position > offset)
            if (progress := loader.progress(tp)) is not None and progress.verified > offset:
                return
            await self.catch_up()

    async def _wait(self, is_done: Callable[[], bool]) -> None:
        if not await self._loader.wait(is_done, self._settings.max_age_seconds):
            raise self._loader.stale_error()

    def changes(self) -> AsyncIterator[TableChange[K, V]]:
        """Iterate over the changes from this call on, until the table is closed.

        Each is yielded after the table has applied it. A reload yields the differences. An iterator that is more than
        10,000 changes behind gets only the last one of each key.

        Returns:
            An iterator. It raises like a lookup when it has no changes left, and can continue after `TableStale`.
        """
        return _Changes(self, self._subscribe())

    def _subscribe(self) -> Backlog:
        return self._loader.subscribe()

    async def _fill(self, backlog: Backlog) -> bool:
        """Wait until changes are ready. Return False once the table is closed."""
        loader = self._loader
        with suppress(ClientClosed):
            while not await loader.wait(lambda: bool(backlog.pending), self._settings.max_age_seconds - loader.age):
                loader.checked_values()
            backlog.make_ready()
            return True
        return False


class _Changes(AsyncIterator[TableChange[Any, Any]]):
    """Not a generator, which a timeout or an error would end."""

    def __init__(self, table: Table[Any, Any], backlog: Backlog) -> None:
        self._table, self._backlog = table, backlog

    async def __anext__(self) -> TableChange[Any, Any]:
        while not self._backlog.ready:
            if not await self._table._fill(self._backlog):
                raise StopAsyncIteration
        return self._backlog.ready.popleft()
