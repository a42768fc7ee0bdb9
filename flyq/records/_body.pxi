"""Reads and writes the parts of uncompressed batch bodies in both formats, without Python objects or the GIL."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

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
