# cython: boundscheck=False, wraparound=False, auto_pickle=False
"""Compiled loops that scan and decode batches.

They stop at the first batch that they cannot accept. The Python implementation then decodes it or reports the error.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport INT64_MAX, int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp

from flyq.host._prefetch cimport PREFETCH

from flyq.model import limits
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.records.formats.compression import decompress

include "_batches.pxi"

cdef extern from "Python.h":
    void PyObject_GC_UnTrack(void*)

cdef enum:
    BYTES = 2  # CBOR major types
    TEXT = 3
    ARRAY = 4
    CBOR_NULL = 0xF6
    MISLABELED = 1
    CACHED_NAMES = 16
    CACHE_LINE = 64
    RECORDS_AHEAD = 3
    MIN_COST = 1024  # the least that one decompression counts towards `max_decompressed`, for its fixed cost

cdef object run_type, new_tuple = tuple.__new__
cdef int64_t MAX_RECORDS = limits.MAX_RECORDS_PER_BATCH
cdef int64_t MAX_HEADERS = limits.MAX_HEADERS_PER_RECORD
cdef int64_t MAX_PAIRS = limits.MAX_HEADER_PAIRS_PER_BATCH
cdef int64_t ADDABLE = (<int64_t>1) << 62  # values below this magnitude can be added without overflow

# One validated record. Its spans point into the batch body.
cdef struct Entry:
    int64_t offset, timestamp
    Span key, value, headers
    int32_t epoch


cdef inline uint32_t le32(const uint8_t* p) noexcept:
    return <uint32_t>p[3] << 24 | <uint32_t>p[2] << 16 | <uint32_t>p[1] << 8 | p[0]


def set_run_type(kind):
    """Set the result type of `scan_run`. Importing it here would be circular."""
    global run_type
    run_type = kind


def scan_run(
    data, offset=None, int64_t limit=INT64_MAX, epoch=None, bint check_crc=False, int64_t max_batches=INT64_MAX,
    int stop_at=0,
):
    """See `batch_scan.python_scan_run`."""
    cdef Span span
    cdef Header h
    cdef int64_t next_offset = offset or 0, leader_epoch = epoch or 0, batches = 0, records = 0, max_timestamp = -1
    cdef int formats = 0, attributes = 0
    view = pin(data, &span)
    cdef const uint8_t* at = span.at
    while batches < max_batches and read_header(at, span.end, &h):
        if h.offset >= limit or h.delta >= limit - h.offset or h.attributes & stop_at:
            break
        if (offset is not None and h.offset != next_offset) or (epoch is not None and h.epoch != leader_epoch):
            break
        if check_crc and not crc_matches(at, &h):
            break
        if is_mislabeled(at, &h):
            formats |= MISLABELED
        at += h.size
        next_offset = h.offset + h.delta + 1
        batches += 1
        records += h.count
        formats |= 1 << h.magic
        attributes |= h.attributes
        max_timestamp = max(max_timestamp, h.max_timestamp)
    return new_tuple(run_type, (at - span.at, next_offset, batches, records, formats, attributes, max_timestamp))


cdef inline bint read_null(Span* s) noexcept:
    if s.at < s.end and s.at[0] == CBOR_NULL:
        s.at += 1
        return True
    return False


cdef inline int64_t read_length(Span* s, int major) noexcept:
    """Read the head of a string or array. Return its length, which is at most the remaining bytes, or -1."""
    cdef int width, i
    if s.at >= s.end or s.at[0] >> 5 != major:
        return -1
    cdef uint64_t length = s.at[0] & 31
    s.at += 1
    if length >= 24:
        width = 1 << (length - 24)
        if width > 8 or s.end - s.at < width:
            return -1
        length = 0
        for i in range(width):
            length = length << 8 | s.at[i]
        s.at += width
    return <int64_t>length if length <= <uint64_t>(s.end - s.at) else -1


cdef inline bint read_string(Span* s, int major, Span* result) noexcept:
    """Read a CBOR string of type `major` into `result`. A byte string may be null. Return False if it is invalid."""
    result.at = result.end = NULL
    if major == BYTES and read_null(s):
        return True
    cdef int64_t length = read_length(s, major)
    if length < 0:
        return False
    result.at = s.at
    s.at += length
    result.end = s.at
    return True


cdef inline bint read_pair(Span* s, Span* name, Span* value) noexcept:
    if s.at >= s.end or s.at[0] != (ARRAY << 5 | 2):
        return False
    s.at += 1
    return read_string(s, TEXT, name) and read_string(s, BYTES, value)


cdef inline object to_bytes(Span s):
    return None if s.at == NULL else PyBytes_FromStringAndSize(<const char*>s.at, s.end - s.at)


cdef inline void prefetch_span(Span s) noexcept:
    cdef Py_ssize_t line
    if s.at != NULL:
        for line in range(min((s.end - s.at) // CACHE_LINE + 1, 8)):
            PREFETCH(s.at + line * CACHE_LINE)
        PREFETCH(s.end)


@cython.final
@cython.no_gc_clear
cdef class RecordSequence:
    """The records of validated batches. Each record object is built on access, so that a loop reuses memory."""

    cdef object record_type, topic, partition, timestamp
    cdef int64_t timestamp_value
    cdef list views, names
    cdef Span name_spans[CACHED_NAMES]
    cdef Entry* entries
    cdef Py_ssize_t count, capacity
    cdef bint loaded
    cdef bint names_vary  # whether an item of `names` was ever replaced

    def __cinit__(self, record_type, topic, partition):
        self.record_type, self.topic, self.partition = record_type, topic, partition
        self.timestamp = 0
        self.views = []
        self.names = [None] * CACHED_NAMES

    def __dealloc__(self):
        PyMem_Free(self.entries)

    def load(self, data, int64_t from_offset, Py_ssize_t max_records, int64_t max_decompressed, bint check_crc):
        """Validate leading batches of `data` until a limit is reached. Return their size and their next offset."""
        cdef Span span, body
        cdef Header h
        cdef Py_ssize_t at = 0
        cdef int64_t next_offset = from_offset
        if self.loaded:
            raise RuntimeError("the sequence is already loaded")
        self.loaded = True
        view = pin(data, &span)
        self.views.append(view)
        while self.count < max_records and read_header(span.at + at, span.end, &h):
            if h.magic != 3 or h.count > MAX_RECORDS or h.offset >= ADDABLE or not -ADDABLE < h.timestamp < ADDABLE:
                break
            body.at, body.end = span.at + at + HEADER_SIZE, span.at + at + h.size
            if h.count and h.codec:
                if body.end - body.at < 4 or be32(body.at) > max_decompressed:
                    break
                max_decompressed -= max(<int64_t>be32(body.at), <int64_t>MIN_COST)
            if check_crc and not crc_matches(span.at + at, &h):
                break
            try:
                if h.count and h.codec:
                    self.views.append(pin(decompress(h.codec, view[at + HEADER_SIZE : at + h.size]), &body))
                if h.count and not self.add_batch(&h, body, from_offset):
                    break
            except (CorruptBatch, UnsupportedCodec, UnicodeDecodeError):
                break
            at += h.size
            next_offset = h.offset + h.delta + 1
        return at, next_offset

    cdef bint add_batch(self, Header* h, Span s, int64_t from_offset) except -1:
        cdef Py_ssize_t i, kept = 0, n = h.count
        cdef Span times, offsets
        cdef int64_t elapsed = 0, delta, previous = -1
        if s.end - s.at <= n or s.at[0] != (ARRAY << 5 | 5):
            return False
        s.at += 1
        cdef Entry* e = self.reserve(n)
        if not read_string(&s, BYTES, &times) or (times.at != NULL and times.end - times.at != 8 * n):
            return False
        cdef bint has_keys = not read_null(&s)
        if has_keys and read_length(&s, ARRAY) != n:
            return False
        for i in range(n):
            e[i].key.at = e[i].headers.at = NULL
            if has_keys and not read_string(&s, BYTES, &e[i].key):
                return False
        if read_length(&s, ARRAY) != n:
            return False
        for i in range(n):
            if not read_string(&s, BYTES, &e[i].value):
                return False
        if not (read_null(&s) or self.read_headers(&s, e, n)):
            return False
        if not read_string(&s, BYTES, &offsets) or s.at != s.end:
            return False
        if (h.delta != n - 1) if offsets.at == NULL else (offsets.end - offsets.at != 4 * n):
            return False
        for i in range(n):
            delta = i if offsets.at == NULL else <int32_t>le32(offsets.at + 4 * i)
            if times.at != NULL:
                elapsed = <int64_t>(<uint64_t>le32(times.at + 8 * i + 4) << 32 | le32(times.at + 8 * i))
            if not previous < delta <= h.delta or not -ADDABLE < elapsed < ADDABLE:
                return False
            previous = delta
            if h.offset + delta >= from_offset:
                if kept != i:
                    e[kept] = e[i]
                e[kept].offset, e[kept].timestamp, e[kept].epoch = h.offset + delta, h.timestamp + elapsed, h.epoch
                kept += 1
        self.count += kept
        return True

    cdef Entry* reserve(self, Py_ssize_t n) except NULL:
        cdef Py_ssize_t capacity = max(self.count + n, 2 * self.capacity)
        cdef void* grown
        if self.count + n > self.capacity:
            grown = PyMem_Realloc(self.entries, capacity * sizeof(Entry))
            if grown == NULL:
                raise MemoryError
            self.entries, self.capacity = <Entry*>grown, capacity
        return self.entries + self.count

    cdef bint read_headers(self, Span* s, Entry* e, Py_ssize_t n) except -1:
        cdef Py_ssize_t i, j, pairs, total = 0
        cdef Span name, value
        if read_length(s, ARRAY) != n:
            return False
        for i in range(n):
            if read_null(s):
                continue
            e[i].headers = s[0]
            pairs = read_length(s, ARRAY)
            total += pairs
            if not 0 <= pairs <= MAX_HEADERS or total > MAX_PAIRS:
                return False
            for j in range(pairs):
                if not read_pair(s, &name, &value):
                    return False
                self.name(j, &name)  # validates UTF-8
            e[i].headers.end = s.at
        return True

    cdef inline object name(self, size_t index, const Span* s):
        """Decode a header name. Consecutive records usually have the same names in the same order."""
        index %= CACHED_NAMES
        cdef Span known = self.name_spans[index]
        if known.at == NULL or known.end - known.at != s.end - s.at or memcmp(known.at, s.at, s.end - s.at):
            self.names_vary |= known.at != NULL
            self.names[index] = PyUnicode_DecodeUTF8(<const char*>s.at, s.end - s.at, NULL)
            self.name_spans[index].at, self.name_spans[index].end = s.at, s.end
        return self.names[index]

    cdef tuple headers(self, Span s):
        cdef Span name, value
        cdef Py_ssize_t i, n = 0 if s.at == NULL else read_length(&s, ARRAY)
        if n <= 0:
            return ()
        cdef tuple result = PyTuple_New(n)
        PyObject_GC_UnTrack(<PyObject*>result)  # these tuples cannot be part of a cycle
        for i in range(n):
            if not read_pair(&s, &name, &value):
                raise BufferError("the batch was modified after it was validated")
            pair = (self.name(i, &name) if self.names_vary else self.names[<size_t>i % CACHED_NAMES], to_bytes(value))
            PyObject_GC_UnTrack(<PyObject*>pair)
            Py_INCREF(pair)
            PyTuple_SET_ITEM(result, i, pair)
        return result

    cdef inline void prefetch_after(self, Py_ssize_t i) noexcept:
        """The batches have left the CPU's cache since they were validated. Load the records that are needed next."""
        if i + 2 * RECORDS_AHEAD < self.count:
            PREFETCH(&self.entries[i + 2 * RECORDS_AHEAD])
            PREFETCH(&self.entries[i + 2 * RECORDS_AHEAD].epoch)
            prefetch_span(self.entries[i + RECORDS_AHEAD].key)
            prefetch_span(self.entries[i + RECORDS_AHEAD].value)
            prefetch_span(self.entries[i + RECORDS_AHEAD].headers)

    cdef object record(self, Py_ssize_t i):
        if not 0 <= i < self.count:
            raise IndexError("record index out of range")
        self.prefetch_after(i)
        cdef Entry e = self.entries[i]
        if e.timestamp != self.timestamp_value:
            self.timestamp = e.timestamp
            self.timestamp_value = e.timestamp
        # Building the headers may start a garbage collection, during which another thread can replace the attribute.
        timestamp = self.timestamp
        return self.record_type(
            self.topic, self.partition, e.offset, timestamp, to_bytes(e.key), to_bytes(e.value),
            self.headers(e.headers), e.epoch,
        )

    def iterate_from(self, Py_ssize_t at):
        """Like `iter(self[at:])`, but build each record only when it is requested."""
        return RecordIterator(self, at)

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        cdef Py_ssize_t i
        if isinstance(index, slice):
            return [self.record(i) for i in range(self.count)[index]]
        i = index
        return self.record(i + self.count if i < 0 else i)


@cython.final
@cython.internal
@cython.no_gc_clear
cdef class RecordIterator:
    cdef RecordSequence records
    cdef Py_ssize_t at

    def __cinit__(self, RecordSequence records not None, Py_ssize_t at):
        self.records, self.at = records, at

    def __iter__(self):
        return self

    def __next__(self):
        if self.at >= self.records.count:
            raise StopIteration
        self.at += 1
        return self.records.record(self.at - 1)
