"""Decodes framed keys and values with a broker's copy of the registry. A library is imported only when it is needed."""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from flyq.model.errors import (
    FlyqError,
    InvalidSchema,
    NotAvailable,
    NotRegistered,
    SchemaMismatch,
    UsageError,
    error_from_code,
)
from flyq.registry.records import Version
from flyq.registry.state import RegistryState
from flyq.schema import framing
from flyq.schema.definition import Definition, SchemaType

if TYPE_CHECKING:
    from flyq.schema.payloads.base import Payloads

_CACHED_SCHEMAS = 128
_CATCH_UP_SECONDS = 1.0
"""How long a read waits for the registry before it reports a schema as not known."""


class RegistryCopy(Protocol):
    """A broker's copy of the registry, which may lag."""

    state: RegistryState

    @property
    def exists(self) -> bool:
        """Whether the cluster has a topic of schemas."""

    @property
    def is_loading(self) -> bool:
        """Whether that topic exists, but has not been read to its end yet."""

    async def catch_up(self, seconds: float = ...) -> None:
        """Wait for every change that was acknowledged before this call. Raises `NotAvailable`."""


class _NoRegistry:
    exists = False

    def __init__(self, is_loading: bool) -> None:
        self.state, self.is_loading = RegistryState(), is_loading

    async def catch_up(self, seconds: float = 0) -> None:
        pass


def prefix_of(data: bytes | None, headers: Iterable[tuple[str, bytes | None]], field: str) -> bytes:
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
    """The broker sets `registry` when it starts. Any thread may call the synchronous methods."""

    def __init__(self, *, is_loading: bool = False) -> None:
        self.registry: RegistryCopy = _NoRegistry(is_loading)

    def uses(self, prefix: bytes) -> list[Version]:
        """Return the versions that this broker knows to have the schema, including the soft-deleted ones."""
        state, schema_id = self.registry.state, framing.schema_id(prefix)
        return state.with_guid(schema_name(prefix)) if schema_id is None else state.uses(schema_id)

    def decode(self, data: bytes, headers: Iterable[tuple[str, bytes | None]], field: str, max_bytes: int) -> Any:
        """Return a framed key or value as JSON data. This may parse a schema, so never call it on the event loop.

        Raises:
            NotRegistered: This broker does not know the schema, perhaps only because it lags.
            SchemaMismatch: The bytes are malformed, or more than `max_bytes`.
            InvalidSchema: Another registry has stored a schema that cannot be parsed.
            UsageError: The `schema` extra is missing.
        """
        prefix = prefix_of(data, headers, field)
        if not (uses := self.uses(prefix)):
            raise NotRegistered(f"schema {schema_name(prefix)} is not in this cluster's registry")
        if len(data) > max_bytes:
            raise SchemaMismatch(f"a {field} of more than {max_bytes} bytes is not decoded")
        if len(prefix) == framing.GUID_PREFIX_SIZE:
            data = framing.header_prefix(headers, field) + data
        if uses[-1].schema_type is SchemaType.JSON:
            return _decode_json(data[len(prefix) :])
        payloads = _load(self.registry.state.resolve(*uses[-1].content))
        if isinstance(payloads, tuple):
            raise error_from_code(*payloads)
        return payloads.to_json(data)

    async def catch_up(self, seconds: float = _CATCH_UP_SECONDS) -> str:
        """Briefly wait for the latest schemas. Return why they are not available, or ""."""
        try:
            await self.registry.catch_up(seconds)
        except NotAvailable as error:
            return error.message
        return ""


def _decode_json(payload: bytes) -> Any:
    """Reading JSON needs neither its schema nor the `schema` extra."""
    try:
        return msgspec.json.decode(payload)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise SchemaMismatch(f"the bytes do not match their schema: {error}") from None


@lru_cache(maxsize=_CACHED_SCHEMAS)
def _load(definition: Definition) -> Payloads | tuple[int, str]:
    """Return an error as its code and message, so that a bad schema is not parsed again for each record."""
    from flyq.schema.formats.parsing import missing_extra
    from flyq.schema.payloads.loading import load

    try:
        return load(definition)
    except FlyqError as error:
        return error.code, error.message
    except ImportError as error:
        return UsageError.code, missing_extra(error).message
    except Exception as error:  # one schema must not stop the indexing of a partition
        return InvalidSchema.code, f"the schema cannot be used: {type(error).__name__}: {error!s:.200}"
