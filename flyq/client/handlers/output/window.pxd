from flyq.host cimport raw


cdef class Window:
    cdef public raw.i64 size, used
    cdef public bint is_slow, is_closed
    cdef double _max_bytes, _target

    cpdef bint has_room(self, raw.i64 uncollected, raw.i64 buffered_bytes) except -1
