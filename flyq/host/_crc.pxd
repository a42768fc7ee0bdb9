"""CRC-32C with the instruction of x86-64 processors. For a small batch, calling fastcrc costs several times as much."""

from libc.stdint cimport uint8_t, uint32_t


cdef extern from *:
    """
    #include <stdint.h>
    #if defined(__x86_64__) && defined(__GNUC__)
    #include <cpuid.h>

    static inline int has_crc_instruction(void) {
        unsigned a, b, c, d;
        return __get_cpuid(1, &a, &b, &c, &d) && (c & bit_SSE4_2);
    }

    __attribute__((target("sse4.2"))) static uint32_t crc_by_instruction(const uint8_t* data, size_t size) {
        uint64_t crc = UINT32_MAX, word;
        for (; size >= 8; data += 8, size -= 8) {
            memcpy(&word, data, 8);
            crc = __builtin_ia32_crc32di(crc, word);
        }
        for (; size; data++, size--) crc = __builtin_ia32_crc32qi((uint32_t)crc, *data);
        return ~(uint32_t)crc;
    }
    #else
    #define has_crc_instruction() 0
    #define crc_by_instruction(data, size) 0
    #endif
    """
    bint has_crc_instruction()
    uint32_t crc_by_instruction(const uint8_t* data, size_t size) nogil
