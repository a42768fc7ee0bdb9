"""Validates an uncompressed batch body of either format, and locates its records. No other code parses a whole body.

`body.py` and `kafka_body.py` describe the formats. Compiled, a walk can run without the GIL, so it raises nothing: it
stops at the first problem, which `Walker.check` reports.
"""

from __future__ import annotations

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.model import limits
from flyq.model.errors import CorruptBatch
from flyq.records.header import MAGIC

_PROBLEMS = (
    "",
    "it is truncated",
    "an item has the wrong type",
    "a varint is too long",
    "a length or count is negative",
    "a header name is null",
    "a header name is not UTF-8",
    f"too many headers; the limits are {limits.MAX_HEADERS_PER_RECORD} per record in FlyQ's format, and "
    f"{limits.MAX_HEADER_PAIRS_PER_BATCH} per batch",
    "it is shorter than it declares",
    "its number of entries is not the batch's record count",
    "other bytes follow it",
    "offset deltas must increase, and not exceed the batch's last",
    "the batch has an incorrect record count",
)
_TRUNCATED, _WRONG_TYPE, _LONG_VARINT, _NEGATIVE, _NULL_NAME, _NOT_UTF8, _MANY_HEADERS = range(1, 8)
_SHORT_RECORD, _WRONG_ENTRIES, _TRAILING_BYTES, _WRONG_OFFSET, _WRONG_COUNT = range(8, 13)
_COLUMN_NAMES = ("timestamps", "keys", "values", "headers", "offsets")
_WHOLE_BODY, _TIMESTAMPS, _KEYS, _VALUES, _HEADERS, _OFFSETS = range(-1, 5)

_MAGIC, _MAX_RECORDS = MAGIC, limits.MAX_RECORDS_PER_BATCH
_MAX_HEADERS, _MAX_PAIRS = limits.MAX_HEADERS_PER_RECORD, limits.MAX_HEADER_PAIRS_PER_BATCH

# The first byte of a CBOR item is its type plus a length code. A code below `_ONE_BYTE` is the length itself, and the
# codes from there to `_EIGHT_BYTES` say that it follows in 1, 2, 4 or 8 bytes.
_BYTES, _TEXT, _ARRAY, _NULL = 0x40, 0x60, 0x80, 0xF6
_ONE_BYTE, _TWO_BYTES, _EIGHT_BYTES = 24, 25, 27
_PAIR_HEAD, _BODY_HEAD = _ARRAY + 2, _ARRAY + len(_COLUMN_NAMES)
_SHORT_PAIR_BYTES = 2 + 2 * _ONE_BYTE  # more than a header whose name and value each have their length in the code
_SHORT_STRING_BYTES = 2 + 255  # the longest string whose length follows in one byte
_TIMESTAMP_BYTES, _OFFSET_BYTES = 8, 4

# Each byte of a varint has `_DIGIT_BITS` bits of the number, and a higher bit that is set if more bytes follow.
_DIGIT_BITS, _DIGIT_MASK = 7, 0x7F
_INT_WIDTH, _LONG_WIDTH = 5, 10  # the most bytes for 32 and 64 bits

_SIZE_BITS = 31  # of an item; see `Pair`
_SIZE_MASK = (1 << _SIZE_BITS) - 1
_TABLE_COLUMNS, _CELL_BYTES = 10, 8
ROWS = 1024
"""A table of this many rows holds most batches, which are then read only once."""
_ROWS = ROWS


