from flyq.host cimport raw


cdef class CallLengths:
    cdef readonly raw.i64 total
    cdef raw.i64 _long, _decided_at
    cdef bint _are_short

    cpdef add(self, double seconds)
