"""Reads the headers of consecutive batches, and computes their checksums. `header.py` has the layout."""

from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport int32_t, int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcmp

from flyq.host._crc cimport crc_by_instruction, has_crc_instruction

from fastcrc.crc32 import iscsi

from flyq.model import limits

cdef extern from "Python.h":
    int PyBUF_READ
    object PyMemoryView_FromMemory(char* data, Py_ssize_t size, int flags)
    Py_buffer* PyMemoryView_GET_BUFFER(object)
    object PyMemoryView_FromObject(object)
    bint PyBuffer_IsContiguous(Py_buffer*, char)

cdef enum:
    HEADER_SIZE = 61
    CRC_FROM = 21
    SMALL_BATCH = 512
    MAX_INSTRUCTION_BYTES = 2048  # above this, the vector code of fastcrc is faster

cdef enum:  # in Kafka's numbering
    UNCOMPRESSED, GZIP, SNAPPY, LZ4, ZSTD

cdef bint HAS_CRC_INSTRUCTION = has_crc_instruction()
cdef object crc32c = iscsi
cdef int64_t MAX_BATCH_BYTES = limits.MAX_BATCH_BYTES

# The bytes from `at` up to, but not including, `end`. Reading advances `at`.
cdef struct Span:
    const uint8_t* at  # NULL represents a CBOR null
    const uint8_t* end

# `delta` is the last offset delta, and `timestamp` the base timestamp. `codec` is in the numbering of the format.
cdef struct Header:
    int64_t offset, size, timestamp, max_timestamp
    int32_t epoch, delta, count
    uint32_t crc
    uint16_t attributes
    uint8_t magic, codec


cdef inline uint32_t be32(const uint8_t* p) noexcept nogil:
    return <uint32_t>p[0] << 24 | <uint32_t>p[1] << 16 | <uint32_t>p[2] << 8 | p[3]


cdef inline int64_t be64(const uint8_t* p) noexcept nogil:
    return <int64_t>(<uint64_t>be32(p) << 32 | be32(p + 4))


cdef inline void put_be32(uint8_t* p, uint32_t value) noexcept nogil:
    p[0], p[1], p[2], p[3] = value >> 24, value >> 16, value >> 8, value


cdef object pin(data, Span* span):
    """Point `span` at the bytes of `data`. The span is valid while the returned view exists."""
    view = PyMemoryView_FromObject(data)
    cdef Py_buffer* buffer = PyMemoryView_GET_BUFFER(view)
    if buffer.ndim != 1 or buffer.itemsize != 1 or not PyBuffer_IsContiguous(buffer, b"C"):
        raise TypeError("expected a contiguous buffer of bytes")
    span.at = <const uint8_t*>buffer.buf
    span.end = span.at + buffer.len
    return view


cdef inline bint read_header(const uint8_t* p, const uint8_t* end, Header* h) noexcept nogil:
    """Return whether a whole batch with a valid header starts at `p`."""
    if end - p < HEADER_SIZE:
        return False
    h.offset = be64(p)
    h.size = <int64_t>be32(p + 8) + 12
    h.epoch = <int32_t>be32(p + 12)
    h.magic = p[16]
    h.crc = be32(p + 17)
    h.attributes = p[21] << 8 | p[22]
    h.codec = p[22] & 7
    h.delta = <int32_t>be32(p + 23)
    h.timestamp = be64(p + 27)
    h.max_timestamp = be64(p + 35)
    h.count = <int32_t>be32(p + 57)
    if h.offset < 0 or h.delta < 0 or h.count < 0 or h.magic not in (2, 3):
        return False
    return HEADER_SIZE <= h.size <= MAX_BATCH_BYTES and h.size <= end - p


cdef inline int64_t checksum(const uint8_t* batch, int64_t size) except -1:
    if HAS_CRC_INSTRUCTION and size <= MAX_INSTRUCTION_BYTES:
        return crc_by_instruction(batch + CRC_FROM, size - CRC_FROM)
    if size <= SMALL_BATCH:  # copying is cheaper than making a view
        return crc32c(PyBytes_FromStringAndSize(<const char*>batch + CRC_FROM, size - CRC_FROM))
    return crc32c(PyMemoryView_FromMemory(<char*>batch + CRC_FROM, size - CRC_FROM, PyBUF_READ))


cdef inline bint crc_matches(const uint8_t* batch, const Header* h) except -1:
    return checksum(batch, h.size) == h.crc


cdef inline bint has_bytes(Span s, int at, const char* expected, int size) noexcept:
    return s.end - s.at >= at + size and memcmp(s.at + at, expected, size) == 0


cdef inline bint has_invalid_start(int codec, Span body) noexcept:
    """See `kafka_compression.has_invalid_start`."""
    if codec == UNCOMPRESSED:
        return body.at == body.end or body.at[0] & 1
    if codec == SNAPPY:
        return has_bytes(body, 4, b"\x28\xb5\x2f\xfd", 4)
    if codec > ZSTD or has_bytes(body, 1, b"\x2a\x4d\x18", 3):
        return False
    if codec == GZIP:
        return not has_bytes(body, 0, b"\x1f\x8b\x08", 3)
    if codec == LZ4:
        return not has_bytes(body, 0, b"\x04\x22\x4d\x18", 4)
    return not has_bytes(body, 0, b"\x28\xb5\x2f\xfd", 4)


cdef inline bint is_mislabeled(const uint8_t* batch, const Header* h) noexcept:
    return h.magic == 2 and h.count and has_invalid_start(h.codec, Span(batch + HEADER_SIZE, batch + h.size))
