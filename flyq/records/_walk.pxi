"""Iterates over the records of an uncompressed body in place.

It accepts only what `reader.decode_columns` accepts, but leaves unusual encodings to Python.
"""

from libc.stdint cimport int32_t
from libc.string cimport memset

include "_body.pxi"

cdef enum:
    MAGIC_KAFKA = 2
    MAGIC_NATIVE = 3

# `timestamp` and `offset` are deltas. `encoded` is the whole record, and is null in FlyQ's format.
cdef struct Record:
    Field key, value, encoded
    int64_t timestamp, offset

# A position between two records. Kafka's format is read with `body`, and FlyQ's with `columns`.
cdef struct Walk:
    Reader body
    Reader[5] columns
    int64_t count, last_offset, number, previous_offset, pairs
    bint native, failed


cdef Walk start_walk(Py_buffer* body, int magic, int64_t count, int64_t last_offset) noexcept nogil:
    cdef Walk walk
    memset(&walk, 0, sizeof(walk))
    walk.body.at, walk.body.end = <const uint8_t*>body.buf, <const uint8_t*>body.buf + body.len
    walk.count, walk.last_offset, walk.native = count, last_offset, magic == MAGIC_NATIVE
    walk.previous_offset = -1
    walk.failed = magic not in (MAGIC_KAFKA, MAGIC_NATIVE) or not 0 < count <= min(MAX_RECORDS, body.len)
    if walk.native and not walk.failed:
        walk.failed = not find_columns(walk.body, count, walk.columns)
        walk.failed = walk.failed or (walk.columns[OFFSETS].at == NULL and count != last_offset + 1)
    return walk


cdef inline void read_native_record(Walk* walk, Record* record) noexcept nogil:
    cdef Reader* columns = walk.columns
    record.timestamp = <int64_t>read_little_endian(&columns[TIMESTAMPS], 8) if columns[TIMESTAMPS].at else 0
    record.offset = <int32_t>read_little_endian(&columns[OFFSETS], 4) if columns[OFFSETS].at else walk.number
    record.key = read_string(&columns[KEYS], CBOR_BYTES) if columns[KEYS].at else Field(NULL, -1)
    record.value = read_string(&columns[VALUES], CBOR_BYTES)
    record.encoded = Field(NULL, -1)


cdef inline bint read_kafka_record(Walk* walk, Record* record) noexcept nogil:
    cdef Reader reader = walk.body
    cdef int64_t length = read_varint(&reader), headers, _
    cdef const uint8_t* start = reader.at
    read_byte(&reader)
    record.timestamp = read_varint(&reader)
    record.offset = read_varint(&reader)
    record.key = read_field(&reader, read_varint(&reader))
    record.value = read_field(&reader, read_varint(&reader))
    headers = read_varint(&reader)
    if not 0 <= headers <= min(MAX_PAIRS - walk.pairs, reader.end - reader.at):
        return False
    walk.pairs += headers
    for _ in range(headers):
        if read_field(&reader, read_varint(&reader)).size < 0:
            return False
        read_field(&reader, read_varint(&reader))
    record.encoded = Field(walk.body.at, reader.at - walk.body.at)
    walk.body = reader
    if walk.number == walk.count - 1 and reader.at != reader.end:
        return False
    return not reader.failed and reader.at - start == length


cdef inline bint next_record(Walk* walk, Record* record) noexcept nogil:
    """Read the next record. Return False after the last one, and also set `failed` if the body is malformed."""
    if walk.failed or walk.number == walk.count:
        return False
    if walk.native:
        read_native_record(walk, record)
    else:
        walk.failed = not read_kafka_record(walk, record)
    if walk.failed or not walk.previous_offset < record.offset <= walk.last_offset:
        walk.failed = True
        return False
    walk.previous_offset = record.offset
    walk.number += 1
    return True
