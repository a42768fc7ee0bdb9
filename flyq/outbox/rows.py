"""The rows of the outbox table, and the interface through which the relay reads them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias
from uuid import UUID, uuid4

from flyq.client.arguments import check_destination
from flyq.client.tracing import current_headers
from flyq.model import cbor
from flyq.model.errors import InvalidRecord, RecordTooLarge
from flyq.model.limits import MAX_BATCH_BYTES, MAX_HEADERS_PER_RECORD
from flyq.model.names import check_changeable, check_topic_name

Data: TypeAlias = bytes | str | None
Headers: TypeAlias = Mapping[str, Data] | Iterable[tuple[str, Data]] | None
TopicKey: TypeAlias = tuple[str, bytes | None]

NOT_IN_TRANSACTION = "publish() must be called in the transaction that saves the data, or a crash can lose the record"


class Row(NamedTuple):
    """A record that waits to be published. `token` identifies it, because a database can reuse an `id`."""

    id: int
    token: UUID
    topic: str
    key: bytes | None
    value: bytes | None
    headers: bytes
    """A CBOR array of names and values."""


class Store(Protocol):
    """The outbox tables of one database. Each call is a transaction of its own."""

    errors: tuple[type[Exception], ...]
    """The exceptions that a database failure raises."""

    def identity(self) -> UUID:
        """Return the outbox's random id, creating it at the first call."""

    def oldest(self, limit: int, except_topics: Collection[str], except_keys: Collection[TopicKey]) -> list[Row]:
        """Return the committed rows with the lowest ids, in order."""

    def delete(self, ids: Sequence[int], tokens: Sequence[UUID]) -> None:
        """Delete the rows that have one of these ids and one of these tokens."""

    def disconnect(self) -> None:
        """Close the connections, so that the next call opens a new one."""


def new_columns(topic: str, value: Data, key: Data, headers: Headers) -> dict[str, Any]:
    """Return a new row's columns, with the caller's trace context. Raises `FlyqError` for an invalid record."""
    check_destination(topic, None)
    check_changeable(check_topic_name(topic))
    pairs = _header_pairs(headers)
    names = {name for name, _ in pairs}
    if "traceparent" not in names:
        pairs += [pair for pair in current_headers() if pair[0] not in names]
    if len(pairs) > MAX_HEADERS_PER_RECORD:
        raise InvalidRecord(f"a record can have at most {MAX_HEADERS_PER_RECORD} headers, not {len(pairs)}")
    data = {"key": _to_bytes("the key", key), "value": _to_bytes("the value", value), "headers": cbor.encode(pairs)}
    if (size := sum(len(part or b"") for part in data.values())) > MAX_BATCH_BYTES:
        raise RecordTooLarge(f"a record can have at most {MAX_BATCH_BYTES} bytes, not {size}")
    return {"token": uuid4(), "topic": topic, **data}


def _header_pairs(headers: Headers) -> list[tuple[str, bytes | None]]:
    pairs: list[Any] = list(headers.items() if isinstance(headers, Mapping) else headers or ())
    if not all(isinstance(pair, tuple | list) and len(pair) == 2 and isinstance(pair[0], str) for pair in pairs):
        raise InvalidRecord("headers must be a mapping or a list of (name, value) pairs, with str names")
    return [(name, _to_bytes(f"the header {name[:100]!r}", value)) for name, value in pairs]


def _to_bytes(description: str, data: object) -> bytes | None:
    if data is None:
        return None
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise InvalidRecord(f"{description} must be bytes, str or None, not {type(data).__name__}; encode it first")
