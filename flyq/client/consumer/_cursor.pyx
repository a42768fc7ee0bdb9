# cython: auto_pickle=False
"""The compiled version of `cursor.PythonCursor`."""

from posix.time cimport clock_gettime, timespec

from flyq.host.clock import BOOT_CLOCK

cdef int CLOCK = BOOT_CLOCK
cdef double REPORT_SECONDS = 0.001


cdef inline double monotonic() except -1:
    cdef timespec time
    if clock_gettime(CLOCK, &time):
        raise OSError("cannot read the system clock")
    return time.tv_sec + time.tv_nsec * 1e-9


cdef class Cursor:
    cdef object records, member, view
    cdef Py_ssize_t at, end
    cdef double until, report_at

    def __cinit__(self, records, Py_ssize_t at, member=None, view=None, double until=0.0):
        self.records, self.at, self.end = records, at, len(records)
        self.member, self.view, self.until = member, view, until

    def __iter__(self):
        return self

    def __next__(self):
        cdef double now
        if self.member is not None and self.at < self.end:
            now = monotonic()
            if now >= self.report_at:
                self.report_at = now + REPORT_SECONDS
                self.member.mark_busy(now)  # reports progress, which restarts the `max_poll_interval_ms` timer
                now = monotonic()
            if self.member.view is not self.view or now >= self.until:
                raise StopIteration
        # No Python code runs between the check and the increment, so no other thread can call `stop` there.
        if self.at >= self.end:
            raise StopIteration
        self.at += 1
        return self.records[self.at - 1]

    def stop(self):
        self.end = 0
        return self.at
