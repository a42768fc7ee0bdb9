from flyq.host cimport raw

cdef object _latest_context, _latest_caller

cpdef current_caller()
cpdef current_task()
