"""Writes the records of an uncompressed body again, in the other format or without some of them."""

from __future__ import annotations

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.model.limits import KIB, MAX_HEADERS_PER_RECORD
from flyq.records.batch_scan import BatchCursor
from flyq.records.formats.walker import Walker
from flyq.records.header import CRC_FROM, HEADER_SIZE, HOLE, MAGIC, PREFIX_SIZE

_MAGIC, _HOLE, _MAX_HEADERS = MAGIC, HOLE, MAX_HEADERS_PER_RECORD
_HEADER_SIZE, _PREFIX_SIZE, _CRC_FROM = HEADER_SIZE, PREFIX_SIZE, CRC_FROM
_BYTES, _TEXT, _ARRAY = 0x40, 0x60, 0x80  # the first byte of such a CBOR item, without its length
_SLACK = 16  # a number is written only where the longest one would fit
_RECORD_GROWTH = 13
"""The most bytes that a record grows by in Kafka's format: 5 for its length, 1 for attributes, 2 for the timestamp,
3 for the offset, 1 for a null key and 1 for the header count."""
_HEADER_GROWTH = 5  # the same for a header in FlyQ's format
_RELEASE_GIL_BYTES = 256 * KIB  # for a smaller body, reacquiring the GIL costs more than the work
_MAX_RUN_BYTES = 32 * KIB  # limits the time for which `transcode_run` holds the GIL


