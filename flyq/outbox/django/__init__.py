"""The outbox for Django. Add `flyq.outbox.django` to `INSTALLED_APPS`, and run `manage.py migrate`."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any, TypeVar
from uuid import UUID, uuid4

from asgiref.sync import sync_to_async
from django import db
from django.db.models import Case, CharField, F, Func, Max, When
from django.db.models.functions import Cast, Coalesce, Length
from django.utils import timezone

from flyq.client.serialization import RecordSerializer, Serializer, wait_in_own_loop
from flyq.model.errors import UsageError
from flyq.outbox import mysql
from flyq.outbox.django.writing import in_transaction, insert, objects, warn_if_data_may_be_elsewhere
from flyq.outbox.rows import MAX_LISTED_KEY_BYTES, NOT_IN_TRANSACTION, Data, Headers, Row, RowInfo, new_columns
from flyq.outbox.store import MAX_COUNTED_ROWS, Backlog, Scan, Store, describe_location
from flyq.records.type_variables import K, V

__all__ = ["DjangoStore", "publish"]

T = TypeVar("T")
_log = logging.getLogger("flyq.outbox")


def publish(
    topic: str,
    value: V | Data,
    *,
    key: K | Data = None,
    headers: Headers = None,
    using: str = "default",
    key_serializer: Serializer[K] | None = None,
    value_serializer: Serializer[V] | None = None,
) -> None:
    """Store a record, which the relay publishes if the current transaction commits.

    Args:
        topic: The topic name.
        value: The value. Text is encoded as UTF-8, here and in the key and headers.
        key: The key, which selects the partition.
        headers: A mapping, or pairs of name and value.
        using: The alias of the database that holds the transaction.
        key_serializer: A codec, or a function that converts the key to bytes. It is not called for None.
        value_serializer: The same for the value.

    Raises:
        UsageError: No transaction is open.
        InvalidRecord: An argument has the wrong type, or a serializer failed.
    """
    if not in_transaction(connection := db.connections[using]):
        raise UsageError(f"{NOT_IN_TRANSACTION}; put both in `with transaction.atomic():`")
    serializer = RecordSerializer.of(key_serializer, value_serializer, wait=wait_in_own_loop)
    if using == db.DEFAULT_DB_ALIAS:  # any other alias is the caller's own choice
        warn_if_data_may_be_elsewhere(
            using, "if the data is there, pass that alias as `using` to atomic() and publish()"
        )
    insert(connection, new_columns(topic, value, key, headers, serializer))


class DjangoStore(Store):
    """The outbox of a database, for a relay.

    Args:
        using: The alias of the primary server in `DATABASES`.

    Raises:
        UsageError: There is no such alias, or it has `AUTOCOMMIT` disabled.
    """

    errors: tuple[type[Exception], ...] = (db.Error,)

    def __init__(self, using: str = "default") -> None:
        if using not in db.connections:
            raise UsageError(f"DATABASES has no alias {using!r}")
        if not db.connections[using].settings_dict["AUTOCOMMIT"]:
            raise UsageError(f"the relay needs a database with AUTOCOMMIT, which {using!r} disables")
        self._using = using
        self._is_sqlite = db.connections[using].vendor == "sqlite"
        self._is_mysql = db.connections[using].vendor in mysql.VENDORS

    def identity(self) -> UUID:
        token: UUID = objects("Identity", self._using).get_or_create(id=1, defaults={"token": uuid4()})[0].token
        return token

    def location(self) -> str:
        connection = db.connections[self._using]

        def first_row(sql: str) -> Any:
            with connection.cursor() as cursor:
                cursor.execute(sql)
                return cursor.fetchone()

        return describe_location(connection.vendor, connection.settings_dict["NAME"], first_row)

    def last_id(self) -> int | None:
        last: int | None = self._rows().aggregate(last=Max("id"))["last"]
        return last

    def scan(self, scan: Scan) -> list[RowInfo]:
        bounds = {"id__gt": scan.after, "id__lte": scan.up_to}
        rows = self._rows().filter(**{lookup: bound for lookup, bound in bounds.items() if bound is not None})
        as_bytes = Func("topic", template="CAST(%(expressions)s AS BINARY)", output_field=CharField())
        # MySQL compares text without case.
        rows = rows.alias(exact_topic=as_bytes if self._is_mysql else F("topic"), key_size=Length("key"))
        for topic, key in scan.except_keys:
            rows = rows.exclude(exact_topic=topic, key=key)
        rows = rows.exclude(exact_topic__in=scan.except_topics)
        short_key = Case(When(key_size__lte=MAX_LISTED_KEY_BYTES, then="key"))
        size = sum(Coalesce(Length(name), 0) for name in ("key", "value", "headers"))
        return [RowInfo.of(row) for row in rows.values_list("id", "topic", short_key, size)[: scan.limit]]

    def read(self, ids: Sequence[int]) -> list[Row]:
        token = Cast("token", CharField(max_length=36))
        rows = self._rows().filter(id__in=ids).values_list("id", token, *Row._fields[2:])
        return [Row.of(row, is_sqlite=self._is_sqlite) for row in rows]

    def delete(self, ids: Sequence[int], tokens: Sequence[UUID]) -> int:
        rows = self._rows().filter(id__in=ids, token__in=tokens)
        if not self._is_mysql:
            return int(rows.delete()[0])
        if not (found := list(rows.values_list("id", flat=True))):
            return 0
        with db.connections[self._using].cursor() as cursor:
            cursor.execute(mysql.delete_statement(rows.model._meta.db_table, found, tokens))
            return int(cursor.rowcount)

    def count(self, ids: Sequence[int], tokens: Sequence[UUID]) -> int:
        return int(self._rows().filter(id__in=ids, token__in=tokens).count())

    def backlog(self) -> Backlog:
        count = self._rows().values("id")[:MAX_COUNTED_ROWS].count()
        with contextlib.suppress(TypeError, ValueError):  # there is no row, or SQLite has stored an invalid time
            age = timezone.now() - self._rows().values_list("created_at", flat=True).first()
            return Backlog(count, max(0.0, age.total_seconds()))
        return Backlog(count)

    def disconnect(self) -> None:
        db.connections[self._using].close()

    def log_advice(self) -> None:
        mode = db.connections[self._using].settings_dict["OPTIONS"].get("transaction_mode")
        if self._is_sqlite and str(mode).upper() not in ("IMMEDIATE", "EXCLUSIVE"):
            _log.warning(
                'add "OPTIONS": {"transaction_mode": "IMMEDIATE"} to DATABASES[%r]; otherwise a transaction that reads '
                "and then writes fails with 'database is locked' while the relay deletes rows",
                self._using,
            )

    async def call_in_loop(self, method: Callable[..., T], *arguments: Any) -> T:
        return await sync_to_async(method)(*arguments)

    def _rows(self) -> Any:
        return objects("Record", self._using).order_by("id")
