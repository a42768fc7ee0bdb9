"""Walks a whole uncompressed body to validate it, without copying its records."""

from __future__ import annotations

import sys
from array import array
from collections.abc import Sequence

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.model.limits import MIB
from flyq.records.formats.walker import Walker

_RELEASE_GIL_BYTES = 4 * MIB  # for a smaller body, reacquiring the GIL costs more than the work


class Scan:
    """What validation needs to know about a produced body. Raises `CorruptBatch` if it is malformed.

    Attributes:
        largest_timestamp_delta: The largest of the records' deltas.
        is_sequential: Whether the offset deltas are 0, 1, 2 and so on. Only Kafka's format may have others.
        keyless: The indexes of the records without a key. It is filled only with `keyed`, which requires keys.
    """

    def __init__(self, body: Buffer, magic: raw.i64, count: raw.i64, keyed: raw.Flag) -> None:
        walker: Walker = Walker()
        walker.open(body, magic, count, count - 1)
        walker.expect_produced()
        state: raw.ThreadState = raw.release_gil(walker.end >= _RELEASE_GIL_BYTES)
        lacks_keys: raw.Flag = self._summarize(walker)
        raw.acquire_gil(state)
        walker.check()
        self.keyless: Sequence[int] = _list_keyless(walker) if keyed and lacks_keys else ()

    def _summarize(self, walker: Walker) -> raw.Flag:
        """Return whether a record has no key."""
        rows: raw.i64 = walker.read(0)
        largest: raw.i64 = walker.timestamps[0] if rows else 0
        misplaced: raw.i64 = 0
        sizes: raw.i64 = 0
        row: raw.i64
        while rows:
            first: raw.i64 = walker.number - rows
            for row in range(rows):
                largest = max(largest, walker.timestamps[row])
                misplaced |= walker.offsets[row] ^ first + row
                sizes |= walker.key_sizes[row]
            rows = walker.read(0)
        self.largest_timestamp_delta, self.is_sequential = largest, not misplaced
        return sizes < 0


def _list_keyless(walker: Walker) -> Sequence[int]:
    found = array("i")
    rows: raw.i64
    row: raw.i64
    walker.rewind()
    while rows := walker.read(0):
        for row in range(rows):
            if walker.key_sizes[row] < 0:
                found.append(walker.number - rows + row)
    return found


def entry_starts(walker: Walker) -> list[array[int] | None]:
    """Walk a newly opened body. Return where the entries of its keys, values and headers start, and the last one ends.

    A null column has None. In Kafka's format, whole records take the place of the values. Raises `CorruptBatch`.
    """
    walker.check()
    size: raw.i64 = 4 * (walker.count + 1)
    buffer: bytearray = raw.new_buffer(size if walker.widest else 3 * size)
    out: raw.Output = raw.output_of(buffer)
    state: raw.ThreadState = raw.release_gil(walker.end >= _RELEASE_GIL_BYTES)
    _write_starts(walker, out, size)
    raw.acquire_gil(state)
    walker.check()
    if walker.widest:
        return [None, _unpacked(buffer, 0, size), None]
    keys = None if walker.keys_from < 0 else _unpacked(buffer, size, size)
    return [keys, _unpacked(buffer, 0, size), None if walker.headers_from < 0 else _unpacked(buffer, 2 * size, size)]


def _write_starts(walker: Walker, out: raw.Output, size: raw.i64) -> None:
    """Write the values' positions at 0, the keys' at `size`, and the headers' after them."""
    rows: raw.i64
    row: raw.i64
    at: raw.i64 = 4
    while rows := walker.read(0):
        for row in range(rows):
            if walker.widest:
                raw.set_little_i32(out, at, walker.ends[row])
            else:
                raw.set_little_i32(out, at, walker.values[row] + max(walker.value_sizes[row], 0))
                raw.set_little_i32(out, size + at, walker.keys[row] + max(walker.key_sizes[row], 0))
                raw.set_little_i32(out, 2 * size + at, walker.ends[row])
            at += 4
    raw.set_little_i32(out, 0, walker.begin if walker.widest else walker.values_from)
    if not walker.widest:
        raw.set_little_i32(out, size, walker.keys_from)
        raw.set_little_i32(out, 2 * size, walker.headers_from)


def _unpacked(buffer: bytearray, at: raw.i64, size: raw.i64) -> array[int]:
    numbers = array("I")
    numbers.frombytes(memoryview(buffer)[at : at + size])
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers
