"""BLAKE2s (RFC 7693) with a salt and a personalization, as in `hashlib`, of several messages at once.

Each message has a *lane*: one column of the state. The loops over lanes let the compiler use vector instructions.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

cdef enum:
    LANES = 8
    BLOCK_SIZE = 64
    ROUNDS = 10

ctypedef uint32_t[LANES] Row

cdef uint32_t[8] IV = [
    0x6A09E667U, 0xBB67AE85U, 0x3C6EF372U, 0xA54FF53AU, 0x510E527FU, 0x9B05688CU, 0x1F83D9ABU, 0x5BE0CD19U,
]
cdef uint8_t[16 * ROUNDS] SIGMA = [
    0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15,
    14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3,
    11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4,
    7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8,
    9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13,
    2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9,
    12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11,
    13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10,
    6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5,
    10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0,
]

# The state before the first block.
cdef struct Blake2s:
    uint32_t[8] start
    int digest_size

# The working state `v` and the message block `m` of RFC 7693.
cdef struct Lanes:
    Row[16] v
    Row[16] m


cdef inline uint32_t word_at(const uint8_t* data) noexcept nogil:
    return data[0] | <uint32_t>data[1] << 8 | <uint32_t>data[2] << 16 | <uint32_t>data[3] << 24


cdef inline uint32_t rotate(uint32_t word, int bits) noexcept nogil:
    return word >> bits | word << (32 - bits)


cdef Blake2s new_blake2s(int digest_size, const uint8_t* salt_and_person) noexcept nogil:
    """`salt_and_person` has 8 bytes of each."""
    cdef Blake2s hasher
    cdef int i
    memcpy(hasher.start, IV, sizeof(IV))
    hasher.start[0] ^= 0x01010000 | digest_size
    for i in range(4):
        hasher.start[4 + i] ^= word_at(salt_and_person + 4 * i)
    hasher.digest_size = digest_size
    return hasher


cdef inline void mix(Lanes* lanes, int ia, int ib, int ic, int id, const uint8_t* words) noexcept nogil:
    cdef uint32_t a, b, c, d
    cdef Row x, y
    cdef int lane
    memcpy(x, lanes.m[words[0]], sizeof(x))  # these copies cannot overlap `v`, which would prevent vectorization
    memcpy(y, lanes.m[words[1]], sizeof(y))
    for lane in range(LANES):
        a, b, c, d = lanes.v[ia][lane], lanes.v[ib][lane], lanes.v[ic][lane], lanes.v[id][lane]
        a += b + x[lane]
        d = rotate(d ^ a, 16)
        c += d
        b = rotate(b ^ c, 12)
        a += b + y[lane]
        d = rotate(d ^ a, 8)
        c += d
        b = rotate(b ^ c, 7)
        lanes.v[ia][lane], lanes.v[ib][lane], lanes.v[ic][lane], lanes.v[id][lane] = a, b, c, d


cdef void run_rounds(Lanes* lanes) noexcept nogil:
    cdef const uint8_t* words
    cdef int number
    for number in range(ROUNDS):
        words = SIGMA + 16 * number
        mix(lanes, 0, 4, 8, 12, words)
        mix(lanes, 1, 5, 9, 13, words + 2)
        mix(lanes, 2, 6, 10, 14, words + 4)
        mix(lanes, 3, 7, 11, 15, words + 6)
        mix(lanes, 0, 5, 10, 15, words + 8)
        mix(lanes, 1, 6, 11, 12, words + 10)
        mix(lanes, 2, 7, 8, 13, words + 12)
        mix(lanes, 3, 4, 9, 14, words + 14)


cdef inline void load_block(Lanes* lanes, int lane, const uint32_t* state, Field message, int64_t at) noexcept nogil:
    cdef uint8_t[BLOCK_SIZE] block
    cdef int64_t end = min(at + BLOCK_SIZE, message.size)
    cdef int i
    memset(block, 0, BLOCK_SIZE)
    memcpy(block, message.data + at, end - at)
    for i in range(16):
        lanes.m[i][lane] = word_at(block + 4 * i)
    for i in range(8):
        lanes.v[i][lane], lanes.v[8 + i][lane] = state[i], IV[i]
    lanes.v[12][lane] ^= <uint32_t>end
    lanes.v[13][lane] ^= <uint32_t>(end >> 32)
    if end == message.size:
        lanes.v[14][lane] = ~lanes.v[14][lane]


cdef void hash_messages(const Blake2s* hasher, const Field* messages, uint8_t** digests, int count) noexcept nogil:
    """Write the digests of at most `LANES` messages, none of which is empty."""
    cdef Lanes lanes
    cdef uint32_t[LANES][8] states
    cdef int64_t longest = 0, at = 0
    cdef int lane, i
    memset(&lanes, 0, sizeof(lanes))
    for lane in range(count):
        memcpy(states[lane], hasher.start, sizeof(hasher.start))
        longest = max(longest, messages[lane].size)
    while at < longest:
        for lane in range(count):
            if at < messages[lane].size:
                load_block(&lanes, lane, states[lane], messages[lane], at)
        run_rounds(&lanes)
        for lane in range(count):
            if at < messages[lane].size:
                for i in range(8):
                    states[lane][i] ^= lanes.v[i][lane] ^ lanes.v[8 + i][lane]
        at += BLOCK_SIZE
    for lane in range(count):
        for i in range(hasher.digest_size):
            digests[lane][i] = <uint8_t>(states[lane][i >> 2] >> 8 * (i & 3))
