# cython: boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False
"""Reads only the keys of an uncompressed body. See `keys.py`."""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_FromStringAndSize

include "../_walk.pxi"


def keys_in(body, int magic, int32_t count, int32_t last_offset_delta):
    """Return the keys that are not null, or None if Python must decode the body."""
    cdef Py_buffer view
    cdef Walk walk
    cdef Record record
    cdef list keys = []
    PyObject_GetBuffer(body, &view, PyBUF_SIMPLE)
    try:
        walk = start_walk(&view, magic, count, last_offset_delta)
        while next_record(&walk, &record):
            if record.key.size >= 0:
                keys.append(PyBytes_FromStringAndSize(<const char*>record.key.data, record.key.size))
    finally:
        PyBuffer_Release(&view)
    return None if walk.failed else keys
