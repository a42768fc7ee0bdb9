"""Follows one call's uncommitted changes through SQLAlchemy's events."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, finalize

_WRITE = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE)\b", re.IGNORECASE)
_COMMIT = re.compile(r"\s*COMMIT\b", re.IGNORECASE)
_MERGED = "flyq_merged"
"""In the `info` of the caller's session: the identities of changed rows that calls have stored in their own."""
_ON_DISCARD = "flyq_on_discard"
"""In the same `info`: the finalizer to call unless the session's transaction commits."""

_current: ContextVar[SqlAlchemyChanges | None] = ContextVar("flyq_sqlalchemy_changes", default=None)
_installing = threading.Lock()


class SqlAlchemyChanges:
    """A change is either *pending* in a session, or *written* to a connection's transaction."""

    def __init__(self, app: Any) -> None:
        with _installing:
            _install_listeners()
        self._caller = _existing_session(app)
        # The references are weak, so that a dropped session or connection still returns to its pool.
        self._sessions: WeakSet[Any] = WeakSet()
        self._committers: set[int] = set()
        self._pending: set[Any] = set()
        self._written: WeakKeyDictionary[Any, list[bool]] = WeakKeyDictionary()
        """For each connection, whether its transaction has written, and then the same for each open savepoint."""
        self._has_rolled_back = False
        _current.set(self)

    def before_teardown(self) -> None:
        self._has_rolled_back = False  # the handler's own rollbacks are deliberate
        self._pending = {each for each in self._sessions if each is not self._caller and _pending_rows(each)}

    def were_discarded(self) -> bool:
        """Whether teardown has dropped changes. A session that outlasts the context may still commit its own."""
        return self._has_rolled_back or any(not session.in_transaction() for session in self._pending)

    def model_left_in_caller(self) -> str | None:
        """If the call has committed, return the class name of a changed row that only the caller's session has."""
        if self._caller is None or not self._committers or id(self._caller) in self._committers:
            return None
        for row in _pending_rows(self._caller):
            if (identity := _identity(row)) is not None and identity not in self._caller.info.get(_MERGED, ()):
                return type(row).__name__
        return None

    def when_caller_discards(self, report: Callable[[], None]) -> None:
        """Call `report` once if the caller's transaction, its session or the process ends without a commit."""
        finalizer = finalize(self._caller, report)
        if self._caller.info.setdefault(_ON_DISCARD, finalizer) is not finalizer:
            finalizer.detach()

    # -- session events --------------------------------------------------------------------------------------

    def _on_begin(self, session: Any, _transaction: Any) -> None:
        self._sessions.add(session)

    def _on_flush(self, session: Any, *_: Any) -> None:
        if self._caller is not None and session is not self._caller and self._caller.identity_map.check_modified():
            merged = [key for key in map(_identity, session.dirty) if key in self._caller.identity_map]
            self._caller.info.setdefault(_MERGED, set()).update(merged)

    def _on_session_commit(self, session: Any) -> None:
        self._committers.add(id(session))
        self._pending.discard(session)

    # -- connection events -----------------------------------------------------------------------------------

    def _levels(self, connection: Any) -> list[bool]:
        return self._written.setdefault(connection, [False])

    def _on_statement(self, connection: Any, cursor: Any, text: str, _parameters: Any, context: Any, _: bool) -> None:
        if _COMMIT.match(text):
            self._on_commit(connection)
        # With RETURNING, SQLite counts rows only as they are fetched.
        elif (_WRITE.match(text) or context.is_crud) and (cursor.rowcount != 0 or cursor.description):
            self._levels(connection)[-1] = not connection._is_autocommit_isolation()

    def _on_commit(self, connection: Any, *_: Any) -> None:
        self._written.pop(connection, None)

    def _on_rollback(self, connection: Any, *_: Any) -> None:
        self._has_rolled_back |= any(self._written.pop(connection, ()))

    def _on_savepoint(self, connection: Any, _name: str) -> None:
        self._levels(connection).append(False)

    def _on_savepoint_release(self, connection: Any, *_: Any) -> None:
        levels = self._levels(connection)
        levels[-2:] = [any(levels[-2:])]

    def _on_savepoint_rollback(self, connection: Any, *_: Any) -> None:
        if len(levels := self._levels(connection)) > 1:
            self._has_rolled_back |= levels.pop()


@cache
def _install_listeners() -> None:
    from sqlalchemy import event
    from sqlalchemy.engine import Engine
    from sqlalchemy.orm import Session

    listeners: list[tuple[type, str, Callable[..., None]]] = [
        (Session, "after_transaction_create", SqlAlchemyChanges._on_begin),
        (Session, "before_flush", SqlAlchemyChanges._on_flush),
        (Session, "after_commit", SqlAlchemyChanges._on_session_commit),
        (Engine, "after_cursor_execute", SqlAlchemyChanges._on_statement),
        (Engine, "commit", SqlAlchemyChanges._on_commit),
        (Engine, "commit_twophase", SqlAlchemyChanges._on_commit),
        (Engine, "rollback", SqlAlchemyChanges._on_rollback),
        (Engine, "rollback_twophase", SqlAlchemyChanges._on_rollback),
        (Engine, "savepoint", SqlAlchemyChanges._on_savepoint),
        (Engine, "release_savepoint", SqlAlchemyChanges._on_savepoint_release),
        (Engine, "rollback_savepoint", SqlAlchemyChanges._on_savepoint_rollback),
    ]
    if hasattr(Session, "in_transaction"):  # SQLAlchemy 1.4 or later
        for target, name, method in listeners:
            event.listen(target, name, partial(_notify, method))
        event.listen(Session, "after_commit", _after_any_commit)
        event.listen(Session, "after_transaction_end", _after_any_transaction)


def _after_any_commit(session: Any) -> None:
    if _ON_DISCARD in session.info and not session.in_nested_transaction():
        session.info[_ON_DISCARD].detach()


def _after_any_transaction(session: Any, transaction: Any) -> None:
    if transaction.parent is None and (finalizer := session.info.pop(_ON_DISCARD, None)) is not None:
        finalizer()


def _notify(method: Callable[..., None], *arguments: Any) -> None:
    if (changes := _current.get()) is not None:
        with suppress(Exception):  # an unusual driver or version must not fail the application's statement
            method(changes, *arguments)


def _existing_session(app: Any) -> Any:
    """Return Flask-SQLAlchemy's session of the current context, or None instead of creating one."""
    with suppress(Exception):  # the extension may be missing, and its scope function may be the application's
        if (registry := app.extensions["sqlalchemy"].session.registry).has():
            return registry()
    return None


def _pending_rows(session: Any) -> list[Any]:
    with suppress(Exception):  # another thread may be changing the session, and a column's values may not compare
        return [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]
    return []


def _identity(row: Any) -> Any:
    from sqlalchemy import inspect

    return inspect(row).key
