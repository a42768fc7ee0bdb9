from flyq.host cimport raw

cdef object _latest_context, _latest_caller
cdef object _get_running_loop, ref

cpdef current_caller()
cpdef current_task()
