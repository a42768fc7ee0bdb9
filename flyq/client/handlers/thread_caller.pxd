from flyq.client.handlers.call cimport Call


cdef class ThreadCaller:
    cdef object _executor, _handler, _settings, _deserializer, _spans, _pid, _decoding, _take_next
    cdef bint _decodes_in_thread

    cdef object _decode(self, Call call)
