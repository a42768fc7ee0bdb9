from flyq.host cimport raw
from flyq.host.raw cimport i64

cdef i64 _HEADER_SIZE, _PREFIX_SIZE, _CRC_FROM
cdef object _new_tuple, _unpack_header
