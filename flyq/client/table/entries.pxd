cimport cython

from flyq.host cimport raw

cdef object _CRC32C
cdef raw.i64 _ENTRY_BYTES, _VERSION_BYTES


@cython.final
cdef class Entries:
    cdef readonly dict values
    cdef dict _sizes
    cdef list _hashes
    cdef object _versions
    cdef raw.i64 _partitions, _bytes

    cdef _check_partition(self, key, raw.i64 partition)
    cdef raw.Flag _store(self, key, value, raw.i64 key_size, raw.i64 size) except -1
