"""Finds the engine or connection on which a SQLAlchemy session would write an outbox row."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Iterable, Set
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import InstanceState, Session

from flyq.model.errors import UsageError

_log = logging.getLogger("flyq.outbox")
CHOOSE = "pass the connection that saves the data, as in session.connection(bind_arguments={'bind': engine})"


@functools.lru_cache(maxsize=16)
def insert_into(table: sa.Table) -> sa.Insert:
    """Reuse the statement, because SQLAlchemy must analyze each new one to find its compiled form."""
    return table.insert()


def bind_for(
    session: Session, table: sa.Table, find_written: Callable[[], Set[sa.Connection]]
) -> sa.Engine | sa.Connection:
    """Return the session's bind for writing to `table`, preferring that of a connection that has written.

    Raises `UsageError` if the session has no such bind, or several.
    """
    binds: dict[Any, Any] = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})  # 2.1, 2.0
    used = used_connections(session)
    bound = [key for key in binds if isinstance(key, sa.Table) and key.name == table.name]
    # In order of preference. Every route is a set of engines or connections.
    routes = [
        {bind for key, bind in binds.items() if not bound and _is_base_with(key, table.name)},
        {bind for each in bound or [table] for bind in _write_bind(session, clause=insert_into(each))},
    ]
    if not any(routes):  # as in a sharded session, which routes only mapped objects
        routes = [set(binds.values()) or _bind(session) or used]
    # `find_written` may cost a query, and cannot change the choice if the only connection is on a route.
    written = used if len(used) == 1 and _first_among(routes, used) else find_written()
    candidates = _first_among(routes, written)
    if not candidates and written and not bound:
        # A router that looks only at flushes sends the application's other statements to its default bind.
        candidates = _first_among([_bind(session)], written)
    candidates = candidates or _first_among(routes, used) or next(filter(None, routes), set())
    if not candidates:
        raise UsageError(f"the session has no database for {table.name}; save the data first, or {CHOOSE}")
    if len(candidates) > 1:
        problem = f"the session has several databases that could hold {table.name}"
        if session.bind is None:
            raise UsageError(f"{problem}; {CHOOSE}")
        _log.warning("%s, so publish() uses the default one; %s", problem, CHOOSE)
        return session.bind
    bind: sa.Engine | sa.Connection = candidates.pop()
    return bind


def used_connections(session: Session) -> set[sa.Connection]:
    """Return the connections of the open transaction. SQLAlchemy 2.0 has no public list of them."""
    return {key for key in getattr(session.get_transaction(), "_connections", ()) if isinstance(key, sa.Connection)}


def connections_of(session: Session, objects: Iterable[InstanceState[Any]]) -> set[sa.Connection]:
    """Return the open connections on which the session flushes these objects."""
    binds = set()
    for mapper, shard in {(state.mapper, state.identity_token) for state in objects}:
        binds |= _write_bind(session, mapper=mapper.base_mapper, **({} if shard is None else {"shard_id": shard}))
    return {connection for connection in used_connections(session) if binds & {connection, connection.engine}}


def _first_among(routes: list[set[Any]], connections: Set[sa.Connection]) -> set[Any]:
    binds = {*connections, *(connection.engine for connection in connections)}
    return next((route & binds for route in routes if route & binds), set())


def _write_bind(session: Session, **arguments: Any) -> set[Any]:
    """Routers recognize a write by its statement or, as in SQLAlchemy's manual, by `_flushing`."""
    was_flushing, session._flushing = session._flushing, True
    try:
        return _bind(session, **arguments)
    finally:
        session._flushing = was_flushing


def _bind(session: Session, mapper: Any = None, **arguments: Any) -> set[Any]:
    with contextlib.suppress(Exception):  # a router that needs a mapper can fail in any way
        return {session.get_bind(mapper=mapper, **arguments)} - {None}
    return set()


def _is_base_with(key: object, table: str) -> bool:
    """Whether `key` is a declarative base whose metadata has the table."""
    metadata = vars(key).get("metadata") if isinstance(key, type) else None
    return isinstance(metadata, sa.MetaData) and any(each.name == table for each in metadata.tables.values())
