# cython: boundscheck=False, wraparound=False
"""The compiled fast path of `rewrite.filter_body`: copies chosen records out of a body without decoding them."""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from libc.stdint cimport INT64_MAX, INT64_MIN

include "../_walk.pxi"

cdef enum:
    OFFSET_WIDTH = 4
    MAX_HEAD_SIZE = 9

# The number of chosen records, and their first, smallest and largest timestamp delta.
cdef struct Chosen:
    int64_t count, first, smallest, largest


cdef bint choose(Walk walk, const uint8_t* kept, Chosen* chosen, Writer* writer) noexcept nogil:
    """Validate the body and summarize the chosen records. In Kafka's format, also copy them."""
    cdef Record record
    chosen[0] = Chosen(0, 0, INT64_MAX, INT64_MIN)
    while next_record(&walk, &record):
        if kept[walk.number - 1]:
            if not chosen.count:
                chosen.first = record.timestamp
            chosen.count += 1
            chosen.smallest = min(chosen.smallest, record.timestamp)
            chosen.largest = max(chosen.largest, record.timestamp)
            if not walk.native:
                put_field(writer, record.encoded)
    return not walk.failed and chosen.count > 0


cdef void copy_entries(Reader reader, int column, int64_t count, const uint8_t* kept, Writer* writer) noexcept nogil:
    cdef Writer unused = Writer(NULL, 0, 0)
    cdef const uint8_t* start
    cdef int64_t number
    for number in range(count):
        start = reader.at
        if column == HEADERS:
            copy_headers(&reader, &unused, False)
        else:
            read_string(&reader, CBOR_BYTES)
        if kept[number]:
            put_field(writer, Field(start, reader.at - start))


cdef void copy_columns(Walk walk, const uint8_t* kept, Chosen chosen, Writer* writer) noexcept nogil:
    """Write the chosen records of a valid body in FlyQ's format, with timestamps relative to the first of them."""
    cdef Reader timestamps = walk.columns[TIMESTAMPS], offsets = walk.columns[OFFSETS]
    cdef bint times_differ = chosen.smallest != chosen.largest
    cdef int64_t number
    cdef uint64_t delta
    cdef int column
    put_byte(writer, CBOR_ARRAY << 5 | COLUMNS)
    put_head(writer, CBOR_BYTES, 8 * chosen.count if times_differ else -1)
    for number in range(walk.count if times_differ else 0):
        delta = read_little_endian(&timestamps, 8)
        if kept[number]:
            put_little_endian(writer, delta - <uint64_t>chosen.first, 8)
    for column in range(KEYS, OFFSETS):
        put_head(writer, CBOR_ARRAY, chosen.count if walk.columns[column].at else -1)
        if walk.columns[column].at:
            copy_entries(walk.columns[column], column, walk.count, kept, writer)
    put_head(writer, CBOR_BYTES, OFFSET_WIDTH * chosen.count)
    for number in range(walk.count):
        delta = read_little_endian(&offsets, OFFSET_WIDTH) if offsets.at else <uint64_t>number
        if kept[number]:
            put_little_endian(writer, delta, OFFSET_WIDTH)


def select(body, int magic, int32_t last_offset_delta, bytearray kept not None):
    """Copy the records whose byte in `kept` is not 0. `kept` has one byte for each record of the body.

    Returns the new body, and the first, smallest and largest timestamp delta that its records had. In FlyQ's format,
    the new deltas are relative to the first. Returns None if the body is malformed or no record is kept.
    """
    cdef Py_buffer view
    cdef Chosen chosen
    cdef Writer writer
    cdef Walk walk
    cdef const uint8_t* flags
    PyObject_GetBuffer(body, &view, PyBUF_SIMPLE)
    try:
        # Only the column of offsets can be new.
        result = PyByteArray_FromStringAndSize(NULL, view.len + MAX_HEAD_SIZE + OFFSET_WIDTH * len(kept))
        writer = Writer(<uint8_t*>PyByteArray_AS_STRING(result), 0, len(result))
        flags = <const uint8_t*>PyByteArray_AS_STRING(kept)
        walk = start_walk(&view, magic, len(kept), last_offset_delta)
        if not choose(walk, flags, &chosen, &writer):
            return None
        if walk.native:
            copy_columns(walk, flags, chosen, &writer)
    finally:
        PyBuffer_Release(&view)
    if writer.size > writer.capacity:
        return None
    del result[writer.size :]
    return result, chosen.first, chosen.smallest, chosen.largest
