cimport cython

from flyq.host cimport raw


@cython.final
cdef class SendNotes:
    cdef object _note_send, _mark

    cpdef note(self)
