"""Checks that an outbox row joins the SQLAlchemy transaction that saves the application's data.

A session commits each of its connections separately. So if its transaction writes any data, every outbox row must be
on a connection with such data. That is checked for each new row, after each flush and before the commit.
"""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary, ref

import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction

from flyq.model.errors import UsageError
from flyq.outbox import routing
from flyq.outbox.rows import NOT_IN_TRANSACTION

_log = logging.getLogger("flyq.outbox")
_TEXT_WRITE = re.compile(
    r"(?>\s|--.*|/\*(?s:.*?)\*/)*+(?:WITH\b(?s:.*?)[()]\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|CALL)\s+[^\s(]", re.I
)


@dataclass
class _Work:
    """What a transaction or savepoint has done, and not rolled back."""

    written: set[sa.Connection] = field(default_factory=set)
    """The connections that have the application's data."""
    rows: dict[sa.Connection, str] = field(default_factory=dict)
    """The connections that have outbox rows, each with its latest topic."""

    def add(self, other: _Work) -> None:
        self.written |= other.written
        self.rows |= other.rows


_work: WeakKeyDictionary[SessionTransaction, _Work] = WeakKeyDictionary()
_sessions: WeakKeyDictionary[sa.Connection, ref[Session]] = WeakKeyDictionary()


def insert(session: Session, table: sa.Table, columns: dict[str, Any]) -> None:
    """Store a row with the session's data. Raises `UsageError` if they would not commit together."""
    session.flush()  # The row's id must be drawn after the application's row locks, which order the transactions.
    _adopt_earlier_connections(session)
    work = _all_work(session)
    connection = _connection(session, routing.bind_for(session, table, work.written))
    work.rows[connection] = columns["topic"]
    _require_together(session, work)
    require_transaction(connection)
    connection.execute(table.insert(), columns)
    _current_work(session).rows[connection] = columns["topic"]


def _adopt_earlier_connections(session: Session) -> None:
    """A connection that was in use before this module was imported may have been written to."""
    for connection in routing.used_connections(session):
        if connection not in _sessions and (root := session.get_transaction()):
            _began(session, root, connection)
            _work.setdefault(root, _Work()).written.add(connection)


def _connection(session: Session, bind: sa.Engine | sa.Connection) -> sa.Connection:
    # A sharded session flushes without opening its savepoint. Opening it now would let only the row be rolled back.
    for connection in _current_work(session).written:
        if bind in (connection, connection.engine):
            return connection
    return session.connection(bind_arguments={"bind": bind})


def _require_together(session: Session, work: _Work) -> None:
    for connection, topic in work.rows.items():
        if work.written and connection not in work.written and not session.twophase:
            raise UsageError(
                f"the record for {topic} and the data would commit separately: the session writes the outbox to "
                f"{_urls({connection})}, but the data to another connection, of {_urls(work.written)}. Route "
                f"flyq_outbox like the data, or {routing.CHOOSE}"
            )


def _urls(connections: set[sa.Connection]) -> str:
    """The query is omitted, because it can hold a password."""
    return " and ".join(sorted(repr(connection.engine.url.set(query={})) for connection in connections))


def require_transaction(connection: sa.Connection) -> None:
    if _is_autocommit(connection):
        raise UsageError(f"{NOT_IN_TRANSACTION}; this connection is in autocommit mode")


def _is_autocommit(connection: sa.Connection) -> bool:
    dbapi: Any = connection.connection.dbapi_connection
    if connection.dialect.name == "sqlite":
        # Applications often disable the driver's transactions, and emit BEGIN from SQLAlchemy's `begin` event. Only a
        # write shows whether one of them opens a transaction.
        driver: Any = connection.connection.driver_connection
        if not getattr(driver, "in_transaction", True):
            connection.exec_driver_sql("DELETE FROM flyq_outbox WHERE 0")
        return not getattr(driver, "in_transaction", True)
    # The driver may have been configured directly. In MySQL's drivers, `autocommit` is a method that sets the mode.
    mode = dbapi.get_autocommit() if hasattr(dbapi, "get_autocommit") else getattr(dbapi, "autocommit", None)
    return bool(mode) if isinstance(mode, int) else connection._is_autocommit_isolation()


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


def _current_work(session: Session) -> _Work:
    transaction = _innermost(session)
    return _Work() if transaction is None else _work.setdefault(transaction, _Work())


def _all_work(session: Session) -> _Work:
    total, transaction = _Work(), _innermost(session)
    while transaction is not None:
        if work := _work.get(transaction):
            total.add(work)
        transaction = transaction.parent
    return total


@sa.event.listens_for(Session, "after_begin")
def _began(session: Session, _transaction: object, connection: sa.Connection) -> None:
    _sessions[connection] = ref(session)


@sa.event.listens_for(sa.Engine, "after_cursor_execute")
def _executed(connection: sa.Connection, _cursor: object, sql: str, _values: object, context: Any, _many: bool) -> None:
    if (owner := _sessions.get(connection)) is None or (session := owner()) is None:
        return
    if (getattr(context, "is_crud", False) or _TEXT_WRITE.match(sql)) and "flyq_outbox" not in sql:
        _current_work(session).written.add(connection)


@sa.event.listens_for(Session, "after_flush_postexec")
@sa.event.listens_for(Session, "before_commit")
def _check(session: Session, _flush: object = None) -> None:
    """The data may be written after the row. A commit's own flush follows `before_commit`."""
    _require_together(session, _all_work(session))


@sa.event.listens_for(Session, "after_rollback")
def _forget(session: Session) -> None:
    if transaction := _innermost(session):
        _work.pop(transaction, None)


@sa.event.listens_for(Session, "after_commit")
def _committed(session: Session) -> None:
    if session.in_nested_transaction():
        return
    work = _all_work(session)
    if work.rows and len(work.written) > 1 and not session.twophase:
        _log.warning(
            "a transaction wrote to %s, which commit separately, and its records commit only with the data of %s; %s",
            *(_urls(work.written), _urls(set(work.rows)), routing.CHOOSE),
        )
    _forget(session)


@sa.event.listens_for(Session, "after_transaction_end")
def _ended(session: Session, transaction: SessionTransaction) -> None:
    if (work := _work.pop(transaction, None)) is None:
        return
    if transaction.parent is not None:
        _work.setdefault(transaction.parent, _Work()).add(work)
        return
    for connection, topic in work.rows.items():
        # A session that has joined its connection's transaction leaves the outcome to that connection.
        if not connection.in_transaction() or session.join_transaction_mode == "create_savepoint":
            _log.warning(
                "a record for %s was discarded, because its session was closed without a commit or a rollback; call "
                "publish() before the commit() that saves the data",
                topic,
            )
