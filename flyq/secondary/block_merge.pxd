cimport cython

from flyq.host cimport raw

cdef raw.i64 _MAX_ENTRIES, _MAX_OFFSETS, _MAX_ENTRY_OFFSETS


@cython.final
cdef class _Builder:
    cdef list terms
    cdef bytearray _lengths, _counts, _offsets
    cdef raw.i64 _offset_count

    cdef bint put(self, bytes term, raw.i64 offset) except -1
    cdef bytes body(self)


@cython.final
cdef class _Cursor:
    cdef bytes term
    cdef raw.i64 rank
    cdef object _bodies, _view
    cdef raw.Bytes _data
    cdef raw.i64 _shift, _entry, _entries, _term_at, _offset_at, _offsets_left

    cdef bint next_entry(self) except -1
    cdef bint move_offsets(self, _Builder builder) except -1
    cdef _open(self, bytes body)


cdef _fill(_Builder builder, list[_Cursor] cursors)
cdef _advance(_Cursor cursor, list[_Cursor] cursors)
