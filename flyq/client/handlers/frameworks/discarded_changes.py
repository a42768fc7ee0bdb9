"""Fails a call in its own Flask context if it leaves database changes that nothing has stored.

A teardown function may still commit, so the result is known once the context has ended.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from flyq.client.events import log
from flyq.client.handlers.call import name_of
from flyq.client.handlers.frameworks.sqlalchemy_changes import SqlAlchemyChanges
from flyq.client.records import ConsumerRecord
from flyq.client.repeats import INTERVAL_SECONDS, Repeats
from flyq.host.clock import boot_time
from flyq.model.errors import UsageError

_SHARE = "or use context_scope='shared' (flyq worker --context-scope shared) with a concurrency of 1"
_DISCARDED = (
    "the handler returned, but its uncommitted database changes were discarded with its Flask context; "
    f"commit or roll back in every call, {_SHARE}"
)
_OTHER_SESSION = (
    "%s: the handler's commit did not store the changes to %s, which was loaded outside the handler, so they are "
    f"discarded unless the caller of run() commits them; load the row in the handler, {_SHARE}"
)
_CALLER_DISCARDED = (
    "%s: the handler's changes to %s, which was loaded outside the handler, were discarded, because the caller of "
    f"run() did not commit them; load the row in the handler, {_SHARE}"
)

_repeats = Repeats()


class ChangeWatch:
    """Watches one call. Create it in the caller's Flask context, with context variables that end with the call."""

    def __init__(self, app: Any) -> None:
        self._sqlalchemy = SqlAlchemyChanges(app) if "sqlalchemy.orm" in sys.modules else None
        self._sqlite: list[_SqliteTransaction] = []

    def before_teardown(self, values_of_g: Iterable[Any]) -> None:
        """Note what a successful handler has left uncommitted."""
        if self._sqlalchemy is not None:
            self._sqlalchemy.before_teardown()
        connection_class: Any = getattr(sys.modules.get("sqlite3"), "Connection", ())
        for connection in {value for value in values_of_g if issubclass(type(value), connection_class)}:
            with suppress(connection.Error):  # it is closed, or belongs to another thread
                is_always_open = getattr(connection, "autocommit", None) is False  # from Python 3.12
                if connection.in_transaction and connection.total_changes and not is_always_open:
                    self._sqlite.append(_SqliteTransaction(connection))

    def after_teardown(self, record: ConsumerRecord) -> None:
        """Raise `UsageError` if changes were discarded. Changes in the caller's session may still be committed."""
        discarded = [transaction.finish() for transaction in self._sqlite]
        if self._sqlalchemy is not None:
            discarded.append(self._sqlalchemy.were_discarded())
            if (model := self._sqlalchemy.model_left_in_caller()) is not None:
                _report(logging.WARNING, record, _OTHER_SESSION, model)
                self._sqlalchemy.when_caller_discards(partial(_report, logging.ERROR, record, _CALLER_DISCARDED, model))
        if any(discarded):
            raise UsageError(_DISCARDED)


class _SqliteTransaction:
    """An open transaction. Only a trace of its statements shows whether it was committed before a `close`."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._statements: list[str] = []
        connection.set_trace_callback(self._statements.append)

    def finish(self) -> bool:
        """Stop tracing, and return whether the transaction has ended without a commit."""
        with suppress(self._connection.Error):  # it is closed
            self._connection.set_trace_callback(None)
            if self._connection.in_transaction:
                return False
        return not any(text.lstrip().upper().startswith(("COMMIT", "END")) for text in self._statements)


def _report(level: int, record: ConsumerRecord, message: str, *arguments: str) -> None:
    if (admitted := _repeats.admit((message, record.topic), boot_time())) is None:
        return
    if admitted.is_last:
        message += f" (further messages are omitted for up to {INTERVAL_SECONDS:g} s)"
    log.log(level, message, name_of(record), *arguments)
