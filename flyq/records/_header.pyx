"""The compiled fast path of `header.check_batch`. For an invalid batch, the Python code reports the error."""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport int16_t, int32_t, int64_t, uint8_t, uint64_t

from fastcrc.crc32 import iscsi

cdef extern from "Python.h":
    int PyBUF_READ
    object PyMemoryView_FromMemory(char* data, Py_ssize_t size, int flags)

cdef object crc32c = iscsi
cdef object new_tuple = tuple.__new__

cdef enum:
    PREFIX_SIZE = 12
    CRC_FROM = 21
    HEADER_SIZE = 61


cdef inline int64_t number(const uint8_t* data, int width) noexcept:
    cdef uint64_t value = 0
    cdef int index
    for index in range(width):
        value = value << 8 | data[index]
    return <int64_t>value


def valid_header(data, int64_t at, int64_t available, int64_t limit, header_type):
    """Return the header of the batch at `at`, or None if any check fails."""
    cdef Py_buffer view
    cdef const uint8_t* batch
    cdef int64_t base, size
    cdef int32_t delta, count
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        if at < 0 or not HEADER_SIZE <= available <= view.len - at:
            return None
        batch = <const uint8_t*>view.buf + at
        base, size = number(batch, 8), <int64_t><int32_t>number(batch + 8, 4) + PREFIX_SIZE
        delta, count = <int32_t>number(batch + 23, 4), <int32_t>number(batch + 57, 4)
        if not HEADER_SIZE <= size <= min(available, limit) or min(base, delta, count) < 0 or batch[16] not in (2, 3):
            return None
        crc = crc32c(PyMemoryView_FromMemory(<char*>batch + CRC_FROM, size - CRC_FROM, PyBUF_READ))
        if <int64_t>crc != number(batch + 17, 4):
            return None
        return new_tuple(header_type, (
            base, size - PREFIX_SIZE, <int32_t>number(batch + 12, 4), batch[16], crc, <int16_t>number(batch + 21, 2),
            delta, number(batch + 27, 8), number(batch + 35, 8), number(batch + 43, 8), <int16_t>number(batch + 51, 2),
            <int32_t>number(batch + 53, 4), count,
        ))
    finally:
        PyBuffer_Release(&view)
