cdef object copy_context


cdef class Call:
    cdef public object record, number, limit, item, task, sends, thread, blocking_calls, timed_out_at
    cdef public object lost_output, replacement, lock, context, log_scope
    cdef public bint may_defer, is_unconfirmed, in_executor, is_queued, is_abandoned
    cdef public double started, began


cdef class Series:
    cpdef bint advance(self, Call call) except -1


cpdef bint is_context_unchanged(context) except -1
