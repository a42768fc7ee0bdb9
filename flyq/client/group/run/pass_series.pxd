from flyq.client.group.membership.commit_tracker cimport CommitTracker
from flyq.client.handlers.call cimport Call, Series, is_context_unchanged
from flyq.client.handlers.output.sends cimport shrink_last
from flyq.client.handlers.output.window cimport Window
from flyq.host cimport raw


cdef class PassSeries(Series):
    cdef readonly Call running
    cdef readonly bint has_finished_any, is_open
    cdef object _owned, _records, _pop_record, _scheduler, _busy_keys, _order_key, _membership, _view
    cdef object _context, _task, _cancelling, _buffer
    cdef CommitTracker _tracker
    cdef Window _window
    cdef list _unconfirmed_records, _unconfirmed_sends
    cdef double _deadline
    cdef raw.i64 _clock, _deferred_count
    cdef bint _is_closed, _defers, _needs_durations

    cpdef bint advance(self, Call call) except -1
    cpdef keep(self, Call call)
    cdef _keep_sends(self, Call call)
    cdef bint _start(self, Call call) except -1
    cdef bint _may_start(self, double now) except -1
