from flyq.client.handlers.call cimport Call, Series

cdef object CoroutineType, REPLAY_HEADER, TrackedSends, nullcontext


cdef class Attempts:
    cdef readonly object make
    cdef readonly dict running
    cdef readonly set hung
    cdef readonly bint can_defer
    cdef readonly object starved
    cdef object _settings, _group_id, _spans, _on_hung, _stop_run, _take_next, _on_call, _tracked_producer
    cdef object _handler, _deserializer, _caller, _forks
    cdef bint _is_isolated, _is_supervised, _publishes_calls, _is_blocking, _reuses_calls, _warn_if_not_async

    cdef object _call_handler(self, Call call)
    cdef bint _is_awaitable(self, result) except -1
    cdef object _after_return(self, Call call)
    cdef _report(self, Call call, bint has_succeeded)
    cpdef bint is_for_other_groups(self, record) except -1