class Pair:
    """Reads single items, and holds the positions and sizes of one record header. The size of a null value is -1.

    An *item* is returned as `position << _SIZE_BITS | size + 1`, with the position of its content, which is before
    `end`, and a size of -1 for null. A negative result is a negated problem.
    """

    def cbor_item(self, data: raw.Bytes, at: raw.i64, end: raw.i64, kind: raw.i64) -> raw.i64:
        if at >= end:
            return -_TRUNCATED
        size: raw.i64 = data[at] ^ kind
        at += 1
        if size == _ONE_BYTE and at < end:
            size = data[at]
            at += 1
        elif size >= _ONE_BYTE:
            if size ^ kind == _NULL:
                return at << _SIZE_BITS
            if size > _EIGHT_BYTES:
                return -_WRONG_TYPE
            stop: raw.i64 = at + (1 << size - _ONE_BYTE)
            if stop > end:
                return -_TRUNCATED
            size = 0
            while at < stop and size <= end:
                size = size << 8 | data[at]
                at += 1
        return -_TRUNCATED if size > end - at else at << _SIZE_BITS | size + 1

    def kafka_item(self, data: raw.Bytes, at: raw.i64, end: raw.i64, widest: raw.i64) -> raw.i64:
        """Read a length or count: a zigzag varint of at most `widest` bytes."""
        if at >= end:
            return -_TRUNCATED
        byte: raw.i64 = data[at]
        value: raw.i64 = byte & _DIGIT_MASK
        width: raw.i64 = 1
        while byte > _DIGIT_MASK:
            if width == widest:
                return -_LONG_VARINT
            if at + width == end:
                return -_TRUNCATED
            byte = data[at + width]
            value |= (byte & _DIGIT_MASK) << _DIGIT_BITS * min(width, _INT_WIDTH)  # any later bit is too large as well
            width += 1
        at += width
        if value & 1:
            return at << _SIZE_BITS if value == 1 else -_NEGATIVE
        return -_TRUNCATED if value >> 1 > end - at else at << _SIZE_BITS | (value >> 1) + 1

    def value_item(self, data: raw.Bytes, at: raw.i64, end: raw.i64, widest: raw.i64) -> raw.i64:
        """Read a header's value. Unlike `read`, this changes nothing, so threads may share the instance."""
        return self.kafka_item(data, at, end, widest) if widest else self.cbor_item(data, at, end, _BYTES)

    def read(self, data: raw.Bytes, at: raw.i64, end: raw.i64, widest: raw.i64) -> raw.i64:
        """Locate the header at `at`. Return the position after it, or a negative number if it is malformed.

        `widest` is that of the `Walker` that found the header.
        """
        item: raw.i64
        if not widest and end - at > _SHORT_PAIR_BYTES and data[at] == _PAIR_HEAD:
            size: raw.i64 = data[at + 1] ^ _TEXT
            value_size: raw.i64 = data[at + 2 + size] ^ _BYTES if size < _ONE_BYTE else _ONE_BYTE
            if value_size < _ONE_BYTE:
                self.name, self.name_size = at + 2, size
                self.value, self.value_size = at + 3 + size, value_size
                return at + 3 + size + value_size
        if widest:
            item = self.kafka_item(data, at, end, widest)
        elif at < end and data[at] == _PAIR_HEAD:
            item = self.cbor_item(data, at + 1, end, _TEXT)
        else:  # CBOR also allows longer forms of that head
            item = self.cbor_item(data, at, end, _ARRAY)
            if item < 0 or (item & _SIZE_MASK) - 1 != 2:
                return -_WRONG_TYPE
            item = self.cbor_item(data, item >> _SIZE_BITS, end, _TEXT)
        if item < 0:
            return item
        self.name, self.name_size = item >> _SIZE_BITS, (item & _SIZE_MASK) - 1
        if self.name_size < 0:
            return -_NULL_NAME
        at = self.name + self.name_size
        item = self.kafka_item(data, at, end, widest) if widest else self.cbor_item(data, at, end, _BYTES)
        if item < 0:
            return item
        self.value, self.value_size = item >> _SIZE_BITS, (item & _SIZE_MASK) - 1
        return self.value + self.value_size if self.value_size > 0 else self.value


