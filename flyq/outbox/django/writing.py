"""Writes outbox rows with Django, and warns if the application's data may commit in another database."""

from __future__ import annotations

import contextlib
import functools
import logging
from typing import Any

from django import db
from django.apps import apps as registry
from django.db import transaction
from django.utils import timezone

from flyq.model.errors import UsageError
from flyq.outbox import mysql

_APP = "flyq.outbox.django"
_log = logging.getLogger("flyq.outbox")
_warned: set[tuple[str, str]] = set()
"""The pairs of the outbox's alias and another alias that have been logged."""


def objects(model: str, using: str) -> Any:
    return _model(model).objects.using(using)


def _model(name: str) -> Any:
    """Look a model up late, because Django imports this module before it allows models to be imported."""
    try:
        return registry.get_model("flyq_outbox", name)
    except LookupError:
        raise UsageError(f"add {_APP!r} to INSTALLED_APPS, and run `manage.py migrate`") from None


def insert(connection: Any, columns: dict[str, Any]) -> None:
    """Store the result of `new_columns`. The ORM would take several times as long as the statement itself."""
    table, quote = _model("Record")._meta, connection.ops.quote_name
    columns = {**columns, "created_at": timezone.now()}
    values = [table.get_field(name).get_db_prep_save(value, connection) for name, value in columns.items()]
    binary = "_binary %s" if connection.vendor in mysql.VENDORS else "%s"  # MySQL would take the bytes for text
    placeholders = ", ".join([binary if isinstance(value, bytes) else "%s" for value in columns.values()])
    statement = f"INSERT INTO {quote(table.db_table)} ({', '.join(map(quote, columns))}) VALUES ({placeholders})"  # noqa: S608
    # As after a failed `save`, the transaction must not commit, even if the application catches the error.
    with transaction.mark_for_rollback_on_error(connection.alias), connection.cursor() as cursor:
        cursor.execute(statement, values)


def in_transaction(connection: Any) -> bool:
    """Ignore the transactions of a TestCase, so that tests find a missing `atomic`."""
    in_test_only = connection.atomic_blocks and getattr(connection.atomic_blocks[-1], "_from_testcase", False)
    return not (connection.get_autocommit() or in_test_only)


def warn_if_data_may_be_elsewhere(using: str, advice: str) -> None:
    """Warn once for each other database that may have the data. Django does not record where a transaction wrote."""
    if len(db.connections.settings) == 1:
        return
    others = {
        each.alias: "has an open transaction"
        for each in db.connections.all(initialized_only=True)
        if each.connection is not None and in_transaction(each)
    }
    if using == db.DEFAULT_DB_ALIAS and db.connections[using].in_atomic_block and in_transaction(db.connections[using]):
        # A plain `atomic()` does not cover the models that a router sends elsewhere.
        others = _routed_aliases() | others
    for alias, reason in others.items():
        if alias != using and (using, alias) not in _warned:
            _warned.add((using, alias))
            _log.warning(
                "an outbox row is stored in the database %r, but %r %s. They commit separately, so a rollback can keep "
                "the row without its data, or the reverse; %s. This is logged once",
                *(using, alias, reason, advice),
            )


@functools.cache
def _routed_aliases() -> dict[str, str]:
    """Return the aliases to which the routers send writes, each with a description that names one model."""
    aliases: dict[str, str] = {}
    for model in registry.get_models():
        if model._meta.app_label != "flyq_outbox":
            with contextlib.suppress(Exception):  # a router that needs an instance or a request can fail in any way
                aliases.setdefault(db.router.db_for_write(model), f"receives the writes of {model._meta.label}")
    return aliases
