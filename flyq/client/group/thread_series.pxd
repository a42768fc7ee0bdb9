from flyq.client.handlers.call cimport Call, Series
from flyq.host cimport raw


cdef class ThreadSeries(Series):
    cdef public bint has_withdrawn_start
    cdef object _lock, _backlog, _scheduler, _pauses, _unconfirmed, _lengths
    cdef object _is_stopping, _busy_keys, _may_deliver, _order_key
    cdef list _succeeded
    cdef raw.i64 _clock, _succeeded_count

    cpdef object next_free_key(self, own_key)
    cpdef bint advance(self, Call call) except -1
    cdef bint _start_following(self, item) except -1
    cdef bint _start(self, item, owned, tracker, record) except -1
    cdef _keep(self, owned, tracker, record, sends)
