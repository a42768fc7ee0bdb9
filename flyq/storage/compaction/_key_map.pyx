# cython: boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False
"""Hashes the keys of an uncompressed body in place, and probes the table of a `key_map.KeyMap` for them.

The Python methods use the same table, so both must compute the same digests and slots.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from libc.stdint cimport UINT32_MAX
from libc.string cimport memcmp

from flyq.host._prefetch cimport PREFETCH

include "../../records/_walk.pxi"
include "_blake2s.pxi"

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

cdef struct Table:
    uint8_t* digests
    uint32_t* offsets
    int64_t slots
    Blake2s hasher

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
    cdef Field[GROUP_KEYS] long_keys
    cdef (uint8_t*)[GROUP_KEYS] digests
    cdef Record record
    cdef Key* key
    cdef int count = 0, long_count = 0, i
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
            long_keys[long_count], digests[long_count] = record.key, key.digest
            long_count += 1
    i = 0
    while i < long_count:
        hash_messages(&table.hasher, long_keys + i, digests + i, min(long_count - i, <int>LANES))
        i += LANES
    for i in range(count):
        keys[i].slot = first_slot(table, keys[i].digest)
        PREFETCH(table.offsets + keys[i].slot)
        PREFETCH(table.digests + keys[i].slot * DIGEST_SIZE)
    return count


cdef inline int64_t find_slot(const Table* table, const Key* key) noexcept nogil:
    """Return the key's slot, or else the empty one that it would get. The table always has an empty slot."""
    cdef int64_t slot = key.slot
    while table.offsets[slot] and memcmp(table.digests + slot * DIGEST_SIZE, key.digest, DIGEST_SIZE):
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
            if not table.offsets[slot]:
                added += 1
                memcpy(table.digests + slot * DIGEST_SIZE, keys[i].digest, DIGEST_SIZE)
            table.offsets[slot] = <uint32_t>(base + keys[i].offset)
    return added


cdef int64_t mark_latest(const Table* table, Walk walk, int64_t base, uint8_t* latest) noexcept nogil:
    """Clear the flags of superseded records. Return the number of tombstones among the others, or -1."""
    cdef Key[GROUP_KEYS] keys
    cdef int64_t tombstones = 0, newest
    cdef int count, i
    while walk.number < walk.count and not walk.failed:
        count = next_keys(table, &walk, keys)
        for i in range(count):
            newest = table.offsets[find_slot(table, &keys[i])]
            if newest and newest - keys[i].offset > base:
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


@cython.final
cdef class KeyTable:
    """Access to a key map's arrays, for one thread. `base` arguments are a batch's base offset in the table's terms."""

    cdef Py_buffer digests, offsets
    cdef Table table

    def __cinit__(self, digests, offsets, bytes salt not None):
        PyObject_GetBuffer(digests, &self.digests, PyBUF_WRITABLE)
        PyObject_GetBuffer(offsets, &self.offsets, PyBUF_WRITABLE)
        cdef int64_t slots = self.offsets.len // sizeof(uint32_t)
        if not slots or self.digests.len != slots * DIGEST_SIZE or len(salt) != SALT_SIZE:
            raise ValueError("the sizes of the key map's arrays or salt are wrong")
        self.table.digests, self.table.offsets = <uint8_t*>self.digests.buf, <uint32_t*>self.offsets.buf
        self.table.slots, self.table.hasher = slots, new_blake2s(DIGEST_SIZE, salt)

    def __dealloc__(self):
        PyBuffer_Release(&self.digests)
        PyBuffer_Release(&self.offsets)

    def put(self, body, int magic, int32_t count, int32_t last_offset_delta, int64_t base):
        """Store the offsets of a body's keys, for all of which there must be room. Return how many are new.

        Returns -1 and stores nothing if the body is malformed or its offsets are outside the table's range.
        """
        cdef Py_buffer view
        cdef int64_t added
        if not 0 < base <= <int64_t>UINT32_MAX - last_offset_delta:
            return -1
        PyObject_GetBuffer(body, &view, PyBUF_SIMPLE)
        if count >= RELEASE_GIL_RECORDS:
            with nogil:
                added = put_keys(&self.table, start_walk(&view, magic, count, last_offset_delta), base)
        else:
            added = put_keys(&self.table, start_walk(&view, magic, count, last_offset_delta), base)
        PyBuffer_Release(&view)
        return added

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
