# cython: boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False
"""Hashes the keys of an uncompressed body in place, and probes the table of a `key_map.KeyMap` for them.

The Python methods use the same table, so both must compute the same slots.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from libc.stdint cimport UINT32_MAX
from libc.string cimport memcmp

from flyq.host._prefetch cimport PREFETCH

include "../../records/_batches.pxi"
include "../../records/_walk.pxi"
include "_siphash.pxi"

cdef extern from "Python.h":
    ctypedef struct PyHash_FuncDef:
        Py_hash_t (*hash)(const void* data, Py_ssize_t size) noexcept nogil
    PyHash_FuncDef* PyHash_GetFuncDef()

cdef PyHash_FuncDef* BYTES_HASH = PyHash_GetFuncDef()

cdef enum:
    DIGEST_SIZE = 12
    SALT_SIZE = 16
    GROUP_KEYS = 32  # their slots are loaded into the CPU's cache together
    RELEASE_GIL_RECORDS = 32  # for fewer, reacquiring the GIL costs more than the work
    MAX_PLAIN_BYTES = 65536  # well within the limits of `slices.body_in_place`
    PRODUCER_AT = 43
    TRANSACTIONAL = 1 << 4
    CONTROL = 1 << 5
    HOLE = 1 << 8

# `offset` is relative to the table's `origin`, and 0 in an empty slot.
cdef struct Slot:
    uint8_t[DIGEST_SIZE] digest
    uint32_t offset

cdef struct Table:
    Slot* at
    int64_t slots, origin
    SipState hasher

# A record that has a key. `number` is its index in the body, `offset` its delta, and `slot` the first one to probe.
cdef struct Key:
    uint8_t[DIGEST_SIZE] digest
    int64_t number, offset, slot
    bint tombstone


cdef inline int64_t first_slot(const Table* table, const uint8_t* digest) noexcept nogil:
    """Return Python's `hash(digest) % slots`."""
    cdef int64_t value = BYTES_HASH.hash(digest, DIGEST_SIZE)
    cdef int64_t slot = (-2 if value == -1 else value) % table.slots
    return slot + table.slots if slot < 0 else slot


cdef int next_keys(const Table* table, Walk* walk, Key* keys) noexcept nogil:
    """Read up to `GROUP_KEYS` keys, and return how many."""
    cdef Record record
    cdef Key* key
    cdef int count = 0, i
    while count < GROUP_KEYS and next_record(walk, &record):
        if record.key.size < 0:
            continue
        key = &keys[count]
        count += 1
        key.number, key.offset, key.tombstone = walk.number - 1, record.offset, record.value.size < 0
        if record.key.size < DIGEST_SIZE:
            memset(key.digest, 0, DIGEST_SIZE)
            memcpy(key.digest, record.key.data, record.key.size)
            key.digest[DIGEST_SIZE - 1] = <uint8_t>record.key.size
        else:
            siphash96(table.hasher, record.key, key.digest)
    for i in range(count):
        keys[i].slot = first_slot(table, keys[i].digest)
        PREFETCH(table.at + keys[i].slot)
    return count


cdef inline int64_t find_slot(const Table* table, const Key* key) noexcept nogil:
    """Return the key's slot, or else the empty one that it would get. The table always has an empty slot."""
    cdef int64_t slot = key.slot
    while table.at[slot].offset and memcmp(table.at[slot].digest, key.digest, DIGEST_SIZE):
        slot += 1
        if slot == table.slots:
            slot = 0
    return slot


cdef int64_t put_keys(const Table* table, Walk walk, int64_t base) noexcept nogil:
    cdef Key[GROUP_KEYS] keys
    cdef Walk check = walk
    cdef Record record
    cdef int64_t added = 0, slot
    cdef int count, i
    while next_record(&check, &record):  # a malformed body must not supersede any record
        pass
    if check.failed:
        return -1
    while walk.number < walk.count and not walk.failed:
        count = next_keys(table, &walk, keys)
        for i in range(count):
            slot = find_slot(table, &keys[i])
            if not table.at[slot].offset:
                added += 1
                memcpy(table.at[slot].digest, keys[i].digest, DIGEST_SIZE)
            table.at[slot].offset = <uint32_t>(base + keys[i].offset)
    return added


cdef int64_t put_body(const Table* table, Walk walk, int64_t base) noexcept:
    if not 0 < base <= <int64_t>UINT32_MAX - walk.last_offset:
        return -1
    if walk.count < RELEASE_GIL_RECORDS:
        return put_keys(table, walk, base)
    with nogil:
        return put_keys(table, walk, base)


cdef inline bint is_superseded(const Table* table, const Key* key, int64_t base) noexcept nogil:
    cdef int64_t newest = table.at[find_slot(table, key)].offset
    return newest != 0 and newest - key.offset > base


cdef int64_t mark_latest(const Table* table, Walk walk, int64_t base, uint8_t* latest) noexcept nogil:
    """Clear the flags of superseded records. Return the number of tombstones among the others, or -1."""
    cdef Key[GROUP_KEYS] keys
    cdef int64_t tombstones = 0
    cdef int count, i
    while walk.number < walk.count and not walk.failed:
        count = next_keys(table, &walk, keys)
        for i in range(count):
            if is_superseded(table, &keys[i], base):
                latest[keys[i].number] = False
            else:
                tombstones += keys[i].tombstone
    return -1 if walk.failed else tombstones


