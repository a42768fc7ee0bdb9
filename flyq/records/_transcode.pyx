# cython: boundscheck=False, wraparound=False
"""Scans uncompressed batch bodies, and transcodes them between magic 2 and magic 3, without creating Python objects.

Transcoding validates in one pass and writes its output in a second, after `reserve` uninitialized bytes. Each function
returns None for a body that is malformed or exceeds a limit; the caller's Python code then reports the cause.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from libc.stdint cimport INT32_MAX, INT64_MAX, INT64_MIN, int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memmove, memset

include "_batches.pxi"
include "_body.pxi"

cdef enum:
    # The most bytes that a record grows by in magic 2: 5 for its length, 1 for attributes, 2 for the timestamp,
    # 3 for the offset, 1 for a null key and 1 for the header count.
    MAX_RECORD_GROWTH = 13
    HOLE = 1 << 8
    MAX_RUN_BYTES = 32 * 1024  # limits the time for which one call holds the GIL
    RELEASE_GIL_BYTES = 256 * 1024  # for a smaller body, reacquiring the GIL costs more than the work
    SCAN_RELEASE_GIL_BYTES = 4 * 1024 * 1024  # higher, because a scan skips keys and values


cdef bint write_columns(Reader reader, int64_t count, int64_t last, Writer* columns, bint* present) noexcept nogil:
    """Write Kafka records as columns, and set `present` for each column that cannot be replaced by null."""
    cdef int64_t length, timestamp, offset, headers, previous = -1, pairs = 0, _record, _header
    cdef const uint8_t* start
    cdef Field field
    cdef int column
    put_head(&columns[TIMESTAMPS], CBOR_BYTES, 8 * count)
    put_head(&columns[OFFSETS], CBOR_BYTES, 4 * count)
    for column in range(KEYS, OFFSETS):
        put_head(&columns[column], CBOR_ARRAY, count)
    for _record in range(count):
        length = read_varint(&reader)
        start = reader.at
        read_byte(&reader)
        timestamp = read_varint(&reader)
        offset = read_varint(&reader)
        put_little_endian(&columns[TIMESTAMPS], timestamp, 8)
        put_little_endian(&columns[OFFSETS], offset, 4)
        field = read_field(&reader, read_varint(&reader))
        put_string(&columns[KEYS], CBOR_BYTES, field)
        put_string(&columns[VALUES], CBOR_BYTES, read_field(&reader, read_varint(&reader)))
        present[TIMESTAMPS] |= timestamp != 0
        present[KEYS] |= field.size >= 0
        headers = read_varint(&reader)
        if not (previous < offset <= last and 0 <= headers <= min(MAX_HEADERS, MAX_PAIRS - pairs)):
            return False
        previous = offset
        pairs += headers
        put_head(&columns[HEADERS], CBOR_ARRAY, headers if headers else -1)
        for _header in range(headers):
            field = read_field(&reader, read_varint(&reader))
            if not is_utf8(field):
                return False
            put_head(&columns[HEADERS], CBOR_ARRAY, 2)
            put_string(&columns[HEADERS], CBOR_TEXT, field)
            put_string(&columns[HEADERS], CBOR_BYTES, read_field(&reader, read_varint(&reader)))
        if reader.failed or reader.at - start != length:
            return False
    present[VALUES], present[HEADERS], present[OFFSETS] = True, pairs > 0, count != last + 1
    return reader.at == reader.end


cdef int64_t measure_native(Reader reader, int64_t count, int64_t last, Writer* columns) noexcept nogil:
    """Return the size of the magic 3 body, or -1, and set the size of each column: 0 if it is null."""
    cdef bint[5] present
    cdef int64_t size = 1
    cdef int column
    memset(columns, 0, COLUMNS * sizeof(Writer))
    memset(present, 0, sizeof(present))
    if not write_columns(reader, count, last, columns, present):
        return -1
    for column in range(COLUMNS):
        if not present[column]:
            columns[column].size = 0
        size += max(columns[column].size, 1)
    return size


cdef bint write_native(Reader reader, int64_t count, int64_t last, Writer* columns, uint8_t* at) noexcept nogil:
    """Write the body that `measure_native` has measured."""
    cdef bint[5] present
    cdef int64_t size
    cdef int column
    memset(present, 0, sizeof(present))
    at[0] = CBOR_ARRAY << 5 | COLUMNS
    at += 1
    for column in range(COLUMNS):
        at[0] = CBOR_NULL
        size = columns[column].size
        columns[column] = Writer(at, 0, size)
        at += max(size, 1)
    return write_columns(reader, count, last, columns, present)


def to_native(const uint8_t[::1] body not None, int32_t count, int32_t last_offset_delta, uint8_t reserve):
    """Return the magic 3 form of a magic 2 body."""
    if not (body.shape[0] and 0 < count <= MAX_RECORDS):
        return None
    cdef Reader reader = Reader(&body[0], &body[0] + body.shape[0], False)
    cdef Writer[5] columns
    cdef bint valid, large = body.shape[0] >= RELEASE_GIL_BYTES
    cdef int64_t size
    if large:
        with nogil:
            size = measure_native(reader, count, last_offset_delta, columns)
    else:
        size = measure_native(reader, count, last_offset_delta, columns)
    if size < 0:
        return None
    result = PyByteArray_FromStringAndSize(NULL, reserve + size)
    cdef uint8_t* at = <uint8_t*>PyByteArray_AS_STRING(result) + reserve
    if large:
        with nogil:
            valid = write_native(reader, count, last_offset_delta, columns, at)
    else:
        valid = write_native(reader, count, last_offset_delta, columns, at)
    return result if valid else None


cdef inline int64_t insert_length(Writer* writer, int64_t start, int64_t room) noexcept nogil:
    """Write the length prefix of the record just written, and return the size of the prefix.

    `room` bytes were reserved for the prefix at `start`. If it needs a different size, the record is moved.
    """
    cdef int64_t length = writer.size - start - room, width = 1
    while length >> (7 * width - 1):
        width += 1
    if width != room and start + max(width, room) + length <= writer.capacity:
        memmove(writer.data + start + width, writer.data + start + room, length)
    writer.size = start
    put_varint(writer, length)
    writer.size += length
    return width


cdef int64_t write_records(Reader reader, int64_t count, int64_t last, Writer writer) noexcept nogil:
    """Write columns as Kafka records. Returns the writer's size, or -1."""
    cdef Reader[5] columns
    if not find_columns(reader, count, columns):
        return -1
    cdef Reader timestamps = columns[TIMESTAMPS], keys = columns[KEYS], values = columns[VALUES]
    cdef Reader headers = columns[HEADERS], offsets = columns[OFFSETS]
    cdef int64_t number, offset, start, previous = -1, width = 1
    for number in range(count):
        offset = <int32_t>read_little_endian(&offsets, 4) if offsets.at else number
        if not previous < offset <= last:
            return -1
        previous, start = offset, writer.size
        writer.size += width  # reserve as many bytes as the previous record's length prefix took
        put_byte(&writer, 0)
        put_varint(&writer, <int64_t>read_little_endian(&timestamps, 8) if timestamps.at else 0)
        put_varint(&writer, offset)
        put_sized(&writer, read_string(&keys, CBOR_BYTES) if keys.at else Field(NULL, -1))
        put_sized(&writer, read_string(&values, CBOR_BYTES))
        if headers.at:
            copy_headers(&headers, &writer, False)
        else:
            put_byte(&writer, 0)
        if writer.size > writer.capacity:
            return -1
        width = insert_length(&writer, start, width)
    return writer.size if writer.size <= writer.capacity and (offsets.at or count == last + 1) else -1


