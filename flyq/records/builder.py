"""Builds a record batch.

A batch's body is CBOR with five columns: timestamp deltas, keys, values, headers and offset deltas. The columns are
filled as records arrive, so encoding takes only a few C calls. A CBOR head is the type and length prefix of an item.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import repeat
from typing import TypeGuard

from flyq.model.errors import InvalidRecord, RecordTooLarge
from flyq.model.limits import MAX_HEADER_PAIRS_PER_BATCH, MAX_HEADERS_PER_RECORD, MAX_RECORDS_PER_BATCH
from flyq.records.formats.body import body_parts, encode_body
from flyq.records.formats.compression import NONE, compress
from flyq.records.header import (
    CRC_FROM,
    HEADER,
    HEADER_SIZE,
    HOLE,
    MAGIC,
    NO_PRODUCER,
    PREFIX_SIZE,
    TRANSACTIONAL,
    BatchHeader,
    computed_crc,
    parse_header,
    seal,
)
from flyq.records.message import Headers, Message, copy_headers
from flyq.records.scalars import plain_datetime, plain_int

RECORD_OVERHEAD = 72
"""Bytes counted per record for the CBOR heads of its key and value (at most 10) and for its list entries in memory.
If the entries were not counted, a buffer of tiny records could use ten times as much memory as `BatchBuilder.size`
reports."""
BODY_OVERHEAD = 32
"""An upper bound for the CBOR heads of the five columns."""

LARGEST_TIMESTAMP = 2**62
_ATTRIBUTES_LOW_BYTE = 22
_LARGE_VALUE_BYTES = 4096
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


class BatchBuilder:
    """Collects the records of one batch. `size` is an upper bound for the uncompressed batch in bytes."""

    __slots__ = ("_headers", "_keys", "_timestamps", "_values", "size")

    def __init__(self) -> None:
        self._timestamps: list[int] = []
        self._keys: list[bytes | None] = []
        self._values: list[bytes | None] = []
        # Headers are stored by record index, because most records have none.
        self._headers: dict[int, Headers] = {}
        self.size = HEADER_SIZE + BODY_OVERHEAD

    def __len__(self) -> int:
        return len(self._values)

    def append(self, key: bytes | None, value: bytes | None, headers: Headers | None, timestamp: int) -> None:
        """Add a record that `record_size` accepted."""
        if headers:
            self._headers[len(self._values)] = headers
        self._timestamps.append(timestamp)
        self._keys.append(key)
        self._values.append(value)
        self.size += record_size(key, value, headers)

    def extend(self, keys: Sequence[bytes | None], values: Sequence[bytes | None], timestamp: int, size: int) -> None:
        """Add records without headers; `size` is the sum of their `record_size`."""
        self._timestamps.extend(repeat(timestamp, len(values)))
        self._keys.extend(keys)
        self._values.extend(values)
        self.size += size

    def build(self, codec: int = NONE, producer: tuple[int, int, int] = (NO_PRODUCER, -1, -1)) -> bytearray:
        """Encode the batch with base offset 0. `producer` is (id, epoch, base sequence)."""
        count = len(self._values)
        headers = [self._headers.get(i) for i in range(count)] if self._headers else None
        return encode_batch(self._timestamps, self._keys, self._values, headers, codec=codec, producer=producer)


def check_timestamp(timestamp: int | datetime) -> int:
    """Return a record's timestamp in milliseconds. A naive `datetime` is local time. Raises `InvalidRecord`."""
    ms: object = timestamp
    if isinstance(timestamp, datetime):
        with suppress(ValueError, OverflowError, OSError):
            ms = (plain_datetime(timestamp).astimezone(UTC) - _EPOCH) // _MILLISECOND
    elif type(timestamp) is not int:
        ms = plain_int(timestamp)
    if type(ms) is not int or not 0 <= ms <= LARGEST_TIMESTAMP:
        raise InvalidRecord(
            f"timestamp must be an int of milliseconds since 1970 or a datetime from 1970 on, not {timestamp!r}"
        )
    return ms


