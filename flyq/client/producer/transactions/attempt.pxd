from flyq.host cimport raw


cdef class AttemptOutput:
    cdef public object buffer, error, on_late_send
    cdef public list sends, unchecked, unstarted
    cdef public raw.i64 size
