"""CRC-32C with the processor's instruction, on x86-64 and 64-bit Arm. It saves a call of fastcrc for a small batch."""

from libc.stdint cimport uint8_t, uint32_t


cdef extern from *:
    """
    #include <stdint.h>
    #include <string.h>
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
    #elif defined(__AARCH64EL__) && defined(__GNUC__) && (defined(__ARM_FEATURE_CRC32) || defined(__linux__))
    #ifdef __ARM_FEATURE_CRC32  /* the build's target has it, as on macOS */
    #define has_crc_instruction() 1
    #else  /* it is optional in Armv8.0 */
    #include <sys/auxv.h>
    #define has_crc_instruction() ((getauxval(AT_HWCAP) & 1 << 7) != 0)  /* HWCAP_CRC32, which old headers lack */
    #endif

    /* GCC and Clang spell the builtins and their target differently. `volatile` keeps the code behind the check. */
    static uint32_t crc_by_instruction(const uint8_t* data, size_t size) {
        uint32_t crc = UINT32_MAX;
        uint64_t word;
        for (; size >= 8; data += 8, size -= 8) {
            memcpy(&word, data, 8);
            __asm__ volatile(".arch_extension crc\\n crc32cx %w0, %w0, %x1" : "+r"(crc) : "r"(word));
        }
        for (; size; data++, size--)
            __asm__ volatile(".arch_extension crc\\n crc32cb %w0, %w0, %w1" : "+r"(crc) : "r"((uint32_t)*data));
        return ~crc;
    }
    #else
    #define has_crc_instruction() 0
    #define crc_by_instruction(data, size) 0
    #endif
    """
    bint has_crc_instruction()
    uint32_t crc_by_instruction(const uint8_t* data, size_t size) nogil
