cimport cython

from flyq.host cimport raw

cdef raw.i64 _BYTES, _ARRAY
cdef bytes _NULL, _ZEROED_HEADER
cdef list _SHORT_HEADS

cdef int _append_head(bytearray out, raw.i64 major, raw.i64 number) except -1
cdef int _append_column(bytearray out, list items, raw.i64 count) except -1


cdef class RecordColumns:
    cdef readonly list keys, values, explicit, _run_starts, _run_timestamps
    cdef readonly bytearray headers
    cdef public raw.i64 size
    cdef readonly dict callers
    cdef object _caller
    cdef raw.i64 _timestamp

    @cython.final
    cdef int _set_caller(self, caller) except -1
    @cython.final
    cdef raw.i64 _add(
        self, key, value, bytes headers, raw.i64 timestamp, raw.i64 size, bint is_explicit
    ) except -1
    @cython.final
    cdef int _begin_run(self, raw.i64 timestamp) except -1
    @cython.final
    cdef _append_timestamps(self, bytearray out, raw.i64 count)
