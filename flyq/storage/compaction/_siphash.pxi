"""SipHash-2-4 with a 128-bit key and a 128-bit result. Nobody can construct a collision without knowing the key."""

cdef struct SipState:
    uint64_t v0, v1, v2, v3


cdef inline uint64_t rotate(uint64_t word, int bits) noexcept nogil:
    return word << bits | word >> (64 - bits)


cdef inline void two_rounds(SipState* s) noexcept nogil:
    cdef int _
    for _ in range(2):
        s.v0 += s.v1
        s.v2 += s.v3
        s.v1 = rotate(s.v1, 13) ^ s.v0
        s.v3 = rotate(s.v3, 16) ^ s.v2
        s.v0 = rotate(s.v0, 32) + s.v3
        s.v2 += s.v1
        s.v1 = rotate(s.v1, 17) ^ s.v2
        s.v3 = rotate(s.v3, 21) ^ s.v0
        s.v2 = rotate(s.v2, 32)


cdef inline void add_word(SipState* s, uint64_t word) noexcept nogil:
    s.v3 ^= word
    two_rounds(s)
    s.v0 ^= word


cdef inline uint64_t result_word(SipState* s) noexcept nogil:
    two_rounds(s)
    two_rounds(s)
    return s.v0 ^ s.v1 ^ s.v2 ^ s.v3


cdef SipState new_siphash(const uint8_t* key) noexcept nogil:
    cdef Reader reader = Reader(key, key + 16, False)
    cdef uint64_t k0 = read_little_endian(&reader, 8)
    cdef uint64_t k1 = read_little_endian(&reader, 8)
    cdef SipState s
    s.v0, s.v1 = k0 ^ 0x736F6D6570736575ULL, k1 ^ 0x646F72616E646F6DULL ^ 0xEE
    s.v2, s.v3 = k0 ^ 0x6C7967656E657261ULL, k1 ^ 0x7465646279746573ULL
    return s


cdef inline void siphash96(SipState s, Field message, uint8_t* digest) noexcept nogil:
    """Write the first 12 bytes of the result."""
    cdef Reader reader = Reader(message.data, message.data + message.size, False)
    cdef Writer writer = Writer(digest, 0, 12)
    cdef uint64_t last = <uint64_t>message.size << 56
    cdef int i
    while reader.end - reader.at >= 8:
        add_word(&s, read_little_endian(&reader, 8))
    for i in range(reader.end - reader.at):
        last |= <uint64_t>reader.at[i] << 8 * i
    add_word(&s, last)
    s.v2 ^= 0xEE
    put_little_endian(&writer, result_word(&s), 8)
    s.v1 ^= 0xDD
    put_little_endian(&writer, result_word(&s), 4)