class Walker:
    """Reads the records of a body into a table, as many at a time as it has rows for. For one thread.

    Positions refer to `data`, and are within the body. A body is valid only if `problem` is 0 after its last record.

    Attributes:
        timestamps, offsets: Each row's deltas.
        keys, key_sizes, values, value_sizes: The position and size of each row's fields. The size of null is -1.
        headers, header_counts: The position of each row's first header, for `Pair.read`, and their number.
        ends: The position after each row's last header, where a record in Kafka's format ends.
        tags: A column for the caller's use.
        number: How many records have been read.
        pairs: How many headers have been seen.
        widest: The most bytes in a length of Kafka's format; 0 for FlyQ's.
        timestamps_from, keys_from, values_from, headers_from, offsets_from: In FlyQ's format, the position of each
            column's first entry, or -1 if it is null.
    """

    def __init__(self) -> None:
        self.capacity = self.problem = self.count = self.number = 0
        self.timestamps_from = self.keys_from = self.values_from = self.headers_from = self.offsets_from = -1
        self.pair = Pair()

    def reserve(self, capacity: raw.i64, kept: raw.i64) -> None:
        """Enlarge the table to `capacity` rows, and keep its first `kept`."""
        table: bytearray = raw.new_buffer(_CELL_BYTES * _TABLE_COLUMNS * capacity)
        column: raw.i64
        for column in range(_TABLE_COLUMNS if kept else 0):
            at: raw.i64 = _CELL_BYTES * column * self.capacity
            raw.copy(
                raw.output_of(table),
                _CELL_BYTES * column * capacity,
                raw.output_of(self._table),
                at,
                _CELL_BYTES * kept,
            )
        self._table: bytearray = table
        self.capacity = capacity
        self.timestamps = raw.numbers_of(table)
        self.offsets = raw.numbers_from(self.timestamps, capacity)
        self.keys = raw.numbers_from(self.offsets, capacity)
        self.key_sizes = raw.numbers_from(self.keys, capacity)
        self.values = raw.numbers_from(self.key_sizes, capacity)
        self.value_sizes = raw.numbers_from(self.values, capacity)
        self.headers = raw.numbers_from(self.value_sizes, capacity)
        self.header_counts = raw.numbers_from(self.headers, capacity)
        self.ends = raw.numbers_from(self.header_counts, capacity)
        self.tags = raw.numbers_from(self.ends, capacity)

    def drop(self, first: raw.i64, count: raw.i64, following: raw.i64) -> None:
        """Remove `count` rows from `first` on, and move the `following` rows into their place."""
        table: raw.Output = raw.output_of(self._table)
        column: raw.i64
        for column in range(_TABLE_COLUMNS):
            to: raw.i64 = _CELL_BYTES * (column * self.capacity + first)
            raw.copy(table, to, table, to + _CELL_BYTES * count, _CELL_BYTES * following)

    def packed_timestamps(self, rows: raw.i64) -> bytes:
        """Return the first rows' timestamps as the bytes of an `array("q")`."""
        return raw.bytes_at(raw.output_of(self._table), 0, _CELL_BYTES * rows)

    def open(self, body: Buffer, magic: raw.i64, count: raw.i64, last_offset_delta: raw.i64) -> None:
        """Like `start`, for a whole buffer, which stays valid. Also provides the table."""
        self._view = memoryview(body)
        if self.capacity < min(max(count, 1), _ROWS):
            self.reserve(min(max(count, 1), _ROWS), 0)
        self.start(raw.bytes_of(self._view), 0, len(self._view), magic, count, last_offset_delta)

    def start(
        self, data: raw.Bytes, at: raw.i64, end: raw.i64, magic: raw.i64, count: raw.i64, last_offset_delta: raw.i64
    ) -> None:
        """Begin with the body from `at` to `end`, which the caller has checked to be within `data`."""
        self.data, self.begin, self.end = data, at, end
        self.count, self.last_offset_delta = count, last_offset_delta
        self.widest = 0 if magic == _MAGIC else _LONG_WIDTH
        self.problem = self.number = self.pairs = 0
        self._at, self._previous_offset, self._column = at, -1, _WHOLE_BODY
        self._is_located = self._is_whole = self._is_produced = False
        if not 0 <= count <= _MAX_RECORDS or end >= _SIZE_MASK:
            self._fail(_WRONG_COUNT)

    def expect_produced(self) -> None:
        """In Kafka's format, allow any offset deltas, but only the varints that Kafka's Java client can read."""
        if self.widest:
            self.widest, self._is_produced = _INT_WIDTH, True

    def rewind(self) -> None:
        """After the last record of a valid body, begin again. The table must be as `read(0)` left it."""
        self.number, self._at, self._previous_offset = 0, self.begin, -1
        if self.widest and not self._is_whole:
            self.pairs = 0
        self._key_at, self._value_at, self._header_at = self.keys_from, self.values_from, self.headers_from

    def read(self, first: raw.i64) -> raw.i64:
        """Fill the rows from `first` on with the next records. Return how many: 0 at the end, or after a problem."""
        rows: raw.i64 = min(self.count - self.number, self.capacity - first)
        if self.problem or (rows <= 0 and self.count):
            return 0
        if not self._is_whole:
            if self.widest:
                self._read_records(first, rows)
            else:
                self._read_columns(first, rows)
            self._is_whole = rows == self.count
        rows = 0 if self.problem else rows
        self.number += rows
        return rows

    def check(self) -> None:
        """Raise `CorruptBatch` if the walk has met a problem."""
        if not self.problem:
            return
        if self._column != _WHOLE_BODY:
            place = f"the {_COLUMN_NAMES[self._column]} column"
        else:
            place = f"record {self.number} of {self.count}" if self.widest else "the batch body"
        raise CorruptBatch(f"{place} is not valid: {_PROBLEMS[self.problem]}")

    def record_at(self, number: raw.i64, key_at: raw.i64, value_at: raw.i64, header_at: raw.i64) -> tuple[int, ...]:
        """Read one record of an opened body, from the positions that `scan.entry_starts` found.

        Returns its deltas, the position and size of its key and value, and the position and number of its headers.
        """
        if not 0 <= number < self.count:
            raise IndexError("no such record")
        if not self.widest and not self._is_located:
            self._locate(0, 0)
        if min(key_at, value_at, header_at) < 0 or max(key_at, value_at, header_at) > self.end:
            raise IndexError("a position is outside the body")
        self.number, self._previous_offset, self.pairs, self._is_whole = number, -1, 0, False
        self._at, self._key_at, self._value_at, self._header_at = value_at, key_at, value_at, header_at
        row: raw.i64 = self.capacity - 1
        self.read(row)
        self.check()
        key, value = (self.keys[row], self.key_sizes[row]), (self.values[row], self.value_sizes[row])
        return self.timestamps[row], self.offsets[row], *key, *value, self.headers[row], self.header_counts[row]

    def header_at(self, at: raw.i64) -> tuple[int, int, int, int]:
        """Return the position and size of a header's name and value. The next header follows the value."""
        pair: Pair = self.pair
        if at < 0 or pair.read(self.data, at, self.end, self.widest) < 0:
            raise CorruptBatch("a record header is not valid")
        return pair.name, pair.name_size, pair.value, pair.value_size

    def _fail(self, problem: raw.i64) -> raw.i64:
        """Keep the first problem. Return the end of the body, from which nothing more can be read."""
        if not self.problem:
            self.problem = problem
        return self.end

    def _skip_pairs(self, at: raw.i64, end: raw.i64, count: raw.i64) -> raw.i64:
        while count:
            at = self.pair.read(self.data, at, end, self.widest)
            if at < 0:
                return self._fail(-at)
            if not self.widest and not raw.is_utf8(self.data, self.pair.name, self.pair.name_size):
                return self._fail(_NOT_UTF8)
            count -= 1
        return at

    # -- Kafka's format -----------------------------------------------------------------------------------

    def _read_records(self, first: raw.i64, rows: raw.i64) -> None:
        row: raw.i64
        for row in range(first, first + rows):
            problem: raw.i64 = self._read_record(row)
            if problem or self.problem:
                self._fail(problem)
                self.number += row - first
                return
        if self.number + rows == self.count and self._at != self.end:
            self._fail(_TRAILING_BYTES)
            self.number = max(self.count - 1, 0)

    def _read_record(self, row: raw.i64) -> raw.i64:
        """Return a problem, or 0."""
        data: raw.Bytes = self.data
        widest: raw.i64 = self.widest
        item: raw.i64 = self.pair.kafka_item(data, self._at, self.end, widest)
        if item < 0 or item & _SIZE_MASK <= 1:
            return -item if item < 0 else _TRUNCATED
        end: raw.i64 = (item >> _SIZE_BITS) + (item & _SIZE_MASK) - 1
        self._at = (item >> _SIZE_BITS) + 1  # after the unused attributes
        self.timestamps[row] = self._varint(end, _LONG_WIDTH)
        offset: raw.i64 = self._varint(end, widest)
        if not (self._is_produced or self._previous_offset < offset <= self.last_offset_delta):
            return _WRONG_OFFSET
        self.offsets[row] = self._previous_offset = offset
        item = self.pair.kafka_item(data, self._at, end, widest)
        if item < 0:
            return -item
        size: raw.i64 = (item & _SIZE_MASK) - 1
        self.keys[row], self.key_sizes[row] = item >> _SIZE_BITS, size
        item = self.pair.kafka_item(data, (item >> _SIZE_BITS) + (size if size > 0 else 0), end, widest)
        if item < 0:
            return -item
        size = (item & _SIZE_MASK) - 1
        self.values[row], self.value_sizes[row] = item >> _SIZE_BITS, size
        item = self.pair.kafka_item(data, (item >> _SIZE_BITS) + (size if size > 0 else 0), end, widest)
        if item < 0:
            return -item
        at: raw.i64 = item >> _SIZE_BITS
        size = (item & _SIZE_MASK) - 1
        self.headers[row], self.header_counts[row], self.ends[row], self._at = at, size, end, end
        if size:
            self.pairs += size
            if size < 0 or self.pairs > _MAX_PAIRS:
                return _NEGATIVE if size < 0 else _MANY_HEADERS
            at = self._skip_pairs(at, end, size)
        return 0 if at == end else _SHORT_RECORD

    def _varint(self, end: raw.i64, widest: raw.i64) -> raw.i64:
        at: raw.i64 = self._at
        value: raw.u64 = 0
        width: raw.i64 = 0
        while at + width < end:
            byte: raw.u64 = self.data[at + width]
            if width == widest or (width == _LONG_WIDTH - 1 and byte > 1):
                self._at = self._fail(_LONG_VARINT)
                return 0
            value |= (byte & _DIGIT_MASK) << _DIGIT_BITS * width
            width += 1
            if byte <= _DIGIT_MASK:
                self._at = at + width
                half: raw.i64 = value >> 1
                return ~half if value & 1 else half
        self._at = self._fail(_TRUNCATED)
        return 0

    # -- FlyQ's format ------------------------------------------------------------------------------------

    def _read_columns(self, first: raw.i64, rows: raw.i64) -> None:
        is_filled: raw.Flag = False
        if not self._is_located:
            is_filled = rows == self.count
            self._locate(first, 1 if is_filled else 0)
            if self.problem:
                return
        if not is_filled:
            if self.keys_from >= 0:
                self._key_at = self._strings(self._key_at, rows, self.keys, self.key_sizes, first, 1)
            self._value_at = self._strings(self._value_at, rows, self.values, self.value_sizes, first, 1)
            if self.headers_from >= 0:
                self._header_at = self._header_lists(self._header_at, rows, first, 1)
        self._fill_other_columns(first, rows)

    def _locate(self, first: raw.i64, step: raw.i64) -> None:
        """Validate the structure, and find the columns. With a `step` of 0, all entries overwrite the row `first`."""
        count: raw.i64 = self.count
        if self.begin == self.end or self.data[self.begin] != _BODY_HEAD:
            self._fail(_WRONG_TYPE)
            return
        self._at = self.begin + 1
        self.timestamps_from = self._enter(_TIMESTAMPS, _BYTES, _TIMESTAMP_BYTES * count)
        self.keys_from = self._key_at = self._enter(_KEYS, _ARRAY, count)
        if self.keys_from >= 0:
            self._at = self._strings(self._at, count, self.keys, self.key_sizes, first, step)
        self.values_from = self._value_at = self._enter(_VALUES, _ARRAY, count)
        if self.values_from < 0:
            self._fail(_WRONG_TYPE)
            return
        self._at = self._strings(self._at, count, self.values, self.value_sizes, first, step)
        self.headers_from = self._header_at = self._enter(_HEADERS, _ARRAY, count)
        if self.headers_from >= 0:
            self._at = self._header_lists(self._at, count, first, step)
        self.offsets_from = self._enter(_OFFSETS, _BYTES, _OFFSET_BYTES * count)
        if self._at != self.end:
            self._fail(_TRAILING_BYTES)
        if self.offsets_from < 0 and count != self.last_offset_delta + 1:
            self._fail(_WRONG_COUNT)
        self._is_located = True

    def _enter(self, column: raw.i64, kind: raw.i64, size: raw.i64) -> raw.i64:
        """Read the head of a column, and skip it if it is a string. Return the position of its content, or -1."""
        if self.problem:
            return -1
        self._column = column
        if self._at < self.end and self.data[self._at] == _NULL:
            self._at += 1
            return -1
        item: raw.i64 = self.pair.cbor_item(self.data, self._at, self.end, kind)
        if item < 0 or item & _SIZE_MASK != size + 1:
            self._fail(-item if item < 0 else _WRONG_ENTRIES)
            return -1
        self._at = (item >> _SIZE_BITS) + (size if kind == _BYTES else 0)
        return item >> _SIZE_BITS

    def _strings(
        self, at: raw.i64, count: raw.i64, starts: raw.Numbers, sizes: raw.Numbers, row: raw.i64, step: raw.i64
    ) -> raw.i64:
        data: raw.Bytes = self.data
        end: raw.i64 = self.end
        _: raw.i64
        for _ in range(count):
            size: raw.i64 = data[at] ^ _BYTES if end - at > _SHORT_STRING_BYTES else _TWO_BYTES
            if size < _ONE_BYTE:
                at += 1
            elif size == _ONE_BYTE:
                size = data[at + 1]
                at += 2
            else:
                item: raw.i64 = self.pair.cbor_item(data, at, end, _BYTES)
                if item < 0:
                    return self._fail(-item)
                at, size = item >> _SIZE_BITS, (item & _SIZE_MASK) - 1
            starts[row], sizes[row] = at, size
            if size > 0:
                at += size
            row += step
        return at

    def _header_lists(self, at: raw.i64, count: raw.i64, row: raw.i64, step: raw.i64) -> raw.i64:
        _: raw.i64
        for _ in range(count):
            pairs: raw.i64 = self.data[at] ^ _ARRAY if at < self.end else _ONE_BYTE
            if pairs < _ONE_BYTE:
                at += 1
            else:
                item: raw.i64 = self.pair.cbor_item(self.data, at, self.end, _ARRAY)
                if item < 0:
                    return self._fail(-item)
                at, pairs = item >> _SIZE_BITS, max((item & _SIZE_MASK) - 1, 0)
            if not self._is_located:
                self.pairs += pairs
            if pairs > _MAX_HEADERS or self.pairs > _MAX_PAIRS:
                return self._fail(_MANY_HEADERS)
            self.headers[row], self.header_counts[row] = at, pairs
            self.ends[row] = at = self._skip_pairs(at, self.end, pairs)
            row += step
        return at

    def _fill_other_columns(self, first: raw.i64, rows: raw.i64) -> None:
        """Fill in the deltas, and what a null column stands for."""
        data: raw.Bytes = self.data
        times: raw.i64 = self.timestamps_from
        offsets: raw.i64 = self.offsets_from
        number: raw.i64 = self.number
        row: raw.i64
        for row in range(first, first + rows):
            self.timestamps[row] = 0 if times < 0 else raw.little_i64_at(data, times + _TIMESTAMP_BYTES * number)
            offset: raw.i64 = number
            if offsets >= 0:
                offset = raw.little_i32_at(data, offsets + _OFFSET_BYTES * number)
                if not self._previous_offset < offset <= self.last_offset_delta:
                    self._fail(_WRONG_OFFSET)
                self._previous_offset = offset
            self.offsets[row] = offset
            number += 1
        if self.keys_from < 0:
            for row in range(first, first + rows):
                self.keys[row], self.key_sizes[row] = 0, -1
        if self.headers_from < 0:
            for row in range(first, first + rows):
                self.headers[row] = self.header_counts[row] = self.ends[row] = 0
