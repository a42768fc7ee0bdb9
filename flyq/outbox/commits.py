"""Checks that an outbox row commits with the data of its SQLAlchemy session.

A session commits each of its connections separately. So if its transaction writes any data, every outbox row must be
on a connection with such data. That is checked at the commit, because the data may be written in any order. The commit
raises only if the database confirms the mistake. Otherwise a warning is logged.

A session and its connections are watched from its first `publish`. Listeners on their classes would slow every query.
"""

from __future__ import annotations

import logging
import re
import sys
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from flyq.model.errors import UsageError
from flyq.outbox import evidence, routing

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
    probably_written: set[sa.Connection] = field(default_factory=set)
    """The connections that had written before they were watched, though perhaps only a row lock."""
    possibly_written: set[sa.Connection] = field(default_factory=set)
    """The connections that may have data: they ran a database function, or were in use unwatched."""
    rows: dict[sa.Connection, str] = field(default_factory=dict)
    """The connections that have outbox rows, each with its latest topic."""

    def add(self, other: _Work) -> None:
        self.written |= other.written
        self.probably_written |= other.probably_written
        self.possibly_written |= other.possibly_written
        self.rows |= other.rows


@dataclass
class _Root:
    """The state of an outermost transaction, which no savepoint rolls back."""

    unseen_writes: evidence.UnseenWrites = field(default_factory=evidence.UnseenWrites)
    unasked: set[sa.Connection] = field(default_factory=set)
    """The connections that were in use unwatched, and whose database has not been asked about writes."""
    is_checked: bool = False
    handled_error_id: int | None = None
    """Identifies the exception in whose `except` block the latest row was written."""


_work: WeakKeyDictionary[SessionTransaction, _Work] = WeakKeyDictionary()
_roots: WeakKeyDictionary[SessionTransaction, _Root] = WeakKeyDictionary()
_watched: WeakSet[Session] = WeakSet()
_sessions: WeakKeyDictionary[sa.Connection, ref[Session]] = WeakKeyDictionary()
_warned: WeakSet[sa.Engine] = WeakSet()
"""The engines whose separate commits have been logged. An audit database would cause that in every transaction."""


def watch(session: Session) -> None:
    """Follow this and all later transactions of the session."""
    if session in _watched:
        return
    _watched.add(session)
    listen(session, "after_begin", _began)
    listen(session, "before_commit", _before_session_commit)
    listen(session, "after_commit", _committed)
    listen(session, "after_rollback", _forget)
    listen(session, "after_transaction_end", _ended)
    if (root := session.get_transaction()) and (earlier := routing.used_connections(session)):
        for connection in earlier:
            _began(session, root, connection)
        _root(session).unasked |= earlier
        _work.setdefault(root, _Work()).possibly_written |= earlier
        _note_flushed_objects(session)


def listen(session: Session, event: str, listener: Callable[..., None]) -> None:
    """Add a listener to one session, even from a hook of that event, while SQLAlchemy iterates over its listeners.

    `sa.event.listen` also registers the listener for removal, which would cost each session as much as its row.
    """
    collection = getattr(session.dispatch, event).for_modify(session.dispatch)
    collection.listeners = deque([*collection.listeners, listener])


def _note_flushed_objects(session: Session) -> None:
    """A transaction remembers the objects that it has flushed, for as long as the application keeps them."""
    for transaction in _open_transactions(session):
        work = _work.setdefault(transaction, _Work())
        work.written |= routing.connections_of(session, [*transaction._new, *transaction._deleted])
        work.probably_written |= routing.connections_of(session, transaction._dirty)  # an update may have been empty
    if has_flush_started_writing(session):
        work = _current_work(session)
        work.written |= routing.connections_of(session, map(instance_state, (*session.new, *session.deleted)))
        work.probably_written |= routing.connections_of(session, map(instance_state, session.dirty))


def has_flush_started_writing(session: Session) -> bool:
    """Whether a flush has opened its subtransaction, which it does after `before_flush`."""
    return session._flushing and session._transaction is not innermost(session)


def connections_with_data(session: Session) -> set[sa.Connection]:
    """Return the connections that have written, as far as is known. This may query their databases."""
    ask_about_earlier_writes(session)
    work = _all_work(session)
    return work.written | work.probably_written


def ask_about_earlier_writes(session: Session) -> None:
    """Query the databases of the connections that were in use before they were watched, once for each."""
    if not (root := _root(session)).unasked:
        return
    work = _all_work(session)
    unasked, root.unasked = root.unasked - work.written - work.probably_written - work.rows.keys(), set()
    reported = {
        connection for connection in unasked if not connection.invalidated and evidence.reports_writes(connection)
    }
    if transaction := session.get_transaction():
        _work.setdefault(transaction, _Work()).probably_written |= reported


def written_in_innermost(session: Session) -> set[sa.Connection]:
    """Return the connections that have written in the innermost savepoint or transaction."""
    work = _current_work(session)
    return work.written | work.probably_written


def note_row(session: Session, connection: sa.Connection, topic: str, *, is_shared: bool) -> None:
    """Record an outbox row. `is_shared` says that the application has passed the connection to the session."""
    work = _current_work(session)
    work.rows[connection] = topic
    _root(session).handled_error_id = id(sys.exception())
    if is_shared:  # its owner, or another session, may have written the data
        work.possibly_written.add(connection)


