cimport cython

from flyq.host cimport raw
from flyq.host.raw cimport Flag, Seconds, i64
from flyq.records.decoding.sequence cimport RecordSequence

cdef Seconds _REPORT_SECONDS
cdef i64 _CLOCK


@cython.final
cdef class Cursor:
    cdef object _records, _member, _view
    cdef RecordSequence _sequence
    cdef list _stops
    cdef i64 _at, _end
    cdef Seconds _until, _report_at
    cdef Flag _is_stopped

    cdef take(self)
    cdef inline Flag _is_assigned(self) except -1
