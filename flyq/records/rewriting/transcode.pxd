cimport cython

from flyq.host cimport raw
from flyq.host.raw cimport Bytes, Flag, Output, i64
from flyq.records.batch_scan cimport BatchCursor
from flyq.records.formats.walker cimport Walker

cdef i64 _MAGIC, _HOLE, _MAX_HEADERS, _HEADER_SIZE, _PREFIX_SIZE, _CRC_FROM, _BYTES, _TEXT, _ARRAY
cdef i64 _SLACK, _RECORD_GROWTH, _HEADER_GROWTH, _RELEASE_GIL_BYTES, _MAX_RUN_BYTES


@cython.final
@cython.no_gc
cdef class BodyWriter:
    cdef Walker walker
    cdef bytes _flags
    cdef Bytes _kept
    cdef Output out
    cdef readonly i64 count, first, smallest, largest
    cdef i64 capacity, _most_headers, _key_bytes, _value_bytes, _header_bytes
    cdef Flag _is_selective, _has_keys

    cdef void measure(self, Walker walker) noexcept nogil
    cdef new_body(self, Flag is_native, i64 base, i64 reserve)
    cdef inline i64 size_limit(self, Walker walker, Flag is_native) noexcept nogil
    cdef i64 write(self, Walker walker, i64 at, Flag is_native, i64 base) noexcept nogil
    cdef inline i64 _put_bytes(self, i64 to, Bytes data, i64 at, i64 size) noexcept nogil
    cdef inline i64 _put_varint(self, i64 at, i64 number) noexcept nogil
    cdef inline i64 _put_sized(self, i64 to, Bytes data, i64 at, i64 size) noexcept nogil
    cdef i64 _copy_records(self, Walker walker, i64 at) noexcept nogil
    cdef i64 _put_records(self, Walker walker, i64 at) noexcept nogil
    cdef inline i64 _put_record(self, Walker walker, i64 row, i64 at) noexcept nogil
    cdef inline i64 _head_size(self, i64 size) noexcept nogil
    cdef inline i64 _put_head(self, i64 at, i64 kind, i64 size) noexcept nogil
    cdef inline i64 _put_string(self, i64 to, i64 kind, Bytes data, i64 at, i64 size) noexcept nogil
    cdef i64 _put_columns(self, Walker walker, i64 at, i64 base) noexcept nogil
    cdef inline i64 _put_headers(self, Walker walker, i64 row, i64 at) noexcept nogil


cdef i64 _put_batch(BodyWriter writer, Walker walker, BatchCursor batch, i64 magic, i64 at) except -2
