cimport cython

from flyq.client.producer cimport callers, checked_record
from flyq.client.producer.buffer cimport Buffer
from flyq.client.producer.checked_record cimport CheckedRecord, ItemFields
from flyq.client.producer.columns cimport RecordColumns
from flyq.client.producer.routing cimport Router
from flyq.host cimport raw

cdef object Delivery
cdef raw.i64 _NO_TIMESTAMP


@cython.final
cdef class Appender:
    cdef public raw.i64 now_ms
    cdef Buffer _buffer
    cdef dict _topics
    cdef object _open_batch

    cpdef send(self, topic, value, key, headers, partition, timestamp)
    cdef RecordColumns _try_append(self, CheckedRecord record, raw.i64 timestamp)
    cdef RecordColumns _append_to(self, Router topic, CheckedRecord record, raw.i64 timestamp)
