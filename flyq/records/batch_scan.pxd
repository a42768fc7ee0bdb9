cimport cython

from flyq.host cimport raw
from flyq.host.raw cimport Bytes, Flag, i64

cdef i64 _MAX_BATCH_BYTES, _MAX_OFFSET, _MISLABELED, _BLOCK_CHECKSUMS, _UNCOMPRESSED, _GZIP, _SNAPPY, _LZ4, _ZSTD
cdef object _new_tuple


@cython.final
@cython.no_gc
cdef class BatchCursor:
    cdef object view
    cdef Bytes data
    cdef i64 at, end, size, body_size, offset, next_offset, epoch, magic, attributes, codec, delta, timestamp, count

    cdef Flag read(self) noexcept nogil
    cdef Flag crc_matches(self) except -1
    cdef Flag is_mislabeled(self) noexcept nogil
    cdef Flag has_block_checksums(self) noexcept nogil
    cdef inline i64 _three_bytes(self, i64 at) noexcept nogil
    cdef inline Flag _has_frame(self, i64 at, i64 start, i64 fourth) noexcept nogil
