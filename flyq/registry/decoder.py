"""Decodes framed keys and values with a broker's copy of the registry."""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from contextlib import suppress
from functools import cache, partial
from typing import Protocol

from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError, NotAvailable, NotRegistered, SchemaMismatch, UsageError
from flyq.registry.conversion import Converter, ReadAhead, Task
from flyq.registry.copies import json_payload
from flyq.registry.field_condition import Speller
from flyq.registry.jobs import Action
from flyq.registry.records import Version
from flyq.registry.state import RegistryState
from flyq.schema import framing
from flyq.schema.definition import Definition, SchemaType

_CATCH_UP_SECONDS = 1.0
"""How long a read waits for the registry before it reports a schema as not known."""
_OUTAGE_SECONDS = 5.0
"""After a failed wait, writes use the broker's copy for this long without waiting again."""

Headers = Iterable[tuple[str, bytes | None]]
Field = tuple[bytes, Headers, str]
"""Stored bytes, the headers of their record, and "key" or "value"."""


class RegistryCopy(Protocol):
    """A broker's copy of the registry, which may lag."""

    state: RegistryState

    @property
    def exists(self) -> bool:
        """Whether the cluster has a topic of schemas."""

    @property
    def is_loading(self) -> bool:
        """Whether that topic exists, but has not been read to its end yet."""

    @property
    def is_closed(self) -> bool:
        """Whether that topic is still being imported, restored or followed by a standby."""

    async def catch_up(self, seconds: float = ...) -> None:
        """Wait for every change that was acknowledged before this call. Raises `NotAvailable`."""


class _NoRegistry:
    exists = is_closed = False

    def __init__(self, is_loading: bool) -> None:
        self.state, self.is_loading = RegistryState(), is_loading

    async def catch_up(self, seconds: float = 0) -> None:
        pass


def prefix_of(data: bytes | None, headers: Headers, field: str) -> bytes:
    """Return the bytes that name the schema of a record's "key" or "value", or b"" if it is not framed."""
    if data is None:
        return b""
    if headers and (in_header := framing.header_prefix(headers, field)):
        return in_header[: framing.GUID_PREFIX_SIZE]
    return data[: framing.PREFIX_SIZE] if framing.schema_id(data) else b""


def schema_name(prefix: bytes) -> str:
    """Return the id or GUID in a result of `prefix_of`."""
    return str(framing.schema_id(prefix) or uuid.UUID(bytes=prefix[1:]))


class RecordDecoder:
    """The broker sets `registry` when it starts, and stops `converter`. Any thread may call the synchronous methods."""

    def __init__(self, *, is_loading: bool = False) -> None:
        self.registry: RegistryCopy = _NoRegistry(is_loading)
        self.converter = Converter()
        self._outage_ends = 0.0

    def uses(self, prefix: bytes) -> list[Version]:
        """Return the versions that this broker knows to have the schema, including the soft-deleted ones."""
        state, schema_id = self.registry.state, framing.schema_id(prefix)
        return state.with_guid(schema_name(prefix)) if schema_id is None else state.uses(schema_id)

    async def catch_up(self, seconds: float = _CATCH_UP_SECONDS) -> str:
        """Briefly wait for the latest schemas. Return why they are not available, or ""."""
        try:
            await self.registry.catch_up(seconds)
        except NotAvailable as error:
            return error.message
        return ""

    async def update_subjects(self) -> None:
        """Catch up before a write, which must know whether its topic has a subject.

        An outage of the registry must not stop all writes, so the broker's copy is then used as it is.

        Raises:
            NotAvailable: The broker has no copy yet.
        """
        registry = self.registry
        if not registry.exists or registry.is_closed or (boot_time() < self._outage_ends and not registry.is_loading):
            return
        if outage := await self.catch_up():
            if registry.is_loading:
                raise NotAvailable(f"the schema registry has not been read yet: {outage}")
            self._outage_ends = boot_time() + _OUTAGE_SECONDS


class FieldReader:
    """Decodes keys and values of up to `max_bytes`. It is for one thread at a time, and never for the event loop."""

    def __init__(self, decoder: RecordDecoder, max_bytes: int, action: Action = Action.SHOW) -> None:
        self._decoder, self._max_bytes, self._action = decoder, max_bytes, action
        self.ahead = ReadAhead(decoder.converter)
        self._spellers: dict[bytes, Speller | None] = {}

    def expect(self, fields: Iterable[Field]) -> None:
        """Name the fields that `json` will probably get next, which makes it faster. They need not be framed."""
        tasks = []
        for field in fields:
            if prefix := prefix_of(*field):
                with suppress(FlyqError):
                    tasks.append(self._task(prefix, *field))
        self.ahead.expect(task for task in tasks if task.schema.type is not SchemaType.JSON)

    def json(self, data: bytes, headers: Headers, field: str) -> bytes:
        """Return a framed "key" or "value" as JSON text.

        Raises:
            NotRegistered: This broker does not know the schema, perhaps only because it lags.
            FlyqError: One of `ReadAhead.result`.
            Unprepared: Only if `ahead.may_wait` is off.
        """
        task = self._task(prefix_of(data, headers, field), data, headers, field)
        if task.schema.type is SchemaType.JSON:
            return json_payload(task.data)
        return self.ahead.result(task)

    def speller(self, prefix: bytes) -> Speller | None:
        """Return that of a schema which `json` has used, unless the schema leaves JSON as it is."""
        if prefix not in self._spellers:
            self._spellers[prefix] = None
            if (uses := self._decoder.uses(prefix)) and uses[-1].schema_type is not SchemaType.JSON:
                schema = self._decoder.registry.state.resolve(*uses[-1].content)
                self._spellers[prefix] = cache(partial(self._spell, schema))
        return self._spellers[prefix]

    def _spell(self, schema: Definition, text: bytes) -> bytes | None:
        try:
            payload = self.ahead.result(Task(schema, text, Action.WRITE))
            return self.ahead.result(Task(schema, framing.prefix(1) + payload))
        except (SchemaMismatch, UsageError):
            return None

    def _task(self, prefix: bytes, data: bytes, headers: Headers, field: str) -> Task:
        if not (uses := self._decoder.uses(prefix)):
            raise NotRegistered(f"schema {schema_name(prefix)} is not in this cluster's registry")
        if len(data) > self._max_bytes:
            raise SchemaMismatch(f"a {field} of more than {self._max_bytes} bytes is not decoded")
        if len(prefix) == framing.GUID_PREFIX_SIZE:
            data = framing.header_prefix(headers, field) + data
        if uses[-1].schema_type is SchemaType.JSON:  # reading needs neither its references nor the `schema` extra
            return Task(Definition(SchemaType.JSON, ""), data)
        return Task(self._decoder.registry.state.resolve(*uses[-1].content), data, self._action)
