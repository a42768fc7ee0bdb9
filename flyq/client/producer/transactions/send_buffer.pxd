cimport cython

from flyq.client.producer cimport checked_record
from flyq.client.producer.transactions.attempt cimport AttemptOutput
from flyq.client.producer.checked_record cimport CheckedRecord
from flyq.host cimport raw

cdef raw.i64 _OVERHEAD, _NO_TIMESTAMP


@cython.final
cdef class _Topic:
    cdef raw.i64 limit, partitions
    cdef object delivery


@cython.final
cdef class SendBuffer:
    cdef object _cluster, _max_bytes, _lookup_seconds, _check_size, _serializer
    cdef dict _topics, _partition_counts

    cpdef add(self, AttemptOutput attempt, tuple fields, serializer=*)
