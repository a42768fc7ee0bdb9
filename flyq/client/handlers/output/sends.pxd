cimport cython

from flyq.client.producer.appender cimport Appender

cdef object BlockingTrackedProducer, Delivery, PLAIN_SEND, RecordMetadata, Struct, TrackedProducer
cdef object _get_running_loop, complete_send, current_task, get_ident, ref


@cython.final
cdef class _SharedSend:
    cdef readonly object result, sender


@cython.final
cdef class TrackedSends:
    cdef object __weakref__
    cdef public object started, task, thread
    cdef object _target
    cdef readonly list _results
    cdef dict _calls
    cdef tuple _failed_tasks
    cdef readonly bint _is_closed
    cdef bint _is_blocking, _has_warned, _is_dismissed, _has_ended, _has_shared

    cdef bint _has_one_delivery(self) except -1
    cpdef sender(self)
    cpdef end_call(self)
    cpdef add(self, result, sender)
    cpdef expect(self, send, tuple args, dict kwargs)


@cython.final
cdef class SendCall:
    cdef TrackedSends sends
    cdef object send, kwargs, sender
    cdef tuple args

    cdef int _fill(self, TrackedSends sends, send, tuple args, kwargs, sender) except -1


cpdef shrink_last(list attempts)
