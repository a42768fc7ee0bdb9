"""The outbox for SQLAlchemy 2."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, TypeVar
from uuid import UUID, uuid4

import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError, SQLAlchemyError
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.util import greenlet_spawn

from flyq.client.serialization import RecordSerializer, Serializer, wait_in_own_loop
from flyq.model.errors import UsageError
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.outbox import mysql, routing, sessions
from flyq.outbox.rows import MAX_LISTED_KEY_BYTES, Data, Headers, Row, RowInfo, new_columns
from flyq.outbox.store import MAX_COUNTED_ROWS, Backlog, Scan, Store, describe_location
from flyq.records.type_variables import K, V

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session

__all__ = ["SqlAlchemyStore", "add_tables", "apublish", "publish"]

T = TypeVar("T")
_log = logging.getLogger("flyq.outbox")

_METADATA = sa.MetaData()
_BINARY = sa.LargeBinary(MAX_BATCH_BYTES)  # without a length, MySQL stores only 64 KiB
_ROWS = sa.Table(
    "flyq_outbox",
    _METADATA,
    sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
    sa.Column("token", sa.Uuid, nullable=False),
    sa.Column("topic", sa.String(255), nullable=False),
    sa.Column("key", _BINARY),
    sa.Column("value", _BINARY),
    sa.Column("headers", _BINARY, nullable=False),
    sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, default=sa.func.now()),
)
_IDENTITY = sa.Table(
    "flyq_outbox_identity",
    _METADATA,
    sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("token", sa.Uuid, nullable=False),
)

# With parameters instead of lists, SQLAlchemy analyzes these once, and does not inspect each value.
_HAS_ID = _ROWS.c.id.in_(sa.bindparam("ids"))
_HAS_ID_AND_TOKEN = _HAS_ID & _ROWS.c.token.in_(sa.bindparam("tokens"))
_READ = (
    sa.select(_ROWS.c.id, sa.cast(_ROWS.c.token, sa.String(36)), *(_ROWS.c[name] for name in Row._fields[2:]))
    .where(_HAS_ID)
    .order_by(_ROWS.c.id)
)
_FIND = sa.select(_ROWS.c.id).where(_HAS_ID_AND_TOKEN)
_DELETE = _ROWS.delete().where(_HAS_ID_AND_TOKEN)


def add_tables(metadata: sa.MetaData) -> None:
    """Add the outbox's two tables, for `create_all` or Alembic to create.

    Args:
        metadata: The application's metadata, such as `Base.metadata`. Its schema, if any, must be in the search path.
    """
    for table in (_ROWS, _IDENTITY):
        table.to_metadata(metadata)


def publish(
    session: Session | scoped_session[Session] | sa.Connection,
    topic: str,
    value: V | Data,
    *,
    key: K | Data = None,
    headers: Headers = None,
    key_serializer: Serializer[K] | None = None,
    value_serializer: Serializer[V] | None = None,
) -> None:
    """Store a record, which the relay publishes if the session's transaction commits.

    Args:
        session: The session or connection that saves the data. A session is flushed first, unless the caller is
            one of its flush hooks.
        topic: The topic name.
        value: The value. Text is encoded as UTF-8, here and in the key and headers.
        key: The key, which selects the partition.
        headers: A mapping, or pairs of name and value.
        key_serializer: A codec, or a function that converts the key to bytes. It is not called for None.
        value_serializer: The same for the value.

    Raises:
        UsageError: The session is asynchronous, a mock or in autocommit mode, or it is unclear which database to use.
            The session's commit raises this if the record and the data would certainly commit separately, and
            closing the session raises it if the record is left uncommitted without data.
        InvalidRecord: An argument has the wrong type, or a serializer failed.
    """
    serializer = RecordSerializer.of(key_serializer, value_serializer, wait=wait_in_own_loop)
    _insert(session, new_columns(topic, value, key, headers, serializer))


async def apublish(
    session: AsyncSession | async_scoped_session[AsyncSession] | AsyncConnection,
    topic: str,
    value: V | Data,
    *,
    key: K | Data = None,
    headers: Headers = None,
    key_serializer: Serializer[K] | None = None,
    value_serializer: Serializer[V] | None = None,
) -> None:
    """Like `publish`, for asyncio.

    Args:
        session: The session or connection that saves the data.
        topic: The topic name.
        value: The value.
        key: The key.
        headers: The headers.
        key_serializer: A codec, or a function that converts the key to bytes. It is not called for None.
        value_serializer: The same for the value.

    Raises:
        UsageError: The session is synchronous, or as for `publish`.
        InvalidRecord: As for `publish`.
    """
    from sqlalchemy.ext.asyncio import async_scoped_session  # needs greenlet, unlike the rest of this module

    if isinstance(session, async_scoped_session):
        session = session()
    if not hasattr(session, "run_sync"):
        raise UsageError(f"apublish() needs an AsyncSession or AsyncConnection, not {type(session).__name__}")
    serializer = RecordSerializer.of(key_serializer, value_serializer)
    if serializer is not None:
        await serializer.prepare_once(topic)
    await session.run_sync(_insert, new_columns(topic, value, key, headers, serializer))


def _insert(session: object, columns: dict[str, Any]) -> None:
    if hasattr(type(session), "mock_add_spec"):  # a mock with a `spec` passes `isinstance`
        raise UsageError(
            "publish() needs a real session or connection, not a mock; in a test, use a SQLite database, or patch "
            "publish itself"
        )
    if isinstance(session, scoped_session):
        session = session()
    if isinstance(session, Session):
        # A proxy, such as Werkzeug's LocalProxy, passes for a session, but stands for another one in each request.
        sessions.insert(getattr(session.get_transaction, "__self__", session), _ROWS, columns)
    elif isinstance(session, sa.Connection):
        sessions.require_transaction(session)
        session.execute(routing.insert_into(_ROWS), columns)
    else:
        raise UsageError(
            f"publish() needs a Session or Connection, not {type(session).__name__}; with asyncio, await apublish()"
        )


class SqlAlchemyStore(Store):
    """The outbox of a database, for a relay.

    Args:
        engine: An engine for the primary server. An `AsyncEngine` works only with `apublish_pending`.
    """

    errors: tuple[type[Exception], ...] = (SQLAlchemyError,)

    def __init__(self, engine: sa.Engine | AsyncEngine) -> None:
        self._engine = engine if isinstance(engine, sa.Engine) else engine.sync_engine
        self._is_sqlite = engine.dialect.name == "sqlite"
        self._is_mysql = engine.dialect.name in mysql.VENDORS
        self.is_async = engine.dialect.is_async
        if self.is_async:
            self.errors = (Exception,)  # SQLAlchemy does not wrap the connection errors of asyncpg

    def identity(self) -> UUID:
        query = sa.select(_IDENTITY.c.token)
        if not (rows := self._all(query)):
            # Two relays can insert at the same time.
            with contextlib.suppress(IntegrityError), self._connect() as connection, connection.begin():
                connection.execute(_IDENTITY.insert(), {"id": 1, "token": uuid4()})
            rows = self._all(query)
        token: UUID = rows[0][0]
        return token

    def location(self) -> str:
        return describe_location(self._engine.name, self._engine.url.database, lambda sql: self._all(sa.text(sql))[0])

    def last_id(self) -> int | None:
        last: int | None = self._all(sa.select(sa.func.max(_ROWS.c.id)))[0][0]
        return last

    def scan(self, scan: Scan) -> list[RowInfo]:
        columns = _ROWS.c
        sizes = [sa.func.coalesce(sa.func.length(columns[name]), 0) for name in ("key", "value", "headers")]
        short_key = sa.case((sizes[0] <= MAX_LISTED_KEY_BYTES, columns["key"]))
        topic: sa.ColumnElement[Any] = columns.topic
        if self._is_mysql:  # which compares text without case
            topic = sa.type_coerce(sa.cast(topic, sa.LargeBinary), sa.String)
        query = sa.select(columns.id, columns.topic, short_key, sizes[0] + sizes[1] + sizes[2]).where(
            topic.not_in(scan.except_topics),
            *((topic != name) | columns["key"].is_distinct_from(key) for name, key in scan.except_keys),
            sa.true() if scan.after is None else columns.id > scan.after,
            sa.true() if scan.up_to is None else columns.id <= scan.up_to,
        )
        return [RowInfo.of(row) for row in self._all(query.order_by(columns.id).limit(scan.limit))]

    def read(self, ids: Sequence[int]) -> list[Row]:
        return [Row.of(row, is_sqlite=self._is_sqlite) for row in self._all(_READ, ids=ids)]

    def delete(self, ids: Sequence[int], tokens: Sequence[UUID]) -> int:
        with self._connect() as connection, connection.begin():
            parameters = {"ids": ids, "tokens": tokens}
            if not self._is_mysql:
                return connection.execute(_DELETE, parameters).rowcount
            if not (found := connection.scalars(_FIND, parameters).all()):
                return 0
            name = sa.table(_ROWS.name, schema=connection.schema_for_object(_ROWS))
            table = connection.dialect.identifier_preparer.format_table(name)
            return connection.exec_driver_sql(mysql.delete_statement(table, found, tokens)).rowcount

    def count(self, ids: Sequence[int], tokens: Sequence[UUID]) -> int:
        return len(self._all(_FIND, ids=ids, tokens=tokens))

    def backlog(self) -> Backlog:
        ids = sa.select(_ROWS.c.id).limit(MAX_COUNTED_ROWS).subquery()
        [[count]] = self._all(sa.select(sa.func.count()).select_from(ids))
        with contextlib.suppress(TypeError, ValueError):  # there is no row, or SQLite has stored an invalid time
            [[created_at, now]] = self._all(sa.select(_ROWS.c.created_at, sa.func.now()).order_by(_ROWS.c.id).limit(1))
            return Backlog(count, max(0.0, now.timestamp() - created_at.timestamp()))
        return Backlog(count)

    def disconnect(self) -> None:
        # An in-memory database ends with its only connection, which the caller of `run_relay` shares.
        if self.is_async or not (self._is_sqlite and isinstance(self._engine.pool, sa.StaticPool)):
            self._engine.dispose()

    def log_advice(self) -> None:
        if self._is_sqlite:  # by default, sqlite3 begins a transaction only at its first write, which can wait
            _log.info(
                "on SQLite, an application that emits BEGIN itself or sets autocommit=False must use BEGIN IMMEDIATE "
                "instead, or its transactions can fail with 'database is locked' while the relay deletes rows"
            )

    async def call_in_loop(self, method: Callable[..., T], *arguments: Any) -> T:
        return await greenlet_spawn(method, *arguments) if self.is_async else method(*arguments)

    def _all(self, query: sa.Executable, **parameters: object) -> Sequence[Any]:
        with self._connect() as connection:
            return connection.execute(query, parameters).all()

    @contextlib.contextmanager
    def _connect(self) -> Iterator[sa.Connection]:
        pool = self._engine.pool
        try:
            with self._engine.connect() as connection:
                yield connection
        finally:
            if pool is not self._engine.pool:  # `disconnect` replaced the pool, but closed only its idle connections
                pool.dispose()
