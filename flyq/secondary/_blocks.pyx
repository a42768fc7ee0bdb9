# cython: boundscheck=False, wraparound=False, auto_pickle=False
"""Sorts terms and merges index blocks without creating an object per term. See `blocks.py` and `file_format.py`.

A *body* is a block without its checksum.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Calloc, PyMem_Free
from libc.stdint cimport UINT32_MAX, int64_t, uint8_t, uint16_t, uint32_t
from libc.stdlib cimport qsort
from libc.string cimport memcmp, memcpy

from flyq.secondary import file_format, part

cdef enum:
    ENTRIES_PER_BLOCK = 256
    OFFSETS_PER_ENTRY = 255
    OFFSETS_PER_BLOCK = 4096
    MAX_TERM = 255

assert (ENTRIES_PER_BLOCK, OFFSETS_PER_ENTRY, OFFSETS_PER_BLOCK, MAX_TERM) == (
    file_format.ENTRIES_PER_BLOCK, file_format.OFFSETS_PER_ENTRY, file_format.OFFSETS_PER_BLOCK, part.MAX_TERM
)

# `source` is the position of the term, or of the block that has it, among those that are being ordered.
cdef struct Term:
    const uint8_t* data
    Py_ssize_t length, source


cdef inline int compare(const Term* a, const Term* b) noexcept nogil:
    cdef int order = memcmp(a.data, b.data, min(a.length, b.length))
    if order:
        return order
    if a.length != b.length:
        return -1 if a.length < b.length else 1
    return (a.source > b.source) - (a.source < b.source)


cdef int compare_items(const void* a, const void* b) noexcept nogil:
    return compare(<const Term*>a, <const Term*>b)


cdef void* allocate(Py_ssize_t count, size_t size) except NULL:
    cdef void* memory = PyMem_Calloc(max(count, 1), size)
    if memory == NULL:
        raise MemoryError
    return memory


cdef uint16_t CRC16[256]


cdef void fill_crc16() noexcept:
    cdef uint32_t byte, crc
    for byte in range(256):
        crc = byte << 8
        for _ in range(8):
            crc = crc << 1 ^ (0x1021 if crc & 0x8000 else 0)
        CRC16[byte] = <uint16_t>crc


fill_crc16()


@cython.final
@cython.internal
cdef class Builder:
    """The columns of one block."""

    cdef Py_ssize_t entries, term_bytes, offset_count
    cdef uint8_t lengths[ENTRIES_PER_BLOCK]
    cdef uint8_t counts[ENTRIES_PER_BLOCK]
    cdef uint8_t terms[ENTRIES_PER_BLOCK * MAX_TERM]
    cdef uint8_t offsets[4 * OFFSETS_PER_BLOCK]

    cdef inline bint put(self, const Term* term, int64_t offset) except -1:
        """Add one relative offset of a term, or return False if the block is full."""
        if not 0 <= offset <= <int64_t>UINT32_MAX:
            raise OverflowError("an offset is outside the range of the index file")
        if self.offset_count == OFFSETS_PER_BLOCK:
            return False
        if not self.extends_last_entry(term):
            if self.entries == ENTRIES_PER_BLOCK:
                return False
            self.lengths[self.entries], self.counts[self.entries] = term.length, 0
            memcpy(self.terms + self.term_bytes, term.data, term.length)
            self.entries += 1
            self.term_bytes += term.length
        self.counts[self.entries - 1] += 1
        cdef uint8_t* out = self.offsets + 4 * self.offset_count
        out[0], out[1], out[2], out[3] = offset >> 24, offset >> 16 & 255, offset >> 8 & 255, offset & 255
        self.offset_count += 1
        return True

    cdef inline bint extends_last_entry(self, const Term* term) noexcept:
        cdef Py_ssize_t last = self.entries - 1
        if last < 0 or self.counts[last] == OFFSETS_PER_ENTRY or self.lengths[last] != term.length:
            return False
        return memcmp(self.terms + self.term_bytes - term.length, term.data, term.length) == 0

    cdef bytes marks(self):
        cdef bytes marks = PyBytes_FromStringAndSize(NULL, 2 * self.entries)
        cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(marks)
        cdef const uint8_t* term = self.terms
        cdef Py_ssize_t entry, at
        cdef uint16_t crc
        for entry in range(self.entries):
            crc = 0
            for at in range(self.lengths[entry]):
                crc = <uint16_t>(crc << 8) ^ CRC16[crc >> 8 ^ term[at]]
            term += self.lengths[entry]
            out[2 * entry], out[2 * entry + 1] = crc >> 8, crc & 255
        return marks

    cdef bytes take_body(self):
        cdef Py_ssize_t entries = self.entries, terms_start = 2 + 2 * entries
        cdef bytes body = PyBytes_FromStringAndSize(NULL, terms_start + self.term_bytes + 4 * self.offset_count)
        cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(body)
        out[0], out[1] = entries >> 8, entries & 255
        memcpy(out + 2, self.lengths, entries)
        memcpy(out + 2 + entries, self.counts, entries)
        memcpy(out + terms_start, self.terms, self.term_bytes)
        memcpy(out + terms_start + self.term_bytes, self.offsets, 4 * self.offset_count)
        self.entries = self.term_bytes = self.offset_count = 0
        return body

    cdef tuple take_block(self):
        first_term, marks = PyBytes_FromStringAndSize(<char*>self.terms, self.lengths[0]), self.marks()
        return self.take_body(), first_term, marks


def sorted_bodies(tuple terms not None, tuple offsets not None, int64_t base):
    """Yield the bodies of unsorted terms in term order. `offsets` has an int or a sequence of them for each term."""
    cdef Py_ssize_t i, count = len(terms)
    if len(offsets) != count or base < 0:
        raise ValueError("each term needs its offsets, and the base must not be negative")
    cdef Builder builder = Builder()
    cdef Term* order = <Term*>allocate(count, sizeof(Term))
    cdef int64_t offset
    try:
        for i in range(count):
            term = terms[i]
            if type(term) is not bytes or len(<bytes>term) > MAX_TERM:
                raise ValueError(f"a term must be a byte string of at most {<int>MAX_TERM} bytes")
            order[i] = Term(<const uint8_t*>PyBytes_AS_STRING(term), len(<bytes>term), i)
        qsort(order, count, sizeof(Term), compare_items)
        for i in range(count):
            found = offsets[order[i].source]
            for offset in (found,) if type(found) is int else found:
                while not builder.put(&order[i], offset - base if offset >= base else -1):
                    yield builder.take_body()
        if builder.entries:
            yield builder.take_body()
    finally:
        PyMem_Free(order)


# The position in a body: an entry with its term, and the next of that entry's offsets.
cdef struct Cursor:
    Term term
    const uint8_t* length
    const uint8_t* lengths_end
    const uint8_t* count
    const uint8_t* offset
    Py_ssize_t offsets_left
    uint32_t shift


cdef int open_body(Cursor* cursor, bytes body) except -1:
    """Put the cursor on the first entry."""
    cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(body)
    cdef Py_ssize_t entry, size = len(body), term_bytes = 0, offset_count = 0
    cdef Py_ssize_t entries = (data[0] << 8 | data[1]) if size >= 2 else 0
    cdef Py_ssize_t terms_start = 2 + 2 * entries
    if not entries or terms_start > size:
        raise ValueError("the column lengths do not match the block size")
    for entry in range(entries):
        term_bytes += data[2 + entry]
        offset_count += data[2 + entries + entry]
    if terms_start + term_bytes + 4 * offset_count != size:
        raise ValueError("the column lengths do not match the block size")
    cursor.length = data + 2
    cursor.lengths_end = cursor.count = data + 2 + entries
    cursor.term.data, cursor.term.length = data + terms_start, cursor.length[0]
    cursor.offset, cursor.offsets_left = data + terms_start + term_bytes, cursor.count[0]
    return 0


cdef inline bint next_entry(Cursor* cursor) noexcept:
    cursor.length += 1
    if cursor.length == cursor.lengths_end:
        return False
    cursor.count += 1
    cursor.term.data += cursor.term.length
    cursor.term.length, cursor.offsets_left = cursor.length[0], cursor.count[0]
    return True


@cython.final
@cython.internal
cdef class Merge:
    """A heap of the cursors that have entries left, with the least term first."""

    cdef list sources, bodies  # `bodies` keeps alive what the cursors point to
    cdef Cursor* cursors
    cdef Cursor** heap
    cdef Py_ssize_t size

    def __dealloc__(self):
        PyMem_Free(self.cursors)
        PyMem_Free(self.heap)

    cdef int start(self, list sources) except -1:
        cdef Py_ssize_t i
        self.sources, self.bodies = [iter(bodies) for bodies, _ in sources], [None] * len(sources)
        self.cursors = <Cursor*>allocate(len(sources), sizeof(Cursor))
        self.heap = <Cursor**>allocate(len(sources), sizeof(Cursor*))
        for i in range(len(sources)):
            self.cursors[i].term.source, self.cursors[i].shift = i, sources[i][1]
            if self.next_body(&self.cursors[i]):
                self.heap[self.size] = &self.cursors[i]
                self.size += 1
        for i in reversed(range(self.size // 2)):
            self.sift_down(i)
        return 0

    cdef bint next_body(self, Cursor* cursor) except -1:
        body = self.bodies[cursor.term.source] = next(self.sources[cursor.term.source], None)
        if body is None:
            return False
        open_body(cursor, <bytes?>body)
        return True

    cdef void sift_down(self, Py_ssize_t at) noexcept:
        cdef Cursor* moved = self.heap[at]
        cdef Py_ssize_t child = 2 * at + 1
        while child < self.size:
            if child + 1 < self.size and compare(&self.heap[child + 1].term, &self.heap[child].term) < 0:
                child += 1
            if compare(&moved.term, &self.heap[child].term) < 0:
                break
            self.heap[at] = self.heap[child]
            at, child = child, 2 * child + 1
        self.heap[at] = moved

    cdef int fill(self, Builder builder) except -1:
        """Move entries to `builder` until it is full or there are no more."""
        cdef Cursor* least
        cdef const uint8_t* p
        cdef uint32_t offset
        while self.size:
            least = self.heap[0]
            while least.offsets_left:
                p = least.offset
                offset = <uint32_t>p[0] << 24 | <uint32_t>p[1] << 16 | <uint32_t>p[2] << 8 | p[3]
                if not builder.put(&least.term, <int64_t>offset + least.shift):
                    return 0
                least.offset += 4
                least.offsets_left -= 1
            if not (next_entry(least) or self.next_body(least)):
                self.size -= 1
                self.heap[0] = self.heap[self.size]
            self.sift_down(0)
        return 0


def merge(sources):
    """Yield the body, first term and marks of each merged block. Raises `ValueError` for a malformed body.

    Each source is a pair: bodies in term order, and a number to add to their offsets. The offsets of equal terms stay
    in the order of the sources.
    """
    cdef Builder builder = Builder()
    cdef Merge heap = Merge()
    heap.start(list(sources))
    while heap.size:
        heap.fill(builder)
        if builder.entries:
            yield builder.take_block()
