"""The outbox for SQLAlchemy 2."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError, SQLAlchemyError
from sqlalchemy.orm import Session, scoped_session

from flyq.model.errors import UsageError
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.outbox.rows import NOT_IN_TRANSACTION, Data, Headers, Row, TopicKey, new_columns

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

__all__ = ["SqlAlchemyStore", "add_tables", "apublish", "publish"]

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
    value: Data,
    *,
    key: Data = None,
    headers: Headers = None,
) -> None:
    """Store a record, which the relay publishes if the session's transaction commits.

    Args:
        session: The session or connection that saves the data. A session is flushed first.
        topic: The topic name.
        value: The value. Text is encoded as UTF-8, here and in the key and headers.
        key: The key, which selects the partition.
        headers: A mapping, or pairs of name and value.

    Raises:
        UsageError: The session is asynchronous or in autocommit mode.
        InvalidRecord: An argument has the wrong type.
    """
    columns = new_columns(topic, value, key, headers)
    connection: object = session
    if isinstance(session, Session | scoped_session):
        session.flush()  # The row's id must be drawn after the application's row locks, which order the transactions.
        connection = session.connection()
    if not isinstance(connection, sa.Connection):
        raise UsageError(
            f"publish() needs a Session or Connection, not {type(session).__name__}; with asyncio, await apublish()"
        )
    if getattr(connection.connection.dbapi_connection, "autocommit", False) is True:
        raise UsageError(f"{NOT_IN_TRANSACTION}; this connection is in autocommit mode")
    connection.execute(_ROWS.insert(), columns)


async def apublish(
    session: AsyncSession | AsyncConnection, topic: str, value: Data, *, key: Data = None, headers: Headers = None
) -> None:
    """Like `publish`, for asyncio.

    Args:
        session: The session or connection that saves the data.
        topic: The topic name.
        value: The value.
        key: The key.
        headers: The headers.
    """
    await session.run_sync(publish, topic, value, key=key, headers=headers)


class SqlAlchemyStore:
    """The outbox of a database, for a relay.

    Args:
        engine: An engine for the primary server.

    Raises:
        UsageError: The engine's driver is asynchronous.
    """

    errors: tuple[type[Exception], ...] = (SQLAlchemyError,)

    def __init__(self, engine: sa.Engine) -> None:
        if engine.dialect.is_async:
            raise UsageError("the relay needs a synchronous driver, as in postgresql+psycopg://")
        self._engine = engine

    def identity(self) -> UUID:
        query = sa.select(_IDENTITY.c.token)
        # Two relays can insert at the same time.
        with contextlib.suppress(IntegrityError), self._engine.begin() as connection:
            if connection.scalar(query) is None:
                connection.execute(_IDENTITY.insert(), {"id": 1, "token": uuid4()})
        with self._engine.connect() as connection:
            token: UUID = connection.execute(query).scalar_one()
        return token

    def oldest(self, limit: int, except_topics: Collection[str], except_keys: Collection[TopicKey]) -> list[Row]:
        columns = _ROWS.c
        query = sa.select(*(columns[name] for name in Row._fields)).where(
            columns.topic.not_in(except_topics),
            *((columns.topic != topic) | columns["key"].is_distinct_from(key) for topic, key in except_keys),
        )
        with self._engine.connect() as connection:
            return [Row(*row) for row in connection.execute(query.order_by(columns.id).limit(limit))]

    def delete(self, ids: Sequence[int], tokens: Sequence[UUID]) -> None:
        with self._engine.begin() as connection:
            connection.execute(_ROWS.delete().where(_ROWS.c.id.in_(ids), _ROWS.c.token.in_(tokens)))

    def disconnect(self) -> None:
        self._engine.dispose()
