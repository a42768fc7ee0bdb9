"""The synchronous table. Lookups read the asyncio table's dict directly, without a call into the event loop."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf
from types import TracebackType
from typing import Any, NamedTuple

from flyq.client.records import RecordMetadata
from flyq.client.table.changes import Backlog, TableChange
from flyq.client.table.lookups import Published
from flyq.client.table.mapping import TableMapping
from flyq.client.table.settings import TableSettings
from flyq.client.table.table import Table as AsyncTable
from flyq.model.errors import ClientClosed
from flyq.records.type_variables import K, V
from flyq.sync.background import running
from flyq.sync.boundary import Background
from flyq.sync.connection import Connection, Start
from flyq.sync.wrappers import same_doc


class _Copy(NamedTuple):
    """The table of one process."""

    connection: Connection
    inner: AsyncTable[Any, Any]
    start: Start


class Table(TableMapping[K, V]):
    """The blocking, thread-safe form of `flyq.Table`. Create it with `client.table(...)`.

    It loads on entering `with` or on first use, and again on first use in a forked child process.
    """

    def __init__(self, connect: Callable[[], Connection], settings: TableSettings) -> None:
        self._connect, self._settings = connect, settings  # `connect` keeps the client alive
        self._published = Published()
        self._copies: dict[Background | None, _Copy] = {}  # those of parent processes stay unused
        self._closed = False

    def __repr__(self) -> str:
        return f"<flyq.sync.Table of topic {self._settings.topic}>"

    def __enter__(self) -> Table[K, V]:
        try:
            self.start()
        except BaseException:
            self.close()  # no `__exit__` follows
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @same_doc(AsyncTable.start)
    def start(self) -> None:
        self._loaded()

    def _loaded(self) -> _Copy:
        if self._closed:
            raise ClientClosed("the table is closed")
        if (copy := self._copies.get(running())) is None:
            connection = self._connect()
            inner = connection.run("table()", connection.inner._table, self._settings)
            copy = self._copies.setdefault(
                connection.background, _Copy(connection, inner, Start(connection.background))
            )
            if copy.inner is inner:
                connection.close_when_dropped(self, lambda: not inner.is_closed, inner.aclose)
        if not copy.start.is_done:
            copy.connection.run("loading the table", copy.start.join, copy.inner.start)
        self._published = copy.inner._published
        return copy

    def _checked_values(self) -> dict[Any, Any]:
        return self._loaded().inner._checked_values()

    @same_doc(AsyncTable.aclose)
    def close(self) -> None:
        self._closed, self._published = True, Published()
        if (copy := self._copies.get(running())) is not None and not copy.inner.is_closed:
            copy.connection.close_part(copy.inner.aclose)

    @property
    @same_doc(AsyncTable.is_closed)
    def is_closed(self) -> bool:
        return self._closed or ((copy := self._copies.get(running())) is not None and copy.inner.is_closed)

    @property
    @same_doc(AsyncTable.age)
    def age(self) -> float:
        return inf if (copy := self._copies.get(running())) is None else copy.inner.age

    @same_doc(AsyncTable.catch_up)
    def catch_up(self) -> None:
        copy = self._loaded()
        copy.connection.run("catch_up()", copy.inner.catch_up)

    @same_doc(AsyncTable.wait_for)
    def wait_for(self, written: RecordMetadata) -> None:
        copy = self._loaded()
        copy.connection.run("wait_for()", copy.inner.wait_for, written)

    @same_doc(AsyncTable.changes)
    def changes(self) -> Iterator[TableChange[K, V]]:
        copy = self._loaded()
        return _Changes(self, copy, copy.connection.run("changes()", copy.inner._subscribe))


class _Changes(Iterator[TableChange[Any, Any]]):
    """Not a generator, which a timeout or an error would end."""

    def __init__(self, table: Table[Any, Any], copy: _Copy, backlog: Backlog) -> None:
        self._table = table  # keeps it alive, because it closes when it is garbage collected
        self._copy, self._backlog = copy, backlog

    def __next__(self) -> TableChange[Any, Any]:
        while True:
            try:
                return self._backlog.ready.popleft()
            except IndexError:
                pass
            if not self._copy.connection.run("iteration", self._copy.inner._fill, self._backlog):
                raise StopIteration
