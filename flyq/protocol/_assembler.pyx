"""The loop of `FrameAssembler._split_frames`, for complete and valid frames. See `frame.py` for the layout."""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_FromStringAndSize
from cpython.memoryview cimport PyMemoryView_FromObject
from libc.stdint cimport int64_t, uint8_t

from flyq.host._numbers cimport number

from fastcrc.crc32 import iscsi

cdef object crc32c = iscsi

cdef enum:
    CRC_AT = 22
    FRAME_SIZE = 26
    MAGIC_AND_VERSION = 0x465101


def cut(data, int64_t end, int64_t max_metadata, int64_t max_payload, list frames not None, frame_type, header_type):
    """Append copies of the leading frames of `data[:end]` to `frames`, and return the position after them."""
    cdef Py_buffer view
    cdef const uint8_t* head
    cdef int64_t at = 0, metadata_size, payload_size, size
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        end = min(end, view.len)
        while end - at >= FRAME_SIZE:
            head = <const uint8_t*>view.buf + at
            metadata_size, payload_size = number(head + 14, 4), number(head + 18, 4)
            size = FRAME_SIZE + metadata_size + payload_size
            if number(head, 3) != MAGIC_AND_VERSION or not 1 <= head[3] <= 4 or number(head + 8, 2):
                break
            if metadata_size > max_metadata or payload_size > max_payload or size > end - at:
                break
            metadata = head[FRAME_SIZE : FRAME_SIZE + metadata_size]
            crc = crc32c(metadata, crc32c(head[:CRC_AT]))
            if <int64_t>crc != number(head + CRC_AT, 4):
                break
            header = header_type(
                head[3], number(head + 4, 2), number(head + 6, 2), number(head + 10, 4),
                metadata_size, payload_size, crc,
            )
            payload = PyByteArray_FromStringAndSize(<char*>head + FRAME_SIZE + metadata_size, payload_size)
            frames.append(frame_type(header, PyMemoryView_FromObject(metadata), PyMemoryView_FromObject(payload), size))
            at += size
        return at
    finally:
        PyBuffer_Release(&view)
