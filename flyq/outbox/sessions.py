"""Writes an outbox row in the SQLAlchemy transaction that saves the application's data.

A row's id must be drawn after the application's row locks, which order the transactions. So the session is flushed
first, and a row from a hook of a running flush waits until that flush has written its data.
"""

from __future__ import annotations

from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction

from flyq.model.errors import UsageError
from flyq.outbox import commits, routing
from flyq.outbox.rows import NOT_IN_TRANSACTION


class _WaitingRow(NamedTuple):
    table: sa.Table
    columns: dict[str, Any]
    provisional: tuple[sa.Connection, int] | None
    """The connection and id of a copy that is already in the table."""


_waiting: WeakKeyDictionary[SessionTransaction, list[_WaitingRow]] = WeakKeyDictionary()
_with_flush_listener: WeakSet[Session] = WeakSet()


def insert(session: Session, table: sa.Table, columns: dict[str, Any]) -> None:
    """Store a row with the session's data. The commit raises `UsageError` if they would not commit together."""
    commits.watch(session)
    _leave_outer_rows(session)
    if session._flushing and not commits.has_flush_started_writing(session):
        # No event follows `before_flush` if the hooks leave nothing to write, so the row must be stored already.
        _wait_for_flush(session, _WaitingRow(table, columns, _write_provisionally(session, table, columns)))
    elif session._warn_on_events:  # a mapper event
        _wait_for_flush(session, _WaitingRow(table, columns, None))
    else:
        if not session._flushing:
            session.flush()
        _write_waiting_rows(session)
        _write(session, table, columns)


def _leave_outer_rows(session: Session) -> None:
    """A row that is stored outside the current savepoint keeps its id, or it would move behind the savepoint's rows."""
    transaction = commits.innermost(session)
    while transaction is not None and (transaction := transaction.parent) is not None:
        if rows := _waiting.get(transaction):
            rows[:] = [row for row in rows if row.provisional is None]


def _wait_for_flush(session: Session, row: _WaitingRow) -> None:
    if session not in _with_flush_listener:
        _with_flush_listener.add(session)
        commits.listen(session, "after_flush", _write_waiting_rows)
    transaction = commits.innermost(session)
    assert transaction is not None
    _waiting.setdefault(transaction, []).append(row)


def _write_waiting_rows(session: Session, _flush: object = None) -> None:
    if (transaction := commits.innermost(session)) is None:
        return
    for table, columns, provisional in _waiting.pop(transaction, ()):
        if provisional is not None:
            connection, row_id = provisional
            connection.execute(table.delete().where(table.c.id == row_id))
        _write(session, table, columns)


def _write(session: Session, table: sa.Table, columns: dict[str, Any]) -> None:
    commits.ask_about_earlier_writes(session)  # after the row, a database cannot tell whether there is data too
    bind = _bind(session, table)
    connection = _connection(session, bind)
    require_transaction(connection)
    connection.execute(routing.insert_into(table), columns)
    commits.note_row(session, connection, columns["topic"], is_shared=isinstance(bind, sa.Connection))


def _write_provisionally(session: Session, table: sa.Table, columns: dict[str, Any]) -> tuple[sa.Connection, int]:
    """The commit does not check this row, because the flush can still move it to the connection of the data."""
    connection = _connection(session, _bind(session, table))
    require_transaction(connection)
    primary_key: Any = connection.execute(routing.insert_into(table), columns).inserted_primary_key
    return connection, primary_key[0]


def _bind(session: Session, table: sa.Table) -> sa.Engine | sa.Connection:
    return routing.bind_for(session, table, lambda: commits.connections_with_data(session))


def _connection(session: Session, bind: sa.Engine | sa.Connection) -> sa.Connection:
    # A sharded session flushes without opening its savepoint. Opening it now would let only the row be rolled back.
    for connection in commits.written_in_innermost(session):
        if bind in (connection, connection.engine):
            return connection
    return session.connection(bind_arguments={"bind": bind})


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
