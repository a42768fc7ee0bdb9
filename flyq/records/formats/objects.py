# cython: boundscheck=False, wraparound=False
"""Turns the records of an uncompressed body into Python objects."""

from __future__ import annotations

from array import array
from typing import Any

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_HEADER_PAIRS_PER_BATCH
from flyq.records.formats.body import Columns
from flyq.records.formats.walker import Pair, Walker

_MODIFIED = "the batch was modified after it was validated"


class _Name:
    """A header's name, and what precedes the content of its value.

    `encoded` has `size` bytes up to the value, and `head_size` with the length `value_size`.
    """

    text: str
    encoded: bytes
    size: raw.i64
    head_size: raw.i64
    value_size: raw.i64


class HeaderDecoder:
    """Builds the headers of records, which usually have the same names in the same order, and often values of one size.

    Threads may share it. As in Kafka's Java client, invalid UTF-8 in a name is replaced with U+FFFD.
    Only Kafka's format can have any.
    """

    def __init__(self) -> None:
        self._names: list[Any] = [None] * 32  # for each format, the latest names of 16 positions
        self._first_name: Any = None  # faster to reach than the list's item
        self._reader = Pair()

    def decode(self, data: raw.Bytes, at: raw.i64, end: raw.i64, count: raw.i64, widest: raw.i64) -> Any:
        """Return the `Headers` that a `Walker` found at `at`. There is at least one."""
        headers: list[Any] | None = None if count == 1 else []
        index: raw.u64 = 0
        while True:
            slot: raw.u64 = index & 15 | (16 if widest else 0)
            name: _Name = self._names[slot] if slot else self._first_name
            size: raw.i64
            if (
                name is not None
                and name.head_size + name.value_size < end - at
                and raw.are_equal(name.encoded, 0, data, at, name.head_size)
            ):
                at, size = at + name.head_size, name.value_size
            else:
                name = self._name_at(data, at, end, widest, slot)
                item: raw.i64 = self._reader.value_item(data, at + name.size, end, widest)
                if item < 0:
                    raise CorruptBatch(_MODIFIED)
                at, size = item >> 31, (item & 0x7FFFFFFF) - 1
            header = name.text, None if size < 0 else raw.bytes_at(data, at, size)
            if raw.HAS_HINTS:
                raw.untrack(header)
            if headers is not None:
                headers.append(header)
            if count == 1:
                break
            at += size if size > 0 else 0
            index += 1
            count -= 1
        result = (header,) if headers is None else tuple(headers)
        if raw.HAS_HINTS:
            raw.untrack(result)
        return result

    def _name_at(self, data: raw.Bytes, at: raw.i64, end: raw.i64, widest: raw.i64, slot: raw.u64) -> _Name:
        name: _Name = self._names[slot]
        if name is not None and name.size <= end - at and raw.are_equal(name.encoded, 0, data, at, name.size):
            return name
        pair: Pair = Pair()
        if pair.read(data, at, end, widest) < 0:
            raise CorruptBatch(_MODIFIED)
        name = _Name.__new__(_Name)
        name.text = raw.bytes_at(data, pair.name, pair.name_size).decode("utf-8", "replace")
        name.encoded = raw.bytes_at(data, at, pair.value - at)
        name.size, name.head_size, name.value_size = pair.name + pair.name_size - at, pair.value - at, pair.value_size
        self._names[slot] = name
        self._first_name = self._names[0]
        return name


def decode_body(body: Buffer, magic: raw.i64, count: raw.i64, last_offset_delta: raw.i64) -> Columns:
    """Decode a body. Raises `CorruptBatch`."""
    columns = decode_if_few_headers(body, magic, count, last_offset_delta, MAX_HEADER_PAIRS_PER_BATCH)
    assert columns is not None  # more headers are an error
    return columns


def decode_if_few_headers(
    body: Buffer, magic: raw.i64, count: raw.i64, last_offset_delta: raw.i64, max_headers: raw.i64
) -> Columns | None:
    """Like `decode_body`, but return None instead of building more than `max_headers` headers."""
    walker: Walker = Walker()
    walker.open(body, magic, count, last_offset_delta)
    decoder: HeaderDecoder = HeaderDecoder()
    timestamps, offsets = array("q"), None if count == last_offset_delta + 1 else array("i")
    keys: list[Any] = []
    values: list[Any] = []
    headers: list[Any] = []
    has_times: raw.Flag = False
    has_keys: raw.Flag = False
    rows: raw.i64
    row: raw.i64
    while rows := walker.read(0):
        if walker.pairs > max_headers:
            return None
        timestamps.frombytes(walker.packed_timestamps(rows))
        _copy_fields(walker.data, walker.keys, walker.key_sizes, rows, keys)
        _copy_fields(walker.data, walker.values, walker.value_sizes, rows, values)
        for row in range(rows):
            has_times |= walker.timestamps[row] != 0
            has_keys |= walker.key_sizes[row] >= 0
            pairs: raw.i64 = walker.header_counts[row]
            at: raw.i64 = walker.headers[row]
            headers.append(decoder.decode(walker.data, at, walker.end, pairs, walker.widest) if pairs else None)
            if offsets is not None:
                offsets.append(walker.offsets[row])
    walker.check()
    times = timestamps if has_times else None
    return Columns(times, keys if has_keys else None, values, headers if walker.pairs else None, offsets)


def _copy_fields(data: raw.Bytes, starts: raw.Numbers, sizes: raw.Numbers, rows: raw.i64, fields: list[Any]) -> None:
    row: raw.i64
    for row in range(rows):
        fields.append(None if sizes[row] < 0 else raw.bytes_at(data, starts[row], sizes[row]))  # noqa: PERF401


def decode_keys(body: Buffer, magic: raw.i64, count: raw.i64, last_offset_delta: raw.i64) -> list[bytes]:
    """Return only the keys of a body, without the null ones. Raises `CorruptBatch`."""
    walker: Walker = Walker()
    walker.open(body, magic, count, last_offset_delta)
    keys: list[bytes] = []
    rows: raw.i64
    row: raw.i64
    while rows := walker.read(0):
        for row in range(rows):
            if walker.key_sizes[row] >= 0:
                keys.append(raw.bytes_at(walker.data, walker.keys[row], walker.key_sizes[row]))  # noqa: PERF401
    walker.check()
    return keys