def record_size(key: bytes | None, value: bytes | None, headers: Headers | None) -> int:
    """Return an upper bound for a record's encoded size. Raises `InvalidRecord` for a wrong type or invalid headers."""
    size = RECORD_OVERHEAD + 8  # the timestamp delta takes 8 bytes
    if value is not None:
        if type(value) is not bytes:
            raise InvalidRecord(f"a value must be bytes or None, not {type(value).__name__}")
        size += len(value)
    if key is not None:
        if type(key) is not bytes:
            raise InvalidRecord(f"a key must be bytes or None, not {type(key).__name__}")
        size += len(key)
    if headers:
        size += _headers_size(headers)
    return size


def _headers_size(headers: Headers) -> int:
    size = 5
    try:
        if len(headers) > MAX_HEADERS_PER_RECORD:
            raise InvalidRecord(f"a record can have at most {MAX_HEADERS_PER_RECORD} headers, got {len(headers)}")
        for name, value in headers:
            if type(name) is not str or not (value is None or type(value) is bytes):
                raise InvalidRecord("a header must be a pair of a str name and a bytes or None value")
            size += 11 + len(name.encode()) + len(value or b"")
    except (TypeError, ValueError):
        raise InvalidRecord("headers must be a sequence of (name, value) pairs; names must be valid text") from None
    return size


def encode_batch(
    timestamps: Sequence[int],
    keys: Sequence[bytes | None] | None,
    values: Sequence[bytes | None],
    headers: Sequence[Headers | None] | None = None,
    *,
    codec: int = NONE,
    base_offset: int = 0,
    leader_epoch: int = 0,
    producer: tuple[int, int, int] = (NO_PRODUCER, -1, -1),
    offset_deltas: Sequence[int] | None = None,
    last_offset_delta: int | None = None,
    checksum: bool = True,
) -> bytearray:
    """Encode columns as a batch. `timestamps` holds one absolute timestamp per record.

    `offset_deltas` and `last_offset_delta` are for compacted batches. If `checksum` is false, the batch is invalid
    until the caller passes it to `stamp_producer`, which writes the producer fields and the CRC.
    """
    count = len(values)
    if not 0 < count <= MAX_RECORDS_PER_BATCH:
        raise RecordTooLarge(f"a batch must contain 1 to {MAX_RECORDS_PER_BATCH} records, not {count}")
    if headers is not None and sum([len(h) for h in headers if h]) > MAX_HEADER_PAIRS_PER_BATCH:
        raise RecordTooLarge(f"a batch can have at most {MAX_HEADER_PAIRS_PER_BATCH} headers in total")
    base = low = high = timestamps[0]
    if timestamps.count(base) < len(timestamps):
        low, high = min(timestamps), max(timestamps)
    if low < 0 or high > LARGEST_TIMESTAMP:
        raise InvalidRecord(f"a timestamp must be in milliseconds since 1970, not {low if low < 0 else high}")
    deltas = None if low == high else timestamp_deltas(timestamps, None)
    if keys is not None and keys.count(None) == count:
        keys = None
    if codec == NONE and has_large_values(values):
        batch = bytearray().join([bytes(HEADER_SIZE), *body_parts(deltas, keys, values, headers, offset_deltas)])
    else:
        batch = bytearray(HEADER_SIZE) + compress(codec, encode_body(deltas, keys, values, headers, offset_deltas))
    last = count - 1 if last_offset_delta is None else last_offset_delta
    _write_header(batch, base_offset, leader_epoch, codec, last, base, high, producer, count)
    return _seal(batch) if checksum else batch


def finish_batch(batch: bytearray, count: int, base_timestamp: int, max_timestamp: int, checksum: bool) -> bytearray:
    """Write the header of an uncompressed batch whose body is in place. See `encode_batch` for `checksum`."""
    HEADER.pack_into(
        batch, 0, 0, len(batch) - PREFIX_SIZE, 0, MAGIC, 0, NONE, count - 1,
        base_timestamp, max_timestamp, NO_PRODUCER, -1, -1, count,
    )  # fmt: skip
    return _seal(batch) if checksum else batch