class BodyWriter:
    """Writes the chosen records of the body that its walker has started on.

    The `_put` methods return the position after what they write. They write nothing beyond the capacity, but count it.

    Attributes:
        count: The number of chosen records, after `measure`.
        first, smallest, largest: Their first, smallest and largest timestamp delta.
    """

    def __init__(self) -> None:
        self.walker = Walker()
        self._is_selective = False

    def choose(self, body: Buffer, magic: raw.i64, last_offset_delta: raw.i64, kept: bytearray) -> None:
        """Measure the records whose byte in `kept` is not 0. It has one for each record. Raises `CorruptBatch`."""
        self._flags = bytes(kept)
        self._kept, self._is_selective = self._flags, True
        self.walker.open(body, magic, len(self._flags), last_offset_delta)
        self.measure(self.walker)
        self.walker.check()

    def chosen_body(self, rebase: raw.Flag) -> bytearray | None:
        """Return a body of the same format with the records that `choose` measured.

        With `rebase`, which needs FlyQ's format and valid timestamps, the deltas are relative to the first record.
        """
        if not self._is_selective or self.walker.problem:
            raise ValueError("no records are chosen")
        body = self.new_body(not self.walker.widest, self.first if rebase else 0, 0)
        self._is_selective = False
        return body

    def measure(self, walker: Walker) -> None:
        """Validate and summarize the records. Writing needs this, except to convert to Kafka's format."""
        self.count = self.first = self.smallest = self.largest = self._most_headers = 0
        self._key_bytes = self._value_bytes = self._header_bytes = 0
        self._has_keys = False
        rows: raw.i64
        row: raw.i64
        while rows := walker.read(0):
            for row in range(rows):
                if self._is_selective and not self._kept[walker.number - rows + row]:
                    continue
                timestamp: raw.i64 = walker.timestamps[row]
                if not self.count:
                    self.first = self.smallest = self.largest = timestamp
                self.count += 1
                self.smallest, self.largest = min(self.smallest, timestamp), max(self.largest, timestamp)
                size: raw.i64 = walker.key_sizes[row]
                self._has_keys |= size >= 0
                self._key_bytes += self._head_size(size) + max(size, 0)
                size = walker.value_sizes[row]
                self._value_bytes += self._head_size(size) + max(size, 0)
                size = walker.header_counts[row]
                self._most_headers = max(self._most_headers, size)
                self._header_bytes += 3 + walker.ends[row] - walker.headers[row] + _HEADER_GROWTH * size  # at most
        if not walker.problem:
            walker.rewind()

    def new_body(self, is_native: raw.Flag, base: raw.i64, reserve: raw.i64) -> bytearray | None:
        """Return the result of `write` after `reserve` uninitialized bytes, or None if it fails."""
        walker: Walker = self.walker
        capacity: raw.i64 = reserve + self.size_limit(walker, is_native)
        result: bytearray = raw.new_buffer(capacity)
        self.out, self.capacity = raw.output_of(result), capacity
        state: raw.ThreadState = raw.release_gil(walker.end >= _RELEASE_GIL_BYTES)
        end: raw.i64 = self.write(walker, reserve, is_native, base)
        raw.acquire_gil(state)
        if end < 0:
            return None
        del result[end:]
        return result

    def size_limit(self, walker: Walker, is_native: raw.Flag) -> raw.i64:
        """Return the room that `write` needs."""
        if not is_native:
            return walker.end - walker.begin + (0 if walker.widest else _RECORD_GROWTH * walker.count) + _SLACK
        return 26 + 12 * self.count + self._key_bytes + self._value_bytes + self._header_bytes + _SLACK

    def write(self, walker: Walker, at: raw.i64, is_native: raw.Flag, base: raw.i64) -> raw.i64:
        """Write a body into `out`, subtracting `base` from the timestamps of FlyQ's format.

        Returns its end, or -1 if the source is malformed, the format cannot hold it unchanged, or there is no room.
        """
        if walker.problem or self.size_limit(walker, is_native) > self.capacity - at:
            return -1
        if is_native:
            at = self._put_columns(walker, at, base) if self._most_headers <= _MAX_HEADERS else -1
        else:
            at = self._copy_records(walker, at) if walker.widest else self._put_records(walker, at)
        return -1 if walker.problem or at > self.capacity else at

    def _put_bytes(self, to: raw.i64, data: raw.Bytes, at: raw.i64, size: raw.i64) -> raw.i64:
        if size <= 0:
            return to
        if to + size <= self.capacity:
            raw.copy(self.out, to, data, at, size)
        return to + size

    # -- Kafka's format -----------------------------------------------------------------------------------

    def _put_varint(self, at: raw.i64, number: raw.i64) -> raw.i64:
        if at + 10 > self.capacity:
            return at + 10
        out: raw.Output = self.out
        value: raw.u64 = ~number if number < 0 else number
        value = value << 1 | (number < 0)
        while value > 127:
            out[at] = value & 127 | 128
            value >>= 7
            at += 1
        out[at] = value
        return at + 1

    def _put_sized(self, to: raw.i64, data: raw.Bytes, at: raw.i64, size: raw.i64) -> raw.i64:
        return self._put_bytes(self._put_varint(to, size), data, at, size)

    def _copy_records(self, walker: Walker, at: raw.i64) -> raw.i64:
        start: raw.i64 = walker.begin
        rows: raw.i64
        row: raw.i64
        while rows := walker.read(0):
            for row in range(rows):
                if not self._is_selective or self._kept[walker.number - rows + row]:
                    at = self._put_bytes(at, walker.data, start, walker.ends[row] - start)
                start = walker.ends[row]
        return at

    def _put_records(self, walker: Walker, at: raw.i64) -> raw.i64:
        room: raw.i64 = 1  # for a record's length, which usually has as many bytes as the previous one
        rows: raw.i64
        row: raw.i64
        while rows := walker.read(0):
            for row in range(rows):
                length: raw.i64 = self._put_record(walker, row, at + room) - at - room
                width: raw.i64 = 1
                while length >> 7 * width - 1 > 0:
                    width += 1
                if length < 0 or at + length + 10 > self.capacity:
                    return -1
                if width != room:
                    raw.copy(self.out, at + width, self.out, at + room, length)
                    room = width
                at = self._put_varint(at, length) + length
        return at

    def _put_record(self, walker: Walker, row: raw.i64, at: raw.i64) -> raw.i64:
        data: raw.Bytes = walker.data
        at = self._put_varint(self._put_varint(self._put_varint(at, 0), walker.timestamps[row]), walker.offsets[row])
        at = self._put_sized(at, data, walker.keys[row], walker.key_sizes[row])
        at = self._put_sized(at, data, walker.values[row], walker.value_sizes[row])
        at = self._put_varint(at, walker.header_counts[row])
        source: raw.i64 = walker.headers[row]
        _: raw.i64
        for _ in range(walker.header_counts[row]):
            source = walker.pair.read(data, source, walker.end, 0)
            if source < 0:
                return -1
            at = self._put_sized(at, data, walker.pair.name, walker.pair.name_size)
            at = self._put_sized(at, data, walker.pair.value, walker.pair.value_size)
        return at

    # -- FlyQ's format ------------------------------------------------------------------------------------

    def _head_size(self, size: raw.i64) -> raw.i64:
        return 1 if size < 24 else 2 if size < 0x100 else 3 if size < 0x10000 else 5

    def _put_head(self, at: raw.i64, kind: raw.i64, size: raw.i64) -> raw.i64:
        """Write the head of a CBOR item, or null for a negative `size`."""
        if at + 5 > self.capacity:
            return at + 5
        out: raw.Output = self.out
        if size < 24:
            out[at] = 0xF6 if size < 0 else kind | size
            return at + 1
        if size < 0x100:
            out[at], out[at + 1] = kind | 24, size
            return at + 2
        if size < 0x10000:
            out[at], out[at + 1], out[at + 2] = kind | 25, size >> 8, size & 0xFF
            return at + 3
        out[at] = kind | 26
        raw.set_i32(out, at + 1, size)
        return at + 5

    def _put_string(self, to: raw.i64, kind: raw.i64, data: raw.Bytes, at: raw.i64, size: raw.i64) -> raw.i64:
        return self._put_bytes(self._put_head(to, kind, size), data, at, size)

    def _put_columns(self, walker: Walker, at: raw.i64, base: raw.i64) -> raw.i64:
        """The size of the headers is known only afterwards, so the offsets wait at the end of the room."""
        count: raw.i64 = self.count
        has_times: raw.Flag = self.smallest != base or self.largest != base
        has_offsets: raw.Flag = count != walker.last_offset_delta + 1
        offsets: raw.i64 = at + self.size_limit(walker, True) - 4 * count
        times: raw.i64 = self._put_head(self._put_head(at, _ARRAY, 5), _BYTES, 8 * count if has_times else -1)
        keys: raw.i64 = self._put_head(times + (8 * count if has_times else 0), _ARRAY, count if self._has_keys else -1)
        values: raw.i64 = self._put_head(keys + (self._key_bytes if self._has_keys else 0), _ARRAY, count)
        at = self._put_head(values + self._value_bytes, _ARRAY, count if self._most_headers else -1)
        written: raw.i64 = 0
        rows: raw.i64
        row: raw.i64
        while rows := walker.read(0):
            for row in range(rows):
                if self._is_selective and not self._kept[walker.number - rows + row]:
                    continue
                if has_times:
                    raw.set_little_i64(self.out, times + 8 * written, walker.timestamps[row] - base)
                if self._has_keys:
                    keys = self._put_string(keys, _BYTES, walker.data, walker.keys[row], walker.key_sizes[row])
                values = self._put_string(values, _BYTES, walker.data, walker.values[row], walker.value_sizes[row])
                if self._most_headers and (at := self._put_headers(walker, row, at)) < 0:
                    return -1
                if has_offsets:
                    raw.set_little_i32(self.out, offsets + 4 * written, walker.offsets[row])
                written += 1
        at = self._put_head(at, _BYTES, 4 * count if has_offsets else -1)
        return self._put_bytes(at, self.out, offsets, 4 * count if has_offsets else 0)

    def _put_headers(self, walker: Walker, row: raw.i64, at: raw.i64) -> raw.i64:
        data: raw.Bytes = walker.data
        source: raw.i64 = walker.headers[row]
        count: raw.i64 = walker.header_counts[row]
        at = self._put_head(at, _ARRAY, count if count else -1)
        if not walker.widest:
            return self._put_bytes(at, data, source, walker.ends[row] - source)
        _: raw.i64
        for _ in range(count):
            source = walker.pair.read(data, source, walker.end, walker.widest)
            if source < 0 or not raw.is_utf8(data, walker.pair.name, walker.pair.name_size):
                return -1
            at = self._put_string(self._put_head(at, _ARRAY, 2), _TEXT, data, walker.pair.name, walker.pair.name_size)
            at = self._put_string(at, _BYTES, data, walker.pair.value, walker.pair.value_size)
        return at