cdef list list_tombstones(Walk walk, const uint8_t* latest):
    cdef Record record
    cdef list found = []
    while next_record(&walk, &record):
        if record.value.size < 0 <= record.key.size and latest[walk.number - 1]:
            found.append((walk.number - 1, record.offset))
    return found


cdef inline bint read_plain_header(const uint8_t* at, const uint8_t* end, int64_t limit, Header* h) noexcept nogil:
    """Return whether the batch at `at` is small, uncompressed, not part of a transaction, and wholly below `limit`."""
    if not read_header(at, end, h) or h.codec or h.attributes & (TRANSACTIONAL | CONTROL):
        return False
    return h.size <= MAX_PLAIN_BYTES and h.offset < limit and h.delta < limit - h.offset


cdef inline Walk walk_batch(const uint8_t* batch, const Header* h) noexcept nogil:
    cdef Py_buffer body
    body.buf, body.len = <void*>(batch + HEADER_SIZE), h.size - HEADER_SIZE
    return start_walk(&body, h.magic, h.count, h.delta)


include "_record_filter.pxi"


@cython.final
cdef class KeyTable:
    """Access to a key map's memory, for one thread. `base` arguments are a batch's base offset minus `origin`."""

    cdef Py_buffer memory
    cdef Table table

    def __cinit__(self, memory, bytes salt not None, int64_t origin):
        PyObject_GetBuffer(memory, &self.memory, PyBUF_WRITABLE)
        if not self.memory.len or self.memory.len % sizeof(Slot) or len(salt) != SALT_SIZE:
            raise ValueError("the size of the key map's memory or salt is wrong")
        self.table.at, self.table.slots = <Slot*>self.memory.buf, self.memory.len // sizeof(Slot)
        self.table.origin = origin
        self.table.hasher = new_siphash(salt)
        with nogil:  # the first access to a huge page can be slow
            memset(self.memory.buf, 0, self.memory.len)

    def __dealloc__(self):
        PyBuffer_Release(&self.memory)

    def digest(self, key):
        """Return the digest of a key that is too long to be stored directly."""
        cdef uint8_t[DIGEST_SIZE] digest
        cdef Py_buffer view
        PyObject_GetBuffer(key, &view, PyBUF_SIMPLE)
        cdef Field message = Field(<const uint8_t*>view.buf, view.len)
        if message.size > MAX_PLAIN_BYTES:
            with nogil:
                siphash96(self.table.hasher, message, digest)
        else:
            siphash96(self.table.hasher, message, digest)
        PyBuffer_Release(&view)
        return digest[:DIGEST_SIZE]

    def put(self, body, int magic, int32_t count, int32_t last_offset_delta, int64_t base):
        """Store the offsets of a body's keys, for all of which there must be room. Return how many are new.

        Returns -1 and stores nothing if the body is malformed or its offsets are outside the table's range.
        """
        cdef Py_buffer view
        PyObject_GetBuffer(body, &view, PyBUF_SIMPLE)
        cdef int64_t added = put_body(&self.table, start_walk(&view, magic, count, last_offset_delta), base)
        PyBuffer_Release(&view)
        return added

    def put_run(self, data, int64_t limit, int64_t room):
        """See `KeyMap.put_run`. Adds at most `room` keys, and also returns how many it added."""
        cdef Span run
        cdef Header h
        cdef int64_t size = 0, next_offset = 0, total = 0, added
        view = pin(data, &run)
        while read_plain_header(run.at + size, run.end, limit, &h) and total + h.count <= room:
            added = put_body(&self.table, walk_batch(run.at + size, &h), h.offset - self.table.origin) if h.count else 0
            if added < 0:
                break
            total += added
            size += h.size
            next_offset = h.offset + h.delta + 1
        return size, next_offset, total

    def filter_run(self, data, int64_t limit, int64_t expired, protected, evicted):
        """See `KeyMap.filter_run`."""
        cdef Span run
        view = pin(data, &run)
        return filter_batches(&self.table, run, limit, expired, protected, evicted)

    def latest(self, body, int magic, int32_t count, int32_t last_offset_delta, int64_t base):
        """Return a body's `key_map.Latest`, or None if it is malformed."""
        cdef Py_buffer view
        cdef Walk walk
        cdef int64_t tombstones
        cdef uint8_t* flags
        PyObject_GetBuffer(body, &view, PyBUF_SIMPLE)
        try:
            walk = start_walk(&view, magic, count, last_offset_delta)
            if walk.failed:
                return None
            latest = PyByteArray_FromStringAndSize(NULL, count)
            flags = <uint8_t*>PyByteArray_AS_STRING(latest)
            memset(flags, True, count)
            if count >= RELEASE_GIL_RECORDS:
                with nogil:
                    tombstones = mark_latest(&self.table, walk, base, flags)
            else:
                tombstones = mark_latest(&self.table, walk, base, flags)
            if tombstones < 0:
                return None
            return latest, list_tombstones(walk, flags) if tombstones else []
        finally:
            PyBuffer_Release(&view)
