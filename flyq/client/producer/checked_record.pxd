cimport cython

from flyq.host cimport raw

cdef raw.i64 _PER_RECORD, _MAX_HEADERS, _PER_HEADER_LIST, _PER_HEADER, _FEW_HEADERS
cdef bytes _NULL
cdef list _SHORT_ARRAY_HEADS, _SHORT_TEXT_HEADS, _SHORT_BYTES_HEADS
cdef dict _header_names
cdef object Deferred, Message

cpdef check_send_timestamp(timestamp)
cdef raw.i64 _length(item, str role) except -1


@cython.final
@cython.no_gc
cdef class _HeaderName:
    cdef object name
    cdef bytes start
    cdef raw.i64 size


cdef _HeaderName _latest_name

cdef _HeaderName _header_name(name)


@cython.no_gc
cdef class CheckedRecord:
    cdef readonly object topic, value, key
    cdef public object partition, caller
    cdef readonly bytes headers
    cdef readonly raw.i64 timestamp, size

    @cython.final
    cdef int _fill(self, topic, value, key, headers, partition, timestamp, raw.i64 now_ms) except -1
    @cython.final
    cdef int _encode_headers(self, headers) except -1
    @cython.final
    cdef bytes _with_header(self, bytes entry, name, value)


@cython.final
@cython.no_gc
cdef class ItemFields:
    cdef object value, key, headers, timestamp

    cdef int _read(self, item) except -1
    cdef inline int _set(self, value, key, headers, timestamp) except -1


cpdef CheckedRecord check_record(tuple fields, raw.i64 now_ms)
cpdef tuple fields_of(topic, item, partition)
