"""Sets up Django, and manages its database connections around each handler call as it does around a request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import django
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django import db
from django.apps import apps

from flyq.client.coroutines import run_returned


def set_up() -> None:
    if not apps.ready:  # a second call would apply `LOGGING` again, and disable the loggers of the imported modules
        django.setup()
    for alias, database in db.connections.settings.items():
        if database["OPTIONS"].get("pool"):
            database["CONN_HEALTH_CHECKS"] = True  # between calls, connections are in the pool, which must check them
            if db.connections[alias].vendor == "postgresql" and (pool := getattr(db.connections[alias], "pool", None)):
                _discard_broken_together(pool)


def _discard_broken_together(pool: Any) -> None:
    """Make one broken connection cause a check of all.

    psycopg's pool doubles its pause after each broken one, so a few of them use up its timeout. The pool may exist
    already, and Django 5 accepts no `check` option, so this replaces the attribute.
    """
    check_one = getattr(pool, "_check", None) or pool.check_connection

    def check(connection: Any) -> None:
        try:
            check_one(connection)
        except Exception:
            pool.check()
            raise

    pool._check = check


def wrap_plain(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Return a handler that keeps its thread's connections for `CONN_MAX_AGE`, while they work."""

    def call(record: Any, **arguments: Any) -> Any:
        db.reset_queries()
        db.close_old_connections()
        # After a database restart, every thread has a broken connection. Without this check, a record could use up its
        # attempts on them.
        for connection in db.connections.all(initialized_only=True):
            if connection.connection is not None and not connection.is_usable():
                connection.close()
        try:
            return handler(record, **arguments)
        finally:
            db.close_old_connections()

    return call


def wrap_async(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Return a handler whose queries have their own thread and connections, as those of an ASGI request do."""

    async def call(record: Any, **arguments: Any) -> None:
        async with ThreadSensitiveContext():  # type: ignore[no-untyped-call, unused-ignore]
            try:
                await run_returned(await handler(record, **arguments))
            finally:
                await sync_to_async(db.connections.close_all)()

    return call
