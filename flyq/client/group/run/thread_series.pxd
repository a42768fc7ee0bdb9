from flyq.client.group.run.call_lengths cimport CallLengths
from flyq.client.group.run.scheduler cimport KeyedScheduler
from flyq.client.group.run.start_rule cimport StartRule
from flyq.client.handlers.call cimport Call, Series
from flyq.client.handlers.output.sends cimport shrink_last
from flyq.client.handlers.output.window cimport Window
from flyq.host cimport raw


cdef class ThreadSeries(Series):
    cdef public bint has_withdrawn_start
    cdef object _acquire, _release, _backlog, _unconfirmed, _latest_tracker
    cdef KeyedScheduler _scheduler
    cdef CallLengths _lengths
    cdef Window _window
    cdef StartRule _start_rule
    cdef bint _needs_durations
    cdef object _is_stopping, _busy_keys, _order_key
    cdef list _succeeded, _latest_records, _latest_sends
    cdef raw.i64 _clock, _succeeded_count

    cpdef object next_free_key(self, own_key)
    cpdef bint advance(self, Call call) except -1
    cdef bint _has_room(self, buffer) except -1
    cdef bint _start_following(self, item) except -1
    cdef bint _start(self, item, owned, tracker, record) except -1
    cdef _keep(self, owned, tracker, record, sends)