def transcode(
    body: Buffer, magic: raw.i64, count: raw.i64, last_offset_delta: raw.i64, reserve: raw.i64 = 0
) -> bytearray | None:
    """Return a body of the format `magic` in the other format, after `reserve` uninitialized bytes.

    Returns None if it is malformed, or if FlyQ's format cannot hold its headers unchanged.
    """
    if not 0 <= reserve <= _HEADER_SIZE:
        raise ValueError("only a batch header can be reserved")
    writer: BodyWriter = BodyWriter()
    walker: Walker = writer.walker
    walker.open(body, magic, count, last_offset_delta)
    if magic != _MAGIC:
        state: raw.ThreadState = raw.release_gil(walker.end >= _RELEASE_GIL_BYTES)
        writer.measure(walker)
        raw.acquire_gil(state)
    return None if walker.problem or count > walker.end else writer.new_body(magic != _MAGIC, 0, reserve)


def transcode_run(
    data: Buffer, magic: raw.i64, max_batch_bytes: raw.i64, max_bytes: raw.i64
) -> tuple[int, int, bytes, int] | None:
    """See `conversion.convert_run`. Returns the stored size, next offset, output and size of the converted bodies."""
    batch: BatchCursor = BatchCursor(data)
    if not batch.read() or batch.size > max_batch_bytes or batch.codec:
        return None
    writer: BodyWriter = BodyWriter()
    buffer: bytearray = raw.new_buffer(2 * _MAX_RUN_BYTES)
    writer.out, writer.capacity = raw.output_of(buffer), len(buffer)
    writer.walker.reserve(32, 0)
    written: raw.i64 = 0
    next_offset: raw.i64 = 0
    plain_size: raw.i64 = 0
    while batch.read() and batch.size <= min(max_batch_bytes, _MAX_RUN_BYTES) and not batch.codec:
        end: raw.i64 = _put_batch(writer, writer.walker, batch, magic, written)
        if not 0 <= end <= min(max_bytes, _MAX_RUN_BYTES):
            break
        if batch.magic != magic and batch.count:
            plain_size += batch.body_size
        written, next_offset = end, batch.next_offset
        batch.at += batch.size
    return (batch.at, next_offset, raw.bytes_at(writer.out, 0, written), plain_size) if written else None


def _put_batch(writer: BodyWriter, walker: Walker, batch: BatchCursor, magic: raw.i64, at: raw.i64) -> raw.i64:
    """Write a batch in the format `magic`. Return its end, or -1. The writer has room for the batch as it is."""
    out: raw.Output = writer.out
    if batch.magic == magic:
        raw.copy(out, at, batch.data, batch.at, batch.size)
        return -1 if batch.is_mislabeled() else at + batch.size
    end: raw.i64 = at + _HEADER_SIZE
    if batch.count:
        walker.start(batch.data, batch.at + _HEADER_SIZE, batch.at + batch.size, batch.magic, batch.count, batch.delta)
        if magic == _MAGIC:
            writer.measure(walker)
        end = writer.write(walker, end, magic == _MAGIC, 0)
        if end < 0:
            return -1
    raw.copy(out, at, batch.data, batch.at, _HEADER_SIZE)
    raw.set_i32(out, at + 8, end - at - _PREFIX_SIZE)
    out[at + 16], out[at + 21] = magic, (batch.attributes & ~_HOLE) >> 8
    raw.set_i32(out, at + 17, raw.crc32c_at(out, at + _CRC_FROM, end - at - _CRC_FROM))
    return end
