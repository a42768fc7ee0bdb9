"""Checks that an outbox row joins the SQLAlchemy transaction that saves the application's data.

A session commits each of its connections separately. So if its transaction writes any data, every outbox row must be
on a connection with such data. That is checked at the commit, because the data may be written in any order.
"""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction

from flyq.model.errors import UsageError
from flyq.outbox import routing
from flyq.outbox.rows import NOT_IN_TRANSACTION

_log = logging.getLogger("flyq.outbox")
_COMMENTS = r"(?>\s|--.*|/\*(?s:.*?)\*/)*+"
_TEXT_WRITE = re.compile(
    _COMMENTS + r"(?:WITH\b(?s:.*?)[()]\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|CALL)\s+[^\s(]", re.I
)
_POSSIBLE_WRITE = re.compile(
    _COMMENTS + r"(?:(?:ALTER|COPY|CREATE|DO|DROP|EXEC|EXECUTE|LOAD|REFRESH|TRUNCATE)\b"
    r"|SELECT\s+(?:(?s:.*?)\bFROM\s+)??(?!(?:avg|cast|coalesce|count|exists|max|min|sum)\b)[\w.\"]+\()",
    re.I,
)


@dataclass
class _Work:
    """What a transaction or savepoint has done, and not rolled back."""

    written: set[sa.Connection] = field(default_factory=set)
    """The connections that have the application's data."""
    possibly_written: set[sa.Connection] = field(default_factory=set)
    """The connections that may have data: they ran a database function, or were in use outside this session."""
    rows: dict[sa.Connection, str] = field(default_factory=dict)
    """The connections that have outbox rows, each with its latest topic."""
    is_committing: bool = False

    def add(self, other: _Work) -> None:
        self.written |= other.written
        self.possibly_written |= other.possibly_written
        self.rows |= other.rows


_work: WeakKeyDictionary[SessionTransaction, _Work] = WeakKeyDictionary()
_sessions: WeakKeyDictionary[sa.Connection, ref[Session]] = WeakKeyDictionary()
_warned: WeakSet[sa.Engine] = WeakSet()
"""The engines whose separate commits have been logged. An audit database would cause that in every transaction."""


def insert(session: Session, table: sa.Table, columns: dict[str, Any]) -> None:
    """Store a row with the session's data. The commit raises `UsageError` if they would not commit together."""
    session.flush()  # The row's id must be drawn after the application's row locks, which order the transactions.
    _adopt_earlier_connections(session)
    bind = routing.bind_for(session, table, _all_work(session).written)
    connection = _connection(session, bind)
    require_transaction(connection)
    connection.execute(table.insert(), columns)
    work = _current_work(session)
    work.rows[connection] = columns["topic"]
    if isinstance(bind, sa.Connection):  # its owner, or another session, may have written the data
        work.possibly_written.add(connection)
    _check(session)


def _adopt_earlier_connections(session: Session) -> None:
    """A connection that was in use before this module was imported may have been written to."""
    for connection in routing.used_connections(session):
        if connection not in _sessions and (root := session.get_transaction()):
            _began(session, root, connection)
            _work.setdefault(root, _Work()).possibly_written.add(connection)


def _connection(session: Session, bind: sa.Engine | sa.Connection) -> sa.Connection:
    # A sharded session flushes without opening its savepoint. Opening it now would let only the row be rolled back.
    for connection in _current_work(session).written:
        if bind in (connection, connection.engine):
            return connection
    return session.connection(bind_arguments={"bind": bind})


def _require_together(session: Session, work: _Work) -> None:
    for connection, topic in work.rows.items():
        if work.written and connection not in work.written | work.possibly_written and not session.twophase:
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
    # A connection that the application has passed in outlives the session's transaction.
    if "flyq_outbox" in sql or connection not in routing.used_connections(session):
        return
    if getattr(context, "is_crud", False) or _TEXT_WRITE.match(sql):
        _current_work(session).written.add(connection)
        if not session._flushing:
            _check(session)
    elif _POSSIBLE_WRITE.match(sql):
        _current_work(session).possibly_written.add(connection)


@sa.event.listens_for(Session, "before_commit")
def _committing(session: Session) -> None:
    # The event does not name its transaction. It comes twice in a savepoint that an outer commit releases.
    work = _current_work(session)
    if work.is_committing and (root := session.get_transaction()):
        work = _work.setdefault(root, _Work())
    work.is_committing = True
    _check(session)


@sa.event.listens_for(Session, "after_flush_postexec")
def _check(session: Session, _flush: object = None) -> None:
    """Check a commit that has no flush left. Its own flush, and other hooks, follow `before_commit`."""
    root = session.get_transaction()
    if root is None or root not in _work or not _work[root].is_committing:
        return
    work = _all_work(session)
    if work.rows and not (session.new or session.dirty or session.deleted):
        _require_together(session, work)


@sa.event.listens_for(Session, "after_rollback")
def _forget(session: Session) -> None:
    if transaction := _innermost(session):
        _work.pop(transaction, None)


@sa.event.listens_for(Session, "after_commit")
def _committed(session: Session) -> None:
    if session.in_nested_transaction():
        return
    work = _all_work(session)
    data = work.written or work.possibly_written
    engines = {connection.engine for connection in work.rows}
    if data and len(data | work.rows.keys()) > 1 and not session.twophase and not _warned.issuperset(engines):
        _warned.update(engines)
        _log.warning(
            "a transaction used connections of %s, which commit separately, and its records commit only with the data "
            "of %s; %s. This is logged once",
            *(_urls(data | work.rows.keys()), _urls(set(work.rows)), routing.CHOOSE),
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
