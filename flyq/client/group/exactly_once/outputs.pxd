from flyq.client.group.membership.commit_tracker cimport CommitTracker
from flyq.host cimport raw


cdef class OutputTracker(CommitTracker):
    cdef readonly object owned
    cdef readonly raw.i64 generation
    cdef readonly dict early


cdef class Outputs:
    cdef public raw.i64 size, early_size
    cdef public bint stops_at_rejections
    cdef object _assignments
    cdef raw.i64 _generation
    cdef dict _ready, _with_early

    cpdef add(self, OutputTracker tracker, entry)
