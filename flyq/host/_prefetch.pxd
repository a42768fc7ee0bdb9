"""A hint to load memory into the CPU's cache. It never faults, whatever the address."""

cdef extern from *:
    """
    #ifdef __GNUC__
    /* Without the empty statement, GCC removes the calls of a function that only prefetches. */
    #define PREFETCH(address) do { __builtin_prefetch(address); __asm__ __volatile__(""); } while (0)
    #else
    #define PREFETCH(address)
    #endif
    """
    void PREFETCH(const void* address) noexcept nogil
