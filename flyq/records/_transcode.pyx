# cython: boundscheck=False, wraparound=False
"""Scans uncompressed batch bodies, and transcodes them between magic 2 and magic 3, without creating Python objects.

Transcoding validates in one pass and writes its output in a second, after `reserve` uninitialized bytes. Each function
returns None for a body that is malformed or exceeds a limit; the caller's Python code then reports the cause.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from libc.stdint cimport INT32_MAX, INT64_MIN, int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memmove, memset

from flyq.model import limits

cdef extern from "Python.h":
    const bint PY_LITTLE_ENDIAN

cdef int64_t MAX_RECORDS = limits.MAX_RECORDS_PER_BATCH
cdef int64_t MAX_HEADERS = limits.MAX_HEADERS_PER_RECORD
cdef int64_t MAX_PAIRS = limits.MAX_HEADER_PAIRS_PER_BATCH

cdef enum:
    TIMESTAMPS, KEYS, VALUES, HEADERS, OFFSETS, COLUMNS

cdef enum:
    CBOR_BYTES = 2
    CBOR_TEXT = 3
    CBOR_ARRAY = 4
    CBOR_NULL = 0xF6
    # The most bytes that a record grows by in magic 2: 5 for its length, 1 for attributes, 2 for the timestamp,
    # 3 for the offset, 1 for a null key and 1 for the header count.
    MAX_RECORD_GROWTH = 13
    RELEASE_GIL_BYTES = 256 * 1024  # for a smaller body, reacquiring the GIL costs more than the work
    SCAN_RELEASE_GIL_BYTES = 4 * 1024 * 1024  # higher, because a scan skips keys and values

# After an error, a reader is at its end and `failed` stays set.
cdef struct Reader:
    const uint8_t* at
    const uint8_t* end
    bint failed

# A writer counts every byte, and stores only those within its capacity.
cdef struct Writer:
    uint8_t* data
    int64_t size
    int64_t capacity

# A key, value or header field. A size of -1 means null.
cdef struct Field:
    const uint8_t* data
    int64_t size


cdef inline int fail(Reader* reader) noexcept nogil:
    reader.at, reader.failed = reader.end, True
    return 0


cdef inline uint8_t read_byte(Reader* reader) noexcept nogil:
    if reader.at == reader.end:
        return fail(reader)
    reader.at += 1
    return (reader.at - 1)[0]


cdef inline Field read_field(Reader* reader, int64_t size) noexcept nogil:
    cdef Field field
    field.data, field.size = reader.at, size
    if size < -1 or size > reader.end - reader.at:
        field.size = fail(reader)
    elif size > 0:
        reader.at += size
    return field


cdef inline int64_t read_varint(Reader* reader) noexcept nogil:
    cdef uint64_t byte = read_byte(reader), value = byte & 0x7F
    cdef int shift = 7
    while byte & 0x80:
        byte = read_byte(reader)
        if shift == 63 and byte > 1:
            return fail(reader)
        value |= (byte & 0x7F) << shift
        shift += 7
    return <int64_t>(value >> 1) ^ -<int64_t>(value & 1)


cdef inline int64_t read_head(Reader* reader, int major) noexcept nogil:
    """Return the length of a CBOR item, or -1 for null."""
    cdef uint8_t first = read_byte(reader)
    cdef uint64_t value = first & 31
    cdef int _
    if first == CBOR_NULL:
        return -1
    if first >> 5 != major or value > 27:
        return fail(reader)
    if value == 24:
        value = read_byte(reader)
    elif value > 24:
        value = 0
        for _ in range(1 << (first & 3)):
            value = value << 8 | read_byte(reader)
    if value > <uint64_t>(reader.end - reader.at):
        return fail(reader)
    return <int64_t>value


cdef inline Field read_string(Reader* reader, int major) noexcept nogil:
    return read_field(reader, read_head(reader, major))


cdef inline uint64_t read_little_endian(Reader* reader, int width) noexcept nogil:
    cdef Field field = read_field(reader, width)
    cdef uint64_t value = 0
    cdef int64_t i
    if PY_LITTLE_ENDIAN and field.size == width:
        memcpy(&value, field.data, width)
    else:
        for i in range(field.size):
            value |= <uint64_t>field.data[i] << 8 * i
    return value


cdef inline bint is_utf8(Field text) noexcept nogil:
    cdef int64_t at = 0
    cdef int first, following, point, _
    while at < text.size:
        first = text.data[at]
        at += 1
        if first < 0x80:
            continue
        following = 1 + (first >= 0xE0) + (first >= 0xF0)
        if not 0xC2 <= first <= 0xF4 or following > text.size - at:
            return False
        point = first & (0x3F >> following)
        for _ in range(following):
            if text.data[at] >> 6 != 2:
                return False
            point = point << 6 | text.data[at] & 0x3F
            at += 1
        # Reject overlong encodings, surrogates and code points beyond Unicode.
        if point < 1 << (5 * following + 1) or 0xD800 <= point <= 0xDFFF or point > 0x10FFFF:
            return False
    return text.size >= 0


cdef inline void put_byte(Writer* writer, uint64_t value) noexcept nogil:
    if writer.size < writer.capacity:
        writer.data[writer.size] = <uint8_t>value
    writer.size += 1


cdef inline void put_field(Writer* writer, Field field) noexcept nogil:
    if field.size > 0:
        if writer.size + field.size <= writer.capacity:
            memcpy(writer.data + writer.size, field.data, field.size)
        writer.size += field.size


cdef inline void put_varint(Writer* writer, int64_t number) noexcept nogil:
    cdef uint64_t value = <uint64_t>number << 1
    if number < 0:
        value = ~value
    while value >= 0x80:
        put_byte(writer, value | 0x80)
        value >>= 7
    put_byte(writer, value)


cdef inline void put_sized(Writer* writer, Field field) noexcept nogil:
    put_varint(writer, field.size)
    put_field(writer, field)


cdef inline void put_head(Writer* writer, int major, int64_t length) noexcept nogil:
    cdef int scale = (length >> 8 > 0) + (length >> 16 > 0) + (length >> 32 > 0), i
    if length < 0:
        put_byte(writer, CBOR_NULL)
    elif length < 24:
        put_byte(writer, major << 5 | length)
    elif length < 256:
        put_byte(writer, major << 5 | 24)
        put_byte(writer, length)
    else:
        put_byte(writer, major << 5 | 24 + scale)
        for i in range((1 << scale) - 1, -1, -1):
            put_byte(writer, length >> 8 * i)


cdef inline void put_string(Writer* writer, int major, Field field) noexcept nogil:
    put_head(writer, major, field.size)
    put_field(writer, field)


cdef inline void put_little_endian(Writer* writer, uint64_t value, int width) noexcept nogil:
    cdef int64_t at = writer.size
    cdef int i
    writer.size += width
    if writer.size > writer.capacity:
        return
    if PY_LITTLE_ENDIAN:
        memcpy(writer.data + at, &value, width)
    else:
        for i in range(width):
            writer.data[at + i] = <uint8_t>(value >> 8 * i)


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


def to_native(const uint8_t[::1] body not None, int32_t count, int32_t last_offset_delta, uint8_t reserve):
    """Return the magic 3 form of a magic 2 body."""
    if not (body.shape[0] and 0 < count <= MAX_RECORDS):
        return None
    cdef Reader reader = Reader(&body[0], &body[0] + body.shape[0], False)
    cdef Writer[5] columns
    cdef bint[5] present
    cdef bint valid, large = body.shape[0] >= RELEASE_GIL_BYTES
    cdef int64_t size = reserve + 1
    cdef int column
    memset(columns, 0, sizeof(columns))
    memset(present, 0, sizeof(present))
    if large:
        with nogil:
            valid = write_columns(reader, count, last_offset_delta, columns, present)
    else:
        valid = write_columns(reader, count, last_offset_delta, columns, present)
    if not valid:
        return None
    for column in range(COLUMNS):
        size += columns[column].size if present[column] else 1
    result = PyByteArray_FromStringAndSize(NULL, size)
    cdef uint8_t* at = <uint8_t*>PyByteArray_AS_STRING(result) + reserve
    at[0] = CBOR_ARRAY << 5 | COLUMNS
    at += 1
    for column in range(COLUMNS):
        at[0] = CBOR_NULL
        size = columns[column].size if present[column] else 0
        columns[column] = Writer(at, 0, size)
        at += max(size, 1)
    if large:
        with nogil:
            valid = write_columns(reader, count, last_offset_delta, columns, present)
    else:
        valid = write_columns(reader, count, last_offset_delta, columns, present)
    return result if valid else None


cdef inline int64_t copy_headers(Reader* reader, Writer* writer, bint validate) noexcept nogil:
    """Write one entry of the headers column in Kafka's form, and return its number of headers."""
    cdef int64_t count = max(read_head(reader, CBOR_ARRAY), 0), _
    cdef Field name
    if count > MAX_HEADERS:
        return fail(reader)
    put_varint(writer, count)
    for _ in range(count):
        if read_byte(reader) != CBOR_ARRAY << 5 | 2:
            return fail(reader)
        name = read_string(reader, CBOR_TEXT)
        if validate and not is_utf8(name):
            return fail(reader)
        put_sized(writer, name)
        put_sized(writer, read_string(reader, CBOR_BYTES))
    return count


cdef bint find_columns(Reader reader, int64_t count, Reader* columns) noexcept nogil:
    """Validate a magic 3 body and point a reader at the first entry of each column, or at NULL for a null column."""
    cdef Writer unused = Writer(NULL, 0, 0)
    cdef int64_t length, pairs = 0, _
    cdef int column, width
    if read_byte(&reader) != CBOR_ARRAY << 5 | COLUMNS:
        return False
    for column in range(COLUMNS):
        width = 8 if column == TIMESTAMPS else 4 if column == OFFSETS else 1
        length = read_head(&reader, CBOR_ARRAY if width == 1 else CBOR_BYTES)
        columns[column] = reader
        if length == -1 and column != VALUES:
            columns[column].at = NULL
        elif length != width * count:
            return False
        elif width > 1:
            read_field(&reader, length)
        elif column == HEADERS:
            for _ in range(count):
                pairs += copy_headers(&reader, &unused, True)
        else:
            for _ in range(count):
                read_string(&reader, CBOR_BYTES)
    return not reader.failed and reader.at == reader.end and pairs <= MAX_PAIRS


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
