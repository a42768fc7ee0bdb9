cimport cython

from flyq.host cimport raw
from flyq.host.raw cimport Flag, Output, i64
from flyq.records.formats.walker cimport Walker

cdef i64 _RELEASE_GIL_BYTES


@cython.final
@cython.no_gc
cdef class Scan:
    cdef readonly i64 largest_timestamp_delta
    cdef readonly Flag is_sequential
    cdef readonly object keyless

    cdef Flag _summarize(self, Walker walker) noexcept nogil


cdef void _write_starts(Walker walker, Output out, i64 size) noexcept nogil
