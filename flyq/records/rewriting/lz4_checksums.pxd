from flyq.host cimport raw
from flyq.host.raw cimport Output, i64
from flyq.records.batch_scan cimport BatchCursor

cdef i64 _HEADER_SIZE, _PREFIX_SIZE, _CRC_FROM, _FRAME_HEADER_SIZE
cdef i64 _PLAIN_FLAGS, _BLOCK_CHECKSUMS, _CONTENT_SIZE, _CONTENT_CHECKSUM


cdef i64 _put_frame(Output out, i64 to, BatchCursor batch) except -2