def to_kafka(const uint8_t[::1] body not None, int32_t count, int32_t last_offset_delta, uint8_t reserve):
    """Return the magic 2 form of a magic 3 body."""
    if not 0 < count <= min(MAX_RECORDS, body.shape[0]):
        return None
    cdef Reader reader = Reader(&body[0], &body[0] + body.shape[0], False)
    cdef int64_t size = reserve + body.shape[0] + MAX_RECORD_GROWTH * count
    result = PyByteArray_FromStringAndSize(NULL, size)
    cdef Writer writer = Writer(<uint8_t*>PyByteArray_AS_STRING(result), reserve, size)
    if body.shape[0] >= RELEASE_GIL_BYTES:
        with nogil:
            size = write_records(reader, count, last_offset_delta, writer)
    else:
        size = write_records(reader, count, last_offset_delta, writer)
    if size < 0:
        return None
    del result[size:]
    return result


cdef int64_t convert_body(Reader body, const Header* h, uint8_t* out, int64_t room) noexcept:
    """Write a body in the other format. Return its size, or -1 if it is malformed or needs more than `room`."""
    cdef Writer[5] columns
    if not h.count:
        return 0
    if h.count > min(MAX_RECORDS, body.end - body.at):
        return -1
    if h.magic == 3:
        return write_records(body, h.count, h.delta, Writer(out, 0, room))
    cdef int64_t size = measure_native(body, h.count, h.delta, columns)
    return size if 0 <= size <= room and write_native(body, h.count, h.delta, columns, out) else -1


