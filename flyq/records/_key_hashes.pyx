"""The compiled versions of `partitioner.python_murmur2` and `partitioner.python_fnv1a`."""

from libc.stdint cimport uint8_t, uint32_t


def murmur2(bytes key not None):
    cdef const uint8_t* data = key
    cdef Py_ssize_t size = len(key), whole = size & ~3, at
    cdef uint32_t factor = 0x5BD1E995U, state = 0x9747B28CU ^ <uint32_t>size, word
    for at in range(0, whole, 4):
        word = (data[at] | data[at + 1] << 8 | data[at + 2] << 16 | <uint32_t>data[at + 3] << 24) * factor
        state = state * factor ^ (word ^ word >> 24) * factor
    if whole < size:
        for at in range(whole, size):
            state ^= <uint32_t>data[at] << 8 * (at - whole)
        state *= factor
    state = (state ^ state >> 13) * factor
    return (state ^ state >> 15) & 0x7FFFFFFFU


def fnv1a(bytes key not None):
    cdef const uint8_t* data = key
    cdef Py_ssize_t at
    cdef uint32_t state = 0x811C9DC5U
    for at in range(len(key)):
        state = (state ^ data[at]) * 0x01000193U
    return state
