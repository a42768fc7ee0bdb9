from flyq.host cimport raw
from flyq.kafka cimport wire

cdef raw.i64 _HEADER_SIZE, _PREFIX_SIZE, _TRANSACTIONAL

cdef _read_partition(wire.Reader reader)