cdef int64_t put_batch(const uint8_t* batch, const Header* h, int magic, uint8_t* out, int64_t room) except -1:
    """Write an uncompressed batch in the format `magic`. Return its size, or 0 if it is malformed or does not fit."""
    cdef Reader body = Reader(batch + HEADER_SIZE, batch + h.size, False)
    if h.magic == magic:
        if h.size > room or is_mislabeled(batch, h):
            return 0
        memcpy(out, batch, h.size)
        return h.size
    if room < HEADER_SIZE:
        return 0
    cdef int64_t size = HEADER_SIZE + convert_body(body, h, out + HEADER_SIZE, room - HEADER_SIZE)
    if size < HEADER_SIZE:
        return 0
    memcpy(out, batch, HEADER_SIZE)
    put_be32(out + 8, size - 12)
    out[16], out[21] = magic, (h.attributes & ~HOLE) >> 8
    put_be32(out + 17, checksum(out, size))
    return size


def convert_run(data, int magic, int64_t max_batch_bytes, int64_t max_bytes):
    """See `conversion.convert_run`. Returns the stored size, next offset, output and size of the converted bodies."""
    cdef Span span
    cdef Header h
    cdef int64_t size, written = 0, next_offset = 0, plain_size = 0, room = min(max_bytes, MAX_RUN_BYTES)
    view = pin(data, &span)
    cdef const uint8_t* at = span.at
    cdef uint8_t* out = <uint8_t*>PyMem_Malloc(MAX_RUN_BYTES)
    if out == NULL:
        raise MemoryError
    try:
        while read_header(at, span.end, &h) and h.size <= max_batch_bytes and h.delta < INT64_MAX - h.offset:
            size = 0 if h.codec else put_batch(at, &h, magic, out + written, room - written)
            if not size:
                break
            if h.magic != magic and h.count:
                plain_size += h.size - HEADER_SIZE
            at, written, next_offset = at + h.size, written + size, h.offset + h.delta + 1
        return (at - span.at, next_offset, <bytes>out[:written], plain_size) if written else None
    finally:
        PyMem_Free(out)


cdef inline int64_t read_int(Reader* reader) noexcept nogil:
    """Read a varint of at most five bytes, which is all that Kafka's Java client reads."""
    cdef const uint8_t* start = reader.at
    cdef int64_t value = read_varint(reader)
    return value if reader.at - start <= 5 else fail(reader)


