cimport cython

from flyq.host cimport raw
from flyq.host.raw cimport Bytes, Flag, i64
from flyq.records.batch_scan cimport BatchCursor
from flyq.records.formats.objects cimport HeaderDecoder
from flyq.records.formats.walker cimport Walker

cdef i64 _HEADER_SIZE, _MAGIC, _ADDABLE, _MIN_COST, _MAX_EXPECTED_RECORDS, _RECORDS_AHEAD

cdef _decompressed(BatchCursor batch, i64 limit)


@cython.final
@cython.no_gc
cdef class _Source:
    cdef object view, epoch
    cdef Bytes data
    cdef i64 end, widest


@cython.final
@cython.no_gc
cdef class RecordSequence:
    cdef object _record_type, _topic, _partition, _timestamp
    cdef Walker _walker
    cdef HeaderDecoder _headers
    cdef list _sources
    cdef _Source _last_source
    cdef dict _wide_timestamps
    cdef i64 count, _last_source_row, _max_records, _shared_magic, _shared_epoch
    cdef readonly i64 size, next_offset
    cdef Flag _is_loaded

    cdef BatchCursor _begin(self, data)
    cdef _add(self, BatchCursor batch, plain, i64 from_offset)
    cdef inline _complete_rows(self, Walker table, BatchCursor batch, i64 first, i64 rows)
    cdef record(self, i64 row)
    cdef inline void _prefetch(self, Walker table, Bytes data, i64 row) noexcept