def mark_transactional(batch: bytearray) -> None:
    """Set a batch's transactional attribute. It is invalid until the caller passes it to `stamp_producer`."""
    batch[_ATTRIBUTES_LOW_BYTE] |= TRANSACTIONAL


def compress_batch(plain: bytearray, codec: int) -> bytearray:
    """Return a compressed copy of an uncompressed batch."""
    batch = bytearray(HEADER_SIZE) + compress(codec, memoryview(plain)[HEADER_SIZE:])
    seal(batch, parse_header(plain), codec)
    return batch


def timestamp_deltas(timestamps: Sequence[int], runs: Sequence[int] | None) -> array[int]:
    """Return each record's delta from the first timestamp.

    `runs[i]` is the number of consecutive records that have `timestamps[i]`. None means one record per timestamp.
    """
    base = timestamps[0]
    deltas = array("q", [timestamp - base for timestamp in timestamps])
    if runs is None or max(runs) == 1:
        return deltas
    return array("q", b"".join([deltas[index : index + 1] * length for index, length in enumerate(runs)]))


def has_large_values(values: Sequence[bytes | None]) -> TypeGuard[Sequence[bytes]]:
    """Return whether the values are large enough for `body_parts` to beat `encode_body`, judging by the first value.

    Encoding 64 values of 16 KiB took 179 us with `encode_body` and 60 us with `body_parts`; at 1 KiB they were equal.
    """
    first = values[0]
    return first is not None and len(first) >= _LARGE_VALUE_BYTES and None not in values


def build_batch(messages: Iterable[Message], *, now_ms: int, codec: int = NONE) -> bytearray:
    """Encode messages as one batch, with `now_ms` as default timestamp. Raises `InvalidRecord`, `RecordTooLarge`."""
    builder = BatchBuilder()
    for message in messages:
        timestamp = now_ms if message.timestamp is None else check_timestamp(message.timestamp)
        try:
            headers = copy_headers(message.headers) if message.headers else None
        except (TypeError, ValueError):
            raise InvalidRecord("headers must be (name, value) pairs; any str must be valid Unicode") from None
        builder.append(message.key, message.value, headers, timestamp)
    return builder.build(codec)


def hole_batch(base_offset: int, last_offset: int, leader_epoch: int, timestamp: int = 0) -> bytearray:
    """Build a hole: a batch without records that covers `base_offset` to `last_offset` inclusive."""
    batch = bytearray(HEADER_SIZE)
    delta = last_offset - base_offset
    _write_header(batch, base_offset, leader_epoch, HOLE, delta, timestamp, timestamp, (NO_PRODUCER, -1, -1), 0)
    return _seal(batch)


def clip_hole(hole: BatchHeader, start: int) -> bytearray:
    """Return the part of a hole from offset `start` on, for a reader that starts inside it (F3)."""
    return hole_batch(max(start, hole.base_offset), hole.last_offset, hole.leader_epoch, hole.base_timestamp)


def _write_header(
    batch: bytearray,
    base_offset: int,
    leader_epoch: int,
    attributes: int,
    last_offset_delta: int,
    base_timestamp: int,
    max_timestamp: int,
    producer: tuple[int, int, int],
    record_count: int,
) -> None:
    length = len(batch) - PREFIX_SIZE
    HEADER.pack_into(
        batch, 0, base_offset, length, leader_epoch, MAGIC, 0, attributes, last_offset_delta,
        base_timestamp, max_timestamp, *producer, record_count,
    )  # fmt: skip


def _seal(batch: bytearray) -> bytearray:
    batch[CRC_FROM - 4 : CRC_FROM] = computed_crc(batch, 0, len(batch)).to_bytes(4, "big")
    return batch