cdef bint scan_records(Reader reader, int64_t count, bint keyed, int64_t* largest) noexcept nogil:
    cdef int64_t number, length, timestamp, headers, pairs = 0, _
    cdef const uint8_t* start
    for number in range(count):
        length = read_int(&reader)
        start = reader.at
        read_byte(&reader)
        timestamp = read_varint(&reader)
        largest[0] = max(largest[0], timestamp)
        if read_int(&reader) != number:
            return False
        if read_field(&reader, read_int(&reader)).size < 0 and keyed:
            return False
        read_field(&reader, read_int(&reader))
        headers = read_int(&reader)
        if not 0 <= headers <= min(MAX_PAIRS - pairs, reader.end - reader.at):
            return False
        pairs += headers
        for _ in range(headers):
            if read_field(&reader, read_int(&reader)).size < 0:
                return False
            read_field(&reader, read_int(&reader))
        if reader.failed or reader.at - start != length:
            return False
    return reader.at == reader.end


cdef bint scan_columns(Reader reader, int64_t count, bint keyed, int64_t* largest) noexcept nogil:
    cdef Reader[5] columns
    cdef int64_t timestamp, _
    if not find_columns(reader, count, columns) or columns[OFFSETS].at or (keyed and not columns[KEYS].at):
        return False
    if keyed:
        for _ in range(count):
            if read_string(&columns[KEYS], CBOR_BYTES).size < 0:
                return False
    if not columns[TIMESTAMPS].at:
        largest[0] = 0
        return True
    for _ in range(count):
        timestamp = <int64_t>read_little_endian(&columns[TIMESTAMPS], 8)
        largest[0] = max(largest[0], timestamp)
    return True


cdef inline bint scan_body(Reader reader, int magic, int64_t count, bint keyed, int64_t* largest) noexcept nogil:
    return scan_records(reader, count, keyed, largest) if magic == 2 else scan_columns(reader, count, keyed, largest)


def scan(body, int magic, int32_t count, bint keyed):
    """Return the largest timestamp delta of a produced body.

    Returns None if the body is malformed, if the offset deltas are not 0, 1, 2 and so on, or if `keyed` is set and a
    record has no key.
    """
    cdef Py_buffer view
    cdef int64_t largest = INT64_MIN
    cdef bint valid
    PyObject_GetBuffer(body, &view, PyBUF_SIMPLE)
    cdef Reader reader = Reader(<const uint8_t*>view.buf, <const uint8_t*>view.buf + view.len, False)
    if not 0 < count <= min(MAX_RECORDS, view.len):
        valid = False
    elif view.len >= SCAN_RELEASE_GIL_BYTES:
        with nogil:
            valid = scan_body(reader, magic, count, keyed, &largest)
    else:
        valid = scan_body(reader, magic, count, keyed, &largest)
    PyBuffer_Release(&view)
    return largest if valid else None


cdef bint find_starts(Reader reader, int64_t count, uint32_t* starts) noexcept nogil:
    cdef const uint8_t* body = reader.at
    cdef int64_t number
    starts[0] = 0
    for number in range(count):
        if read_field(&reader, read_varint(&reader)).size <= 0 or reader.failed:
            return False
        starts[number + 1] = reader.at - body
    return reader.at == reader.end


def record_starts(const uint8_t[::1] body not None, int32_t count):
    """Return the position of each record of a magic 2 body, and then its end, as native 32-bit integers."""
    cdef int64_t size = body.shape[0]
    cdef bint valid
    if not 0 < count <= min(MAX_RECORDS, size) or size > INT32_MAX:
        return None
    result = PyByteArray_FromStringAndSize(NULL, (count + 1) * sizeof(uint32_t))
    cdef uint32_t* starts = <uint32_t*>PyByteArray_AS_STRING(result)
    cdef Reader reader = Reader(&body[0], &body[0] + size, False)
    if size >= SCAN_RELEASE_GIL_BYTES:
        with nogil:
            valid = find_starts(reader, count, starts)
    else:
        valid = find_starts(reader, count, starts)
    return result if valid else None
