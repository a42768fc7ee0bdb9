"""Checks that an outbox row joins the SQLAlchemy transaction that saves the application's data."""

from __future__ import annotations

import logging
from typing import Any
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction

from flyq.model.errors import UsageError
from flyq.outbox.rows import NOT_IN_TRANSACTION

_log = logging.getLogger("flyq.outbox")
_CHOOSE = "pass the connection that saves the data, as in session.connection(bind_arguments={'mapper': Order})"

_uncommitted: WeakKeyDictionary[SessionTransaction, tuple[sa.Connection, str]] = WeakKeyDictionary()
"""The connection and topic of the latest row of each open transaction or savepoint."""


def connection_for(session: Session, table: str) -> sa.Connection:
    """Return the session's connection to the database that has the table. Raises `UsageError` if several could."""
    binds: dict[Any, Any] = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})  # 2.1, 2.0
    if not binds:
        return session.connection()
    # SQLAlchemy has no public list of the databases that a transaction has used.
    used = set(getattr(session.get_transaction(), "_connections", ()))
    candidates = {bind for key, bind in binds.items() if isinstance(key, sa.Table) and key.name == table}
    default = {session.bind} - {None}
    if not candidates:
        bases = {bind for key, bind in binds.items() if _is_base_with(key, table)}
        candidates = bases & used or default & used or bases or default or set(binds.values())
    candidates = candidates & used or candidates
    if len(candidates) > 1:
        problem = f"the session has several databases that could hold {table}"
        if not default:
            raise UsageError(f"{problem}; {_CHOOSE}")
        _log.warning("%s, so publish() uses the default one; %s", problem, _CHOOSE)
        candidates = default
    elif used and candidates.isdisjoint(used):
        _log.warning("publish() uses a database that the transaction has not, so they commit separately; %s", _CHOOSE)
    return session.connection(bind_arguments={"bind": candidates.pop()})


def _is_base_with(key: object, table: str) -> bool:
    """Whether `key` is a declarative base whose metadata has the table."""
    metadata = vars(key).get("metadata") if isinstance(key, type) else None
    return isinstance(metadata, sa.MetaData) and any(each.name == table for each in metadata.tables.values())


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


def warn_unless_ended(session: Session, connection: sa.Connection, topic: str) -> None:
    """Log a warning if the session is closed without a commit or a rollback."""
    if transaction := _innermost(session):
        _uncommitted[transaction] = connection, topic


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


@sa.event.listens_for(Session, "after_rollback")
def _forget(session: Session) -> None:
    if transaction := _innermost(session):
        _uncommitted.pop(transaction, None)


@sa.event.listens_for(Session, "after_commit")
def _committed(session: Session) -> None:
    if not session.in_nested_transaction():
        _forget(session)


@sa.event.listens_for(Session, "after_transaction_end")
def _ended(session: Session, transaction: SessionTransaction) -> None:
    if (row := _uncommitted.pop(transaction, None)) is None:
        return
    connection, topic = row
    if transaction.parent is not None:
        _uncommitted[transaction.parent] = row
    # A session that has joined its connection's transaction leaves the outcome to that connection.
    elif not connection.in_transaction() or session.join_transaction_mode == "create_savepoint":
        _log.warning(
            "a record for %s was discarded, because its session was closed without a commit or a rollback; call "
            "publish() before the commit() that saves the data",
            topic,
        )
