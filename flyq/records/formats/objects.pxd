cimport cython

from flyq.host cimport raw
from flyq.host.raw cimport Bytes, Numbers, i64, u64
from flyq.records.formats.walker cimport Pair, Walker


@cython.final
@cython.no_gc
cdef class _Name:
    cdef i64 size, head_size, value_size
    cdef bytes encoded
    cdef object text


@cython.final
@cython.no_gc
cdef class HeaderDecoder:
    cdef list _names
    cdef _Name _first_name
    cdef Pair _reader

    cdef decode(self, Bytes data, i64 at, i64 end, i64 count, i64 widest)
    cdef _Name _name_at(self, Bytes data, i64 at, i64 end, i64 widest, u64 slot)


cpdef decode_if_few_headers(body, i64 magic, i64 count, i64 last_offset_delta, i64 max_headers)
cdef _copy_fields(Bytes data, Numbers starts, Numbers sizes, i64 rows, list fields)
