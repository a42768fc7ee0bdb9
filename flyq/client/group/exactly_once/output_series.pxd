from flyq.client.group.exactly_once.outputs cimport Outputs, OutputTracker
from flyq.client.handlers.output.buffered_sends cimport BufferedSends
from flyq.client.handlers.call cimport Call, Series
from flyq.host cimport raw

cdef object HandlerBatch, copy_context, current_output


cdef class OutputSeries(Series):
    cdef Series _inner
    cdef Outputs _outputs
    cdef OutputTracker _tracker
    cdef object _buffer, _producer, _on_lost_output
    cdef double _max_bytes
    cdef bint _keeps_records

    cpdef object begin(self, Call call)
    cpdef keep(self, Call call)
    cpdef bint advance(self, Call call) except -1
