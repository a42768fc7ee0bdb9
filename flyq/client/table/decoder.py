"""Deserializes a table's records, so that a bad one affects only its own key."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from msgspec.structs import replace

from flyq.client.cluster.cluster import Cluster
from flyq.client.decoder_outages import unavailable_schema
from flyq.client.records import AnyRecord, ConsumerRecord
from flyq.client.serialization import RecordDeserializer, schemas_of
from flyq.client.table.lookups import Undecodable
from flyq.client.table.settings import TableSettings
from flyq.host.clock import boot_time
from flyq.model.errors import UndecodableRecord


class Decoder:
    """`unhashable` is the type of a key that cannot be in a dict, if there was one."""

    def __init__(self, cluster: Cluster, settings: TableSettings) -> None:
        self._cluster, self._topic = cluster, settings.topic
        self._deserializer = RecordDeserializer(
            settings.key_deserializer, settings.value_deserializer, partial(schemas_of, cluster)
        )
        self.unhashable: type | None = None
        self._has_warned: set[str] = set()

    async def decode(self, records: list[ConsumerRecord]) -> list[tuple[Any, Any] | None]:
        """Return each record's key and value, or None if its key is unusable. Raises if an outage lasts."""
        decoded = []
        for record in records:
            try:
                typed: AnyRecord | None = self._deserializer.deserialize(record)
            except UndecodableRecord as error:
                typed = await self._recover(record, error)
            decoded.append((typed.key, typed.value) if typed is not None and self._is_hashable(typed) else None)
        return decoded

    async def _recover(self, record: ConsumerRecord, error: UndecodableRecord) -> AnyRecord | None:
        deadline = boot_time() + self._cluster.settings.request_timeout_ms / 1000
        while error.retry_after is not None:  # the record itself may be valid
            cause = unavailable_schema(error)
            if boot_time() >= deadline or (cause is not None and (cause.is_absent or not cause.is_transient)):
                raise error
            await asyncio.sleep(error.retry_after)
            try:
                return self._deserializer.deserialize(record)
            except UndecodableRecord as next_error:
                error = next_error
        if error.details["field"] == "key":
            self._report("key", f"{error.message}; the table ignores such records")
            return None
        self._report("value", f"{error.message}; lookups of such keys fail")
        without_value = replace(record, value=None)
        return replace(self._deserializer.deserialize(without_value), value=Undecodable(error))

    def _is_hashable(self, record: AnyRecord) -> bool:
        try:
            _check_key(record.key)
        except TypeError as error:
            self.unhashable = type(record.key)
            place = f"topic {record.topic}, partition {record.partition}, offset {record.offset}"
            self._report("key", f"cannot use the key at {place}: {error}; the table ignores such records")
            return False
        return True

    def _report(self, field: str, message: str) -> None:
        self._cluster.events.emit("table_trouble", message, quiet=field in self._has_warned, topic=self._topic)
        self._has_warned.add(field)


def _check_key(key: object) -> None:
    """Raises `TypeError` unless a later record's key can replace or delete this one in a dict."""
    hash(key)
    if key is not None and type(key).__hash__ is object.__hash__:
        raise TypeError(f"{type(key).__name__} is hashed by identity, not by value")
