"""Inline functions that the compiled modules share."""

from libc.stdint cimport int64_t, uint8_t, uint64_t


cdef inline int64_t number(const uint8_t* data, int width) noexcept:
    """Read `width` bytes, big-endian. Cast a signed number of fewer than 8 bytes to its type."""
    cdef uint64_t value = 0
    cdef int index
    for index in range(width):
        value = value << 8 | data[index]
    return <int64_t>value