def _require_together(session: Session) -> None:
    work = _all_work(session)
    if not work.written or session.twophase:
        return
    for connection in work.rows.keys() - work.written - work.possibly_written:
        if _root(session).unseen_writes.are_ruled_out(connection):
            raise UsageError(
                f"the record for {work.rows[connection]} and the data would commit separately: the session writes the "
                f"outbox to {_urls({connection})}, but the data to another connection, of {_urls(work.written)}. Route "
                f"flyq_outbox like the data, or {routing.CHOOSE}"
            )


def _urls(connections: set[sa.Connection]) -> str:
    """The query is omitted, because it can hold a password."""
    return " and ".join(sorted(repr(connection.engine.url.set(query={})) for connection in connections))


def innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


def _open_transactions(session: Session) -> Iterator[SessionTransaction]:
    transaction = innermost(session)
    while transaction is not None:
        yield transaction
        transaction = transaction.parent


def _root(session: Session) -> _Root:
    transaction = session.get_transaction()
    if transaction is None:
        return _Root()
    return _roots.get(transaction) or _roots.setdefault(transaction, _Root())


def _current_work(session: Session) -> _Work:
    transaction = innermost(session)
    if transaction is None:
        return _Work()
    return _work.get(transaction) or _work.setdefault(transaction, _Work())


def _all_work(session: Session) -> _Work:
    total = _Work()
    for transaction in _open_transactions(session):
        if work := _work.get(transaction):
            total.add(work)
    return total


def _began(session: Session, _transaction: object, connection: sa.Connection) -> None:
    if connection not in _sessions:
        sa.event.listen(connection, "after_cursor_execute", _executed)
        sa.event.listen(connection, "commit", _before_connection_commit)
    _sessions[connection] = ref(session)
    if not connection.invalidated:
        _root(session).unseen_writes.begin(connection)


def _session_of(connection: sa.Connection) -> Session | None:
    # A connection that the application has passed in outlives the session's transaction.
    session = _sessions[connection]()
    return session if session is not None and connection in routing.used_connections(session) else None


def _executed(connection: sa.Connection, cursor: Any, sql: str, _values: object, context: Any, _many: bool) -> None:
    if (session := _session_of(connection)) is None:
        return
    is_write = getattr(context, "is_crud", False) or _TEXT_WRITE.match(sql)
    if is_write:
        _root(session).unseen_writes.saw(connection, cursor.rowcount)
    if "flyq_outbox" in sql:
        return
    if is_write:
        _current_work(session).written.add(connection)
    elif _POSSIBLE_WRITE.match(sql):
        _current_work(session).possibly_written.add(connection)


def _before_session_commit(session: Session) -> None:
    """Check now if no hook or flush can follow, because an error here leaves the transaction usable."""
    is_last_hook = list(session.dispatch.before_commit)[-1] is _before_session_commit
    if is_last_hook and not (session.in_nested_transaction() or session.new or session.dirty or session.deleted):
        _require_together(session)
        _root(session).is_checked = True


def _before_connection_commit(connection: sa.Connection) -> None:
    """Check before the first of the session's connections commits, when all hooks and flushes have run."""
    session = _session_of(connection)
    if session is None or session.is_active or (root := _root(session)).is_checked:
        return  # in an active session, the application is committing the connection itself
    root.is_checked = True
    try:
        _require_together(session)
    except Exception:
        connection.connection.rollback()  # SQLAlchemy assumes that a failed commit has ended the transaction
        raise


def _forget(session: Session) -> None:
    if transaction := innermost(session):
        _work.pop(transaction, None)


def _committed(session: Session) -> None:
    if session.in_nested_transaction():
        return
    work = _all_work(session)
    data = work.written | work.probably_written or work.possibly_written
    engines = {connection.engine for connection in work.rows}
    if data and len(data | work.rows.keys()) > 1 and not session.twophase and not _warned.issuperset(engines):
        _warned.update(engines)
        _log.warning(
            "a transaction used connections of %s, which commit separately, and its records commit only with the data "
            "of %s; %s. This is logged once",
            *(_urls(data | work.rows.keys()), _urls(set(work.rows)), routing.CHOOSE),
        )
    _forget(session)


def _ended(session: Session, transaction: SessionTransaction) -> None:
    root = _roots.pop(transaction, None)
    if (work := _work.pop(transaction, None)) is None:
        return
    if transaction.parent is not None:
        _work.setdefault(transaction.parent, _Work()).add(work)
        return
    # Rows that are discarded with their data lose nothing, and the application's own exception must not be replaced.
    if work.written or work.probably_written or root is None or root.is_checked:
        return
    if (error := sys.exception()) is not None and id(error) != root.handled_error_id:
        return
    for connection, topic in work.rows.items():
        # A session that has joined its connection's transaction leaves the outcome to that connection.
        if not connection.in_transaction() or session.join_transaction_mode == "create_savepoint":
            raise UsageError(
                f"a record for {topic} was discarded, because its session was closed without a commit; call publish() "
                "before the commit() that saves the data, or rollback() to discard it"
            )
