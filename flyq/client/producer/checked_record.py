"""Validates what an application sends. Every send method of both clients makes a `CheckedRecord`."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

from flyq.client.deferred import Deferred
from flyq.host import raw
from flyq.model.cbor import decode
from flyq.model.errors import InvalidRecord
from flyq.model.limits import MAX_HEADERS_PER_RECORD
from flyq.model.timestamps import SECONDS_END, seconds_problem
from flyq.records.builder import LARGEST_TIMESTAMP, check_timestamp, record_size
from flyq.records.formats.body import ARRAY, BYTES_HEADS, item_head
from flyq.records.message import Headers, Message

if TYPE_CHECKING:
    from flyq.client.serialization import Record

PER_RECORD = record_size(None, None, None)
NO_TIMESTAMP = -1
"""The record gets the time at which it is appended to a batch."""

_PER_RECORD, _MAX_HEADERS = PER_RECORD, MAX_HEADERS_PER_RECORD
_PER_HEADER_LIST, _PER_HEADER = 5, 11  # as in `record_size`
_FEW_HEADERS = 16
"""Up to this many, it is faster to copy the encoded headers again for each further one than to join them."""
_NULL = b"\xf6"
_TEXT = 3  # CBOR's major type
_SHORT_ARRAY_HEADS = [item_head(ARRAY, count) for count in range(64)]
_SHORT_TEXT_HEADS = [item_head(_TEXT, size) for size in range(64)]
_SHORT_BYTES_HEADS = [BYTES_HEADS[size] for size in range(256)]
_NOT_PAIRS = "headers must be a dict or a sequence of (name, value) pairs; any str must be valid Unicode"


def check_send_timestamp(timestamp: int | datetime) -> int:
    """Return the timestamp in milliseconds. Raises `InvalidRecord`, also if it is evidently in seconds."""
    if type(timestamp) is int and SECONDS_END <= timestamp <= LARGEST_TIMESTAMP:
        return timestamp
    ms = check_timestamp(timestamp)
    if (problem := seconds_problem(ms)) is not None:
        raise InvalidRecord(problem)
    return ms


def _length(item: Any, role: str) -> raw.i64:
    if type(item) is not bytes:
        if type(item) is Deferred:
            return item.size
        raise InvalidRecord(f"a {role} must be bytes or None, not {type(item).__name__}")
    data: bytes = item
    return len(data)


class _HeaderName:
    """`start` is the encoded header up to its value, and `size` what the header adds to a record without its value."""

    __slots__ = ("name", "size", "start")

    def __init__(self, name: str) -> None:
        self.name = name
        text: bytes = name.encode()
        self.size = _PER_HEADER + len(text)
        head: bytes = _SHORT_TEXT_HEADS[len(text)] if len(text) < 64 else item_head(_TEXT, len(text))
        self.start: bytes = raw.concat(_SHORT_ARRAY_HEADS[2], head, text, b"")


_header_names: dict[str, _HeaderName] = {}
_latest_name = _HeaderName("")
"""Consecutive records often have the same single header."""


def _header_name(name: Any) -> _HeaderName:
    global _latest_name
    known: _HeaderName | None = _latest_name
    if known is not None and known.name is name:
        return known
    if type(name) is not str:
        raise InvalidRecord(f"a name in headers must be a str, not {type(name).__name__}")
    known = _header_names.get(name)
    if known is None:
        known = _HeaderName(name)
        if known.size < 256 and len(_header_names) < 1000:
            _header_names[name] = known
    _latest_name = known
    return known


class CheckedRecord:
    """A record with a valid key, value, headers and timestamp. Its topic and partition need metadata to be checked.

    Attributes:
        headers: The record's entry in the headers column, or None. Later changes by the application do not affect it.
        size: The record's `record_size`.
        caller: The `Caller` that sends it, or None if no flush needs to know.
    """

    __slots__ = ("caller", "headers", "key", "partition", "size", "timestamp", "topic", "value")

    def _fill(
        self, topic: Any, value: Any, key: Any, headers: Any, partition: Any, timestamp: Any, now_ms: raw.i64
    ) -> None:
        """Set all fields, or raise `InvalidRecord`. Compiled, this is much faster than a call of `__init__`."""
        self.timestamp = now_ms if timestamp is None else check_send_timestamp(timestamp)
        self.size = _PER_RECORD
        if value is not None:
            self.size += _length(value, "value")
        if key is not None:
            self.size += _length(key, "key")
        self.headers: bytes | None = None
        if headers:
            try:
                self._encode_headers(headers)
            except (TypeError, ValueError):
                raise InvalidRecord(_NOT_PAIRS) from None
        self.topic: str = topic
        self.value: bytes | None = value
        self.key: bytes | None = key
        self.partition: int | None = partition
        self.caller: Any = None

    def _encode_headers(self, headers: Any) -> None:
        count: raw.i64 = len(headers)
        if count > _MAX_HEADERS:
            raise InvalidRecord(f"a record can have at most {MAX_HEADERS_PER_RECORD} headers, got {count}")
        entry: bytes = _SHORT_ARRAY_HEADS[count] if count < 64 else item_head(ARRAY, count)
        self.size += _PER_HEADER_LIST
        if type(headers) is dict and count <= _FEW_HEADERS:
            by_name: dict[Any, Any] = headers
            for name, value in by_name.items():
                entry = self._with_header(entry, name, value)
                count -= 1
        elif (type(headers) is list or type(headers) is tuple) and count <= _FEW_HEADERS:
            for name, value in headers:
                entry = self._with_header(entry, name, value)
                count -= 1
        else:
            parts: list[bytes] = [entry]
            for name, value in headers.items() if isinstance(headers, Mapping) else headers:
                parts.append(self._with_header(b"", name, value))
                count -= 1
            entry = b"".join(parts)
        if count:
            raise InvalidRecord("headers changed size during the call")
        self.headers = entry

    def _with_header(self, entry: bytes, name: Any, value: Any) -> bytes:
        """Return `entry` followed by the encoded header, and count that in `size`."""
        known: _HeaderName = _header_name(name)
        self.size += known.size
        if value is None:
            return raw.concat(entry, known.start, _NULL, b"")
        if type(value) is not bytes:
            if not isinstance(value, str):
                raise InvalidRecord(f"a value in headers must be bytes, str or None, not {type(value).__name__}")
            value = str.encode(value)
        data: bytes = value
        size: raw.i64 = len(data)
        self.size += size
        return raw.concat(entry, known.start, _SHORT_BYTES_HEADS[size] if size < 256 else BYTES_HEADS[size], data)

    def decoded_headers(self) -> Headers | None:
        return None if self.headers is None else tuple([(name, value) for name, value in decode(self.headers)])

    def fields(self) -> Record:
        """Return the arguments of a send of this record."""
        timestamp = None if self.timestamp == NO_TIMESTAMP else self.timestamp
        return self.topic, self.value, self.key, self.decoded_headers(), self.partition, timestamp

    def complete(self) -> None:
        """Replace a `Deferred` key or value with its bytes. Raises `InvalidRecord`."""
        key: Any = self.key
        value: Any = self.value
        if type(key) is Deferred:
            self.key = key.complete()
            self.size += len(self.key) - key.size
        if type(value) is Deferred:
            self.value = value.complete()
            self.size += len(self.value) - value.size

    def is_deferred(self) -> bool:
        fields: tuple[Any, Any] = self.key, self.value
        return Deferred in map(type, fields)

    def copy(self) -> CheckedRecord:
        other: CheckedRecord = CheckedRecord.__new__(CheckedRecord)
        other.topic, other.value, other.key, other.headers = self.topic, self.value, self.key, self.headers
        other.partition, other.timestamp, other.size = self.partition, self.timestamp, self.size
        other.caller = self.caller
        return other


def check_record(fields: Record, now_ms: raw.i64) -> CheckedRecord:
    """Validate the arguments of a send. `now_ms` is the default timestamp. Raises `InvalidRecord`."""
    topic, value, key, headers, partition, timestamp = fields
    record: CheckedRecord = CheckedRecord.__new__(CheckedRecord)
    record._fill(topic, value, key, headers, partition, timestamp, now_ms)
    return record


class ItemFields:
    """The fields of an item of `send_many`. A loop reuses one object, because a tuple for each item would be slower."""

    __slots__ = ("headers", "key", "timestamp", "value")

    def _read(self, item: Any) -> None:
        """Take the fields of an item in any accepted form. Raises `InvalidRecord`."""
        if type(item) is bytes or item is None or type(item) is Deferred:
            self._set(item, None, None, None)
        elif isinstance(item, tuple) and 2 <= len(item) <= 3:
            self._set(item[1], item[0], item[2] if len(item) == 3 else None, None)
        elif isinstance(item, Message):
            self._set(item.value, item.key, item.headers, item.timestamp)
        elif isinstance(item, InvalidRecord):  # stands for a record whose serializer failed
            raise item
        else:
            forms = "bytes, a (key, value) or (key, value, headers) tuple or a Message"
            raise InvalidRecord(f"a record must be {forms}, not {type(item).__name__}")

    def _set(self, value: Any, key: Any, headers: Any, timestamp: Any) -> None:
        self.value, self.key, self.headers, self.timestamp = value, key, headers, timestamp


def fields_of(topic: Any, item: Any, partition: Any) -> Record:
    """Convert an item of `send_many`, in any accepted form, to the arguments of a send. Raises `InvalidRecord`."""
    fields: ItemFields = ItemFields.__new__(ItemFields)
    fields._read(item)
    return topic, fields.value, fields.key, fields.headers, partition, fields.timestamp
