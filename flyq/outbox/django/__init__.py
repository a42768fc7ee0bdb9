"""The outbox for Django. Add `flyq.outbox.django` to `INSTALLED_APPS`, and run `manage.py migrate`."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any
from uuid import UUID, uuid4

from django import db
from django.apps import apps as registry

from flyq.model.errors import UsageError
from flyq.outbox.rows import NOT_IN_TRANSACTION, Data, Headers, Row, TopicKey, new_columns

__all__ = ["DjangoStore", "publish"]


def publish(topic: str, value: Data, *, key: Data = None, headers: Headers = None, using: str = "default") -> None:
    """Store a record, which the relay publishes if the current transaction commits.

    Args:
        topic: The topic name.
        value: The value. Text is encoded as UTF-8, here and in the key and headers.
        key: The key, which selects the partition.
        headers: A mapping, or pairs of name and value.
        using: The alias of the database that holds the transaction.

    Raises:
        UsageError: No transaction is open.
        InvalidRecord: An argument has the wrong type.
    """
    connection = db.connections[using]
    # Ignore the transactions of a TestCase, so that tests find a missing `atomic`.
    in_test_only = connection.atomic_blocks and getattr(connection.atomic_blocks[-1], "_from_testcase", False)
    if connection.get_autocommit() or in_test_only:
        raise UsageError(f"{NOT_IN_TRANSACTION}; put both in `with transaction.atomic():`")
    _objects("Record", using).create(**new_columns(topic, value, key, headers))


class DjangoStore:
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

    def identity(self) -> UUID:
        token: UUID = _objects("Identity", self._using).get_or_create(id=1, defaults={"token": uuid4()})[0].token
        return token

    def oldest(self, limit: int, except_topics: Collection[str], except_keys: Collection[TopicKey]) -> list[Row]:
        rows = _objects("Record", self._using).exclude(topic__in=except_topics)
        for topic, key in except_keys:
            rows = rows.exclude(topic=topic, key=key)
        # psycopg2 returns binary columns as memoryviews.
        return [
            Row._make(bytes(column) if isinstance(column, memoryview) else column for column in row)
            for row in rows.order_by("id").values_list(*Row._fields)[:limit]
        ]

    def delete(self, ids: Sequence[int], tokens: Sequence[UUID]) -> None:
        _objects("Record", self._using).filter(id__in=ids, token__in=tokens).delete()

    def disconnect(self) -> None:
        db.connections[self._using].close()


def _objects(model: str, using: str) -> Any:
    """Look a model up late, because Django imports this module before it allows models to be imported."""
    if not registry.is_installed(__name__):
        raise UsageError(f"add {__name__!r} to INSTALLED_APPS, and run `manage.py migrate`")
    return registry.get_model("flyq_outbox", model).objects.using(using)
