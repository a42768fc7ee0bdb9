"""SipHash-2-4 with a 128-bit key and a 128-bit result. The standard library has it only for `hash`."""

from libc.stdint cimport int64_t, uint8_t, uint64_t


cdef inline uint64_t little_word(const uint8_t* p) noexcept nogil:
    return (
        <uint64_t>p[0] | <uint64_t>p[1] << 8 | <uint64_t>p[2] << 16 | <uint64_t>p[3] << 24
        | <uint64_t>p[4] << 32 | <uint64_t>p[5] << 40 | <uint64_t>p[6] << 48 | <uint64_t>p[7] << 56
    )


cdef inline uint64_t rotated(uint64_t word, int bits) noexcept nogil:
    return word << bits | word >> (64 - bits)


cdef inline void two_rounds(uint64_t* v) noexcept nogil:
    cdef int _
    for _ in range(2):
        v[0] += v[1]
        v[2] += v[3]
        v[1] = rotated(v[1], 13) ^ v[0]
        v[3] = rotated(v[3], 16) ^ v[2]
        v[0] = rotated(v[0], 32) + v[3]
        v[2] += v[1]
        v[1] = rotated(v[1], 17) ^ v[2]
        v[3] = rotated(v[3], 21) ^ v[0]
        v[2] = rotated(v[2], 32)


cdef inline void add_word(uint64_t* v, uint64_t word) noexcept nogil:
    v[3] ^= word
    two_rounds(v)
    v[0] ^= word


cdef inline uint64_t result_word(uint64_t* v) noexcept nogil:
    two_rounds(v)
    two_rounds(v)
    return v[0] ^ v[1] ^ v[2] ^ v[3]


cdef inline void siphash128(const uint8_t* key, const uint8_t* data, int64_t size, uint64_t* result) noexcept nogil:
    cdef uint64_t k0 = little_word(key), k1 = little_word(key + 8), last = <uint64_t>size << 56
    cdef uint64_t[4] v
    cdef int64_t at
    v[0], v[1] = k0 ^ 0x736F6D6570736575ULL, k1 ^ 0x646F72616E646F6DULL ^ 0xEE
    v[2], v[3] = k0 ^ 0x6C7967656E657261ULL, k1 ^ 0x7465646279746573ULL
    for at in range(0, size - 7, 8):
        add_word(v, little_word(data + at))
    for at in range(size & ~7, size):
        last |= <uint64_t>data[at] << 8 * (at & 7)
    add_word(v, last)
    v[2] ^= 0xEE
    result[0] = result_word(v)
    v[1] ^= 0xDD
    result[1] = result_word(v)
