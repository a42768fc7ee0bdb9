cimport cython

from flyq.client.producer.checked_record cimport CheckedRecord
from flyq.host cimport raw

cdef object Delivery
cdef raw.i64 EMPTY_SIZE


@cython.final
@cython.no_gc
cdef class QueuedRecord(CheckedRecord):
    cdef public object waits
    cdef object _outcome
    cdef raw.i64 _index

    cdef int _begin(self) except -1
    cdef raw.i64 _space(self) noexcept
    cdef int _place(self, outcome, raw.i64 index) except -1
    cpdef free(self)
