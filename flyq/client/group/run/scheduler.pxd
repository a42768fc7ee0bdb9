from flyq.host cimport raw


cdef class KeyedScheduler:
    cdef readonly raw.i64 waiting
    cdef readonly object keys
    cdef public object _ready
    cdef object _concurrency
    cdef dict _queues
    cdef set _running_keys

    cpdef move(self, old_key, new_key)
    cpdef peek_after(self, order_key)
    cpdef add(self, order_key, item)
    cpdef _queue(self, order_key)
    cpdef take(self)
    cpdef done(self, order_key)
