from flyq.client.handlers.call cimport Call
from flyq.host cimport raw

cdef object TrackedSends


cdef class ThreadCaller:
    cdef object _executor, _handler, _settings, _deserializer, _spans, _decoding, _take_next
    cdef raw.i64 _fork_mark
    cdef bint _decodes_in_thread

    cdef object _decode(self, Call call)
