cimport cython

from flyq.host cimport raw

cdef raw.i64 _MAX_STRING, _MAX_ITEMS, _MAX_PARTITIONS


@cython.final
cdef class Reader:
    cdef readonly object data
    cdef readonly bint flexible
    cdef public raw.i64 items, position
    cdef object _view
    cdef raw.Bytes start
    cdef raw.i64 _size

    cdef raw.i64 advance(self, raw.i64 size) except -1
    cdef raw.i64 int32(self) except? -1
    cpdef take(self, raw.i64 size)
    cpdef raw.i64 varint(self) except -1
    cpdef raw.i64 length(self) except? -2
    cpdef raw.i64 count(self) except? -2
    cpdef raw.i64 required_count(self) except -1
    cpdef string(self)
    cpdef name(self)
    cpdef tags(self)
    cdef _add_items(self, raw.i64 count)


cpdef raw.i64 partition_count(Reader reader) except -1
