from flyq.client.producer.appender cimport Appender
from flyq.client.producer.transactions.attempt cimport AttemptOutput
from flyq.host cimport raw

cdef object current_output, enclosing_transactions

cpdef AttemptOutput current_attempt(writer)
cpdef list expect_send(writer)
cpdef bint accepts_sends(writer) except -1
