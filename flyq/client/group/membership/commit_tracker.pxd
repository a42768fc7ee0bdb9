cdef class CommitTracker:
    cdef readonly object committable, leader_epoch, last, _order
    cdef object _pop_oldest
    cdef dict _finished

    cpdef finished(self, offset, leader_epoch)
