from flyq.client.producer.transactions.attempt cimport AttemptOutput


cdef class BufferedSends(AttemptOutput):
    cdef readonly object producer, on_lost_output
    cdef public list records
