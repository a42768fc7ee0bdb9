cimport cython

from flyq.host cimport raw
from flyq.host.raw cimport Bytes, Flag, Output, Words, i64, u64
from flyq.records.batch_scan cimport BatchCursor
from flyq.records.formats.walker cimport Walker

cdef i64 _HEADER_SIZE, _IN_TRANSACTION, _OFFSET_MASK, _RELEASE_GIL_RECORDS, _MAX_PLAIN_BYTES, _WORDS_PER_PAGE


@cython.final
@cython.no_gc
cdef class KeyTable:
    cdef object _view, _digest_view
    cdef bytes _salt_object
    cdef Bytes _salt
    cdef Words _words, _digests
    cdef i64 _slots, origin
    cdef readonly i64 used, capacity
    cdef Walker walker

    cdef void _touch_pages(self) noexcept nogil
    cdef Flag start_batch(self, BatchCursor batch, i64 limit) noexcept
    cdef i64 read_keys(self, Walker walker) noexcept nogil
    cdef Flag is_superseded(self, i64 row, i64 base_offset, i64 delta) noexcept nogil
    cdef _hash_key(self, key)
    cdef inline i64 _first_slot(self, i64 row) noexcept nogil
    cdef inline i64 _find(self, i64 row) noexcept nogil
    cdef inline void _store(self, i64 row, u64 relative) noexcept nogil
    cdef Flag _put_walked(self, Walker walker, i64 base_offset) noexcept
    cdef void _put_keys(self, Walker walker, i64 base) noexcept nogil
    cdef Flag _mark_latest(self, Walker walker, i64 base_offset, Output flags) noexcept nogil


cdef _list_tombstones(Walker walker, Bytes flags)
