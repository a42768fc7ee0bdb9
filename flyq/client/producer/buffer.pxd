cimport cython

from flyq.client.producer.checked_record cimport CheckedRecord
from flyq.client.producer.columns cimport RecordColumns
from flyq.client.producer.routing cimport Route, Router
from flyq.host cimport raw

cdef raw.i64 EMPTY_SIZE


cdef class Buffer:
    cdef public raw.i64 buffered, appended, buffer_memory
    cdef raw.i64 _max_request

    @cython.final
    cdef RecordColumns _append(self, Router topic, CheckedRecord record, raw.i64 timestamp, open_batch)
