cimport cython

from flyq.client.producer.checked_record cimport CheckedRecord
from flyq.client.producer.columns cimport RecordColumns
from flyq.host cimport raw

cdef raw.i64 _STICKY_BYTES, _MAX_SKIPS, EMPTY_SIZE
cdef object StickyKeyHash, KeyHash


cdef class Route:
    cdef public RecordColumns open
    cdef public list in_flight
    cdef public raw.i64 closed_bytes, sticky_bytes, skips

    @cython.final
    cdef raw.i64 _appended_bytes(self) noexcept


cdef class Router:
    cdef public object name, partitioner
    cdef public list queues
    cdef public Route run
    cdef public raw.i64 count, batch_limit, record_limit, run_end, oldest_ms, newest_ms
    cdef public bint needs_key
    cdef Route _sticky
    cdef raw.i64 _sticky_from, _sticky_total

    @cython.final
    cdef bint _may_refuse(self, CheckedRecord record) except -1
    @cython.final
    cdef Route _route(self, bytes key, partition, raw.i64 limit)
    @cython.final
    cdef _named_route(self, partition)
    @cython.final
    cdef Route _keyless_route(self, raw.i64 limit)
    @cython.final
    cdef Route _next_sticky_route(self)
    @cython.final
    cdef _forget_shares(self)
    @cython.final
    cdef _stick_to(self, Route route)
