cimport cython

from flyq.host cimport raw
from flyq.host.raw cimport Flag, i64
from flyq.records.batch_scan cimport BatchCursor
from flyq.records.formats.walker cimport Walker
from flyq.storage.compaction.key_table cimport KeyTable

cdef i64 _HEADER_SIZE, _CRC_FROM, _HOLE, _MAX_RECORDS


@cython.final
cdef class FilteredRun:
    cdef readonly i64 size, records_before, records_after, tombstone_horizon, last_tombstone
    cdef readonly list parts
    cdef object _protected, _evicted
    cdef set _not_evicted
    cdef list _middle
    cdef bytearray _template
    cdef i64 _expired, _epoch, _hole_start, _hole_end, _original_hole
    cdef Flag _is_unchanged

    cdef inline Flag _add_hole(self, BatchCursor batch) noexcept
    cdef inline Flag _add_records(self, KeyTable table, BatchCursor batch) except -1
    cdef inline Flag _needs_header(self, BatchCursor batch) except -1
    cdef inline _keep(self, BatchCursor batch)
    cdef _encode_hole(self, BatchCursor batch)
