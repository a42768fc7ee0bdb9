cimport cython

from flyq.host cimport raw
from flyq.host.raw cimport Bytes, Flag, Numbers, i64

cdef i64 _TRUNCATED, _WRONG_TYPE, _LONG_VARINT, _NEGATIVE, _NULL_NAME, _NOT_UTF8, _MANY_HEADERS
cdef i64 _SHORT_RECORD, _WRONG_ENTRIES, _TRAILING_BYTES, _WRONG_OFFSET, _WRONG_COUNT
cdef i64 _WHOLE_BODY, _TIMESTAMPS, _KEYS, _VALUES, _HEADERS, _OFFSETS
cdef i64 _MAGIC, _MAX_RECORDS, _MAX_HEADERS, _MAX_PAIRS, _TABLE_COLUMNS, _CELL_BYTES, _ROWS
cdef i64 _BYTES, _TEXT, _ARRAY, _NULL, _ONE_BYTE, _TWO_BYTES, _EIGHT_BYTES, _PAIR_HEAD, _BODY_HEAD
cdef i64 _SHORT_PAIR_BYTES, _SHORT_STRING_BYTES, _TIMESTAMP_BYTES, _OFFSET_BYTES
cdef i64 _DIGIT_BITS, _DIGIT_MASK, _INT_WIDTH, _LONG_WIDTH, _SIZE_BITS, _SIZE_MASK


@cython.final
cdef class Pair:
    cdef i64 name, name_size, value, value_size

    cdef inline i64 cbor_item(self, Bytes data, i64 at, i64 end, i64 kind) noexcept nogil
    cdef inline i64 kafka_item(self, Bytes data, i64 at, i64 end, i64 widest) noexcept nogil
    cdef i64 value_item(self, Bytes data, i64 at, i64 end, i64 widest) noexcept nogil
    cdef inline i64 read(self, Bytes data, i64 at, i64 end, i64 widest) noexcept nogil


@cython.final
@cython.no_gc
cdef class Walker:
    cdef object _view
    cdef bytearray _table
    cdef Pair pair
    cdef Bytes data
    cdef Numbers timestamps, offsets, keys, key_sizes, values, value_sizes, headers, header_counts, ends, tags
    cdef i64 capacity, begin, end, count, last_offset_delta, widest, problem, number, pairs
    cdef readonly i64 timestamps_from, keys_from, values_from, headers_from, offsets_from
    cdef i64 _at, _key_at, _value_at, _header_at, _previous_offset, _column
    cdef Flag _is_located, _is_whole, _is_produced

    cdef reserve(self, i64 capacity, i64 kept)
    cdef drop(self, i64 first, i64 count, i64 following)
    cdef bytes packed_timestamps(self, i64 rows)
    cpdef open(self, body, i64 magic, i64 count, i64 last_offset_delta)
    cdef void start(self, Bytes data, i64 at, i64 end, i64 magic, i64 count, i64 last_offset_delta) noexcept nogil
    cdef void expect_produced(self) noexcept nogil
    cdef void rewind(self) noexcept nogil
    cdef i64 read(self, i64 first) noexcept nogil
    cdef check(self)
    cdef inline i64 _fail(self, i64 problem) noexcept nogil
    cdef inline i64 _skip_pairs(self, i64 at, i64 end, i64 count) noexcept nogil
    cdef inline void _read_records(self, i64 first, i64 rows) noexcept nogil
    cdef inline i64 _read_record(self, i64 row) noexcept nogil
    cdef inline i64 _varint(self, i64 end, i64 widest) noexcept nogil
    cdef inline void _read_columns(self, i64 first, i64 rows) noexcept nogil
    cdef inline void _locate(self, i64 first, i64 step) noexcept nogil
    cdef inline i64 _enter(self, i64 column, i64 kind, i64 size) noexcept nogil
    cdef inline i64 _strings(self, i64 at, i64 count, Numbers starts, Numbers sizes, i64 row, i64 step) noexcept nogil
    cdef i64 _header_lists(self, i64 at, i64 count, i64 row, i64 step) noexcept nogil
    cdef inline void _fill_other_columns(self, i64 first, i64 rows) noexcept nogil
