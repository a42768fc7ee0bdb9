"""The interface through which the relay reads the outbox tables."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, TypeVar
from uuid import UUID

from flyq.outbox import mysql
from flyq.outbox.rows import Row, RowInfo, TopicKey

T = TypeVar("T")

MAX_COUNTED_ROWS = 1_000_000
"""Counting reads every row, and must not time out."""


class Scan(NamedTuple):
    """Selects the `limit` rows with the lowest ids in `after < id <= up_to`."""

    limit: int
    except_topics: Collection[str] = ()
    except_keys: Collection[TopicKey] = ()
    after: int | None = None
    up_to: int | None = None


class Backlog(NamedTuple):
    rows: int = 0
    oldest_seconds: float = 0.0


class Store(ABC):
    """The outbox tables of one database. Each call is a transaction of its own."""

    errors: tuple[type[Exception], ...]
    """The exceptions that a database failure raises."""
    is_async = False
    """Whether the methods work only through `call_in_loop`."""

    @abstractmethod
    def identity(self) -> UUID:
        """Return the outbox's random id, creating it if there is none."""

    @abstractmethod
    def location(self) -> str:
        """Return a description of the database that does not depend on its address, and differs in a copy."""

    @abstractmethod
    def last_id(self) -> int | None:
        """Return the highest id of a committed row."""

    @abstractmethod
    def scan(self, scan: Scan) -> list[RowInfo]:
        """List committed rows in id order, without reading their values."""

    @abstractmethod
    def read(self, ids: Sequence[int]) -> list[Row]:
        """Return the rows that have these ids, in id order."""

    def oldest(self, limit: int, except_topics: Collection[str], except_keys: Collection[TopicKey]) -> list[Row]:
        """Return the committed rows with the lowest ids, in order."""
        while True:
            ids = [info.id for info in self.scan(Scan(limit, except_topics, except_keys))]
            if len(rows := self.read(ids)) == len(ids):  # otherwise a relay has deleted some meanwhile
                return rows

    @abstractmethod
    def delete(self, ids: Sequence[int], tokens: Sequence[UUID]) -> int:
        """Delete the rows that have one of these ids and one of these tokens, and return their number."""

    @abstractmethod
    def count(self, ids: Sequence[int], tokens: Sequence[UUID]) -> int:
        """Return the number of rows that `delete` should delete."""

    @abstractmethod
    def backlog(self) -> Backlog:
        """Count the rows, up to `MAX_COUNTED_ROWS`."""

    @abstractmethod
    def disconnect(self) -> None:
        """Close the connections, so that the next call opens a new one."""

    @abstractmethod
    def log_advice(self) -> None:
        """Log any setting that the application needs while a relay runs."""

    @abstractmethod
    async def call_in_loop(self, method: Callable[..., T], *arguments: Any) -> T:
        """Call one of these methods as the application's coroutines would query the database."""


def describe_location(vendor: str, name: object, first_row: Callable[[str], Sequence[Any]]) -> str:
    """Implement `Store.location`, given the configured name and a function that runs a query."""
    if vendor == "sqlite":
        return str(first_row("PRAGMA database_list")[2]) or ":memory:"
    if vendor in mysql.VENDORS:
        mysql.require_committed_reads(first_row)  # a relay asks for the location before it reads any row
    if vendor != "postgresql":
        return str(name)
    name, has_control_data = first_row(
        "SELECT current_database(), count(*) FROM pg_proc "
        "WHERE proname = 'pg_control_system' AND has_function_privilege(oid, 'execute')"
    )
    if not has_control_data:
        return str(name)
    # A streaming replica has its primary's identifier, so a failover does not change the location.
    [system] = first_row("SELECT system_identifier FROM pg_control_system()")
    return f"{name} in PostgreSQL system {system}"
