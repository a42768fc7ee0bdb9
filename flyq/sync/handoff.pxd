cimport cython

from flyq.client.producer cimport callers
from flyq.client.producer.appender cimport Appender
from flyq.client.producer.buffer cimport Buffer
from flyq.client.producer.columns cimport RecordColumns
from flyq.client.producer.routing cimport Router
from flyq.host cimport raw
from flyq.sync.queued_record cimport QueuedRecord

cdef bint _HAS_GIL
cdef object Delivery


@cython.final
cdef class _Counter:
    cdef raw.i64 total


cdef class Handoff:
    cdef readonly object background, writer
    cdef public bint closed
    cdef public raw.i64 now_ms
    cdef object _process, _idle_period, _woken_period
    cdef Buffer _buffer
    cdef list _entries
    cdef dict _counters, _topics
    cdef _Counter _counter
    cdef raw.i64 _first, _limit, _taken_bytes, _fork_mark

    @cython.final
    cdef raw.i64 _waiting_bytes(self) except? -1
    @cython.final
    cdef raw.i64 _buffered_bytes(self, Buffer buffer) except? -1
    @cython.final
    cdef _Counter _own_counter(self)
    @cython.final
    cdef bint _put(self, QueuedRecord record, Buffer buffer, waits) except -1
    @cython.final
    cdef int _remove_first(self) except -1
