"""The compiled fast paths of `header.check_batch` and `validation.check_produced`. The Python code reports errors."""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport int16_t, int32_t, int64_t, uint8_t

from flyq.host._numbers cimport number

from fastcrc.crc32 import iscsi

cdef extern from "Python.h":
    int PyBUF_READ
    object PyMemoryView_FromMemory(char* data, Py_ssize_t size, int flags)

from flyq.model import limits

cdef int64_t MAX_RECORDS = limits.MAX_RECORDS_PER_BATCH
cdef object crc32c = iscsi
cdef object new_tuple = tuple.__new__

cdef enum:
    PREFIX_SIZE = 12
    CRC_FROM = 21
    HEADER_SIZE = 61


cpdef valid_header(data, int64_t at, int64_t available, int64_t limit, header_type):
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


def plain_batch_header(data, int64_t limit, int magic, header_type):
    """Return the header if `data` is one uncompressed batch without flags that `check_produced` accepts, else None."""
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    cdef int64_t size = view.len
    cdef const uint8_t* batch = <const uint8_t*>view.buf
    # These are tested before the checksum, which the Python code would otherwise compute a second time.
    cdef bint plain = size >= HEADER_SIZE and number(batch + 8, 4) + PREFIX_SIZE == size and not number(batch + 21, 2)
    PyBuffer_Release(&view)
    if not plain:
        return None
    header = valid_header(data, 0, size, limit, header_type)
    if header is None:
        return None
    cdef int64_t batch_magic, delta, base_timestamp, max_timestamp, producer_id, epoch, sequence, count
    cdef tuple fields = <tuple>header
    batch_magic, delta, base_timestamp, max_timestamp = fields[3], fields[6], fields[7], fields[8]
    producer_id, epoch, sequence, count = fields[9], fields[10], fields[11], fields[12]
    if batch_magic != magic or delta != count - 1:
        return None
    if not 0 < count <= min(MAX_RECORDS, size - HEADER_SIZE) or not 0 <= base_timestamp <= max_timestamp <= 1LL << 62:
        return None
    return header if producer_id == -1 or min(producer_id, epoch, sequence) >= 0 else None
