"""A batch's records, and their encoding: one CBOR column each for timestamps, keys, values, headers and offsets."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from flyq.host import raw
from flyq.records.formats.body import BYTES_HEADS
from flyq.records.header import HEADER_SIZE

_BYTES, _ARRAY = 0x40, 0x80  # CBOR's major types
_NULL = b"\xf6"
_SHORT_HEADS = [BYTES_HEADS[size] for size in range(256)]  # interpreted, much faster than `_append_head`
_ZEROED_HEADER = bytes(HEADER_SIZE)


def _append_head(out: bytearray, major: raw.i64, number: raw.i64) -> None:
    """Append the head of a CBOR item, in its shortest form. No batch has an item of 4 GiB."""
    if number < 24:
        raw.append_number(out, major | number, 1)
    elif number < 0x100:
        raw.append_number(out, (major | 24) << 8 | number, 2)
    elif number < 0x10000:
        raw.append_number(out, (major | 25) << 16 | number, 3)
    else:
        raw.append_number(out, (major | 26) << 32 | number, 5)


def _append_column(out: bytearray, items: list[Any], count: raw.i64) -> None:
    """Append `items`, padded with nulls."""
    index: raw.i64
    _append_head(out, _ARRAY, count)
    for index in range(len(items)):
        if raw.HAS_HINTS:
            raw.prefetch_item(items, index + 8)
        item: bytes | None = items[index]
        if item is None:
            raw.append(out, _NULL)
            continue
        size: raw.i64 = len(item)
        if size < 256:
            raw.append(out, _SHORT_HEADS[size])
        else:
            _append_head(out, _BYTES, size)
        raw.append(out, item)
    if count > len(items):
        raw.append(out, _NULL * (count - len(items)))


class RecordColumns:
    """The base of `Batch`: its records, until they are encoded.

    Only `values` has an entry for each record. `keys` ends with the last record that has a key. `headers` has each
    record's encoded headers, or is empty if no record has any. Timestamps are run-length encoded; a *run* is a series
    of records with the same timestamp.

    Attributes:
        size: An upper bound of the uncompressed size in bytes.
        explicit: The index ranges of the records whose partition the caller chose, as [start, stop, start, stop, ...].
        callers: The `Caller` of each series of records, by the index of its first. Earlier records have none.
    """

    __slots__ = (
        "_caller", "_run_starts", "_run_timestamps", "_timestamp", "callers", "explicit", "headers", "keys", "size",
        "values",
    )  # fmt: skip

    def __init__(self, empty_size: raw.i64) -> None:
        self.size = empty_size
        self.keys: list[bytes | None] = []
        self.values: list[bytes | None] = []
        self.headers = bytearray()
        self.explicit: list[int] = []
        self.callers: dict[int, Any] = {}
        self._caller: Any = None
        self._timestamp = -1
        self._run_starts: list[int] = []
        self._run_timestamps: list[int] = []

    def set_caller(self, caller: Any) -> None:
        """Note who sends the next records."""
        self._set_caller(caller)

    def _set_caller(self, caller: Any) -> None:
        if caller is not self._caller:
            self._caller = self.callers[len(self.values)] = caller

    def add(self, key: Any, value: Any, headers: bytes | None, timestamp: int, is_explicit: bool) -> int:
        """Add a valid record with its encoded headers, and return its index. The caller updates `size`."""
        return self._add(key, value, headers or None, timestamp, 0, is_explicit)

    def _add(
        self, key: Any, value: Any, headers: bytes | None, timestamp: raw.i64, size: raw.i64, is_explicit: bool
    ) -> raw.i64:
        index: raw.i64 = len(self.values)
        if headers is not None:
            if index and not self.headers:
                raw.append(self.headers, _NULL * index)
            raw.append(self.headers, headers)
        elif self.headers:
            raw.append(self.headers, _NULL)
        if is_explicit:
            if self.explicit and self.explicit[-1] == index:
                self.explicit[-1] = index + 1
            else:
                self.explicit += (index, index + 1)
        if timestamp != self._timestamp or not index:
            self._begin_run(timestamp)
        if key is not None:
            while len(self.keys) < index:
                self.keys.append(None)
            self.keys.append(key)
        self.values.append(value)
        self.size += size
        return index

    def extend(
        self, keys: Sequence[bytes | None] | None, values: Sequence[bytes | None], timestamp: raw.i64, size: raw.i64
    ) -> None:
        """Add at least one valid record without headers."""
        if timestamp != self._timestamp or not self.values:
            self._begin_run(timestamp)
        if keys is not None:
            self.keys += [None] * (len(self.values) - len(self.keys))
            self.keys += keys
        if self.headers:
            self.headers += _NULL * len(values)
        self.values += values
        self.size += size

    def _begin_run(self, timestamp: raw.i64) -> None:
        self._timestamp = timestamp
        self._run_starts.append(len(self.values))
        self._run_timestamps.append(timestamp)

    def replace_timestamps(self, append_time: int) -> None:
        """Set every record's timestamp to the broker's append time."""
        self._run_starts, self._run_timestamps = [0], [append_time]

    def encode(self) -> bytearray:
        """Return an uncompressed batch with a zeroed header."""
        count: raw.i64 = len(self.values)
        out: bytearray = raw.reserved_buffer(self.size)
        raw.append(out, _ZEROED_HEADER)
        _append_head(out, _ARRAY, 5)
        self._append_timestamps(out, count)
        if self.keys:
            _append_column(out, self.keys, count)
        else:
            raw.append(out, _NULL)
        _append_column(out, self.values, count)
        if self.headers:
            _append_head(out, _ARRAY, count)
            raw.append_buffer(out, self.headers)
        else:
            raw.append(out, _NULL)
        raw.append(out, _NULL)  # the offsets are consecutive
        return out

    def _append_timestamps(self, out: bytearray, count: raw.i64) -> None:
        """Append each record's difference from the first timestamp, or null if all are equal."""
        runs: raw.i64 = len(self._run_timestamps)
        run: raw.i64
        if runs <= 1:
            raw.append(out, _NULL)
            return
        _append_head(out, _BYTES, 8 * count)
        base: raw.i64 = self._run_timestamps[0]
        start: raw.i64 = 0
        for run in range(runs):
            timestamp: raw.i64 = self._run_timestamps[run]
            stop: raw.i64 = self._run_starts[run + 1] if run + 1 < runs else count
            raw.append_little_i64(out, timestamp - base, stop - start)
            start = stop

    def free_records(self) -> None:
        """Free all columns except the timestamps and `explicit`."""
        self.keys.clear()
        self.values.clear()
        self.headers.clear()
