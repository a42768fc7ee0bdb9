cdef class StartRule:
    cdef object _pauses, _may_deliver
    cdef dict _paused

    cpdef bint allows(self, owned, tracker, bint is_retry) except -1
