cimport cython

from flyq.host cimport raw

cdef object _MISSING


@cython.final
cdef class Undecodable:
    cdef object _message, _details, _record


@cython.final
cdef class Published:
    cdef public dict values
    cdef raw.Flag has_byte_keys
    cdef raw.i64 checked_second, _process

    cpdef raw.Flag is_inherited(self) except -1


cdef class Lookups:
    cdef public Published _published

    cdef inline dict _values(self)
    cdef inline _find(self, key)
