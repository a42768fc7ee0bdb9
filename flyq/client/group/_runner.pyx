# cython: auto_pickle=False
"""Calls a handler for one record after another, until a limit that `passes.py` has set is reached.

The step to the next record is taken completely or not at all. The last call is always left to `Attempts.make`, with its
result or exception, so stopping early is always safe.
"""

cimport cython
from cpython.weakref cimport PyWeakref_NewRef
from posix.time cimport clock_gettime, timespec

include "../../host/_slots.pxi"

from inspect import isawaitable
from types import CoroutineType

from flyq.client.group import assignment, outputs
from flyq.client.handlers import sends as sends_module
from flyq.client.handlers.call import Call
from flyq.client.handlers.window import Window
from flyq.client.producer import _records, attempt
from flyq.client.records import ConsumerRecord
from flyq.host.clock import BOOT_CLOCK

cdef extern from "Python.h":
    object PyContext_CopyCurrent()
    object PyContextVar_Set(object variable, object value)
    void PyObject_GC_UnTrack(void* instance)

cdef int CLOCK = BOOT_CLOCK
cdef object RecordOutput = outputs.RecordOutput, current_output = attempt.current_output
cdef object BufferedSends = sends_module.BufferedSends, TrackedSends = sends_module.TrackedSends
cdef object TrackedProducer = sends_module.TrackedProducer, only_delivery = _records.only_delivery

cdef Slot OFFSET, HEADERS, EPOCH, RECORD, STARTED, SENDS, CONTEXT
OFFSET, HEADERS, EPOCH = slots(ConsumerRecord, "offset headers leader_epoch")
RECORD, STARTED, SENDS, CONTEXT = slots(Call, "record started sends context")
cdef Slot HIGHEST_STARTED = Slot(assignment.AssignedPartition, "highest_started"), WINDOW_USED = Slot(Window, "used")
cdef Slot COMMITTABLE, COMMITTABLE_EPOCH
COMMITTABLE, COMMITTABLE_EPOCH = slots(assignment.CommitTracker, "committable leader_epoch")
cdef dict known_slots = {}


cdef inline double boot_time() except -1:
    cdef timespec time
    if clock_gettime(CLOCK, &time):
        raise OSError("cannot read the system clock")
    return time.tv_sec + time.tv_nsec * 1e-9


cdef inline bint is_context_unchanged(context) except -1:
    try:
        return PyContext_CopyCurrent() == context
    except Exception:  # a replaced value could not be compared
        return False


@cython.final
@cython.internal
cdef class Limit:
    """An attribute of an object, and the value with which it is compared."""

    cdef object owner, name, value
    cdef Slot slot

    cdef inline object current(self):
        return getattr(self.owner, self.name) if self.slot is None else self.slot.get(self.owner)


cdef list limits_of(triples):
    cdef list found = []
    cdef Limit limit
    for owner, name, value in triples:
        if (key := (type(owner), name)) not in known_slots:
            known_slots[key] = Slot(*key) if name in getattr(type(owner), "__slots__", ()) else None
        limit = Limit.__new__(Limit)
        limit.owner, limit.name, limit.value, limit.slot = owner, name, value, known_slots[key]
        found.append(limit)
    return found


cdef class Store:
    """Receives the successes of a loop."""

    cdef public bint is_in_order  # whether the queues that it was given still begin at the loop's record

    cdef bint put(self, call, now) except -1:
        """Store the call's success and give it new `sends`, or change nothing and return False."""
        return False

    cdef object producer(self, call):
        """Return the handler's `producer` argument, or None if it takes none."""
        return None


cdef class FinishedStore(Store):
    """Marks each record as finished. `unfinished` is the result of `tracker.in_order_from`."""

    cdef object tracker, pop_oldest

    def __init__(self, tracker, unfinished):
        self.tracker, self.is_in_order = tracker, unfinished is not None
        self.pop_oldest = unfinished.popleft if self.is_in_order else None

    cdef bint put(self, call, now) except -1:
        record = RECORD.get(call)
        if self.is_in_order:
            COMMITTABLE.set(self.tracker, self.pop_oldest() + 1)
            COMMITTABLE_EPOCH.set(self.tracker, EPOCH.get(record))
        else:
            self.tracker.finished(OFFSET.get(record), EPOCH.get(record))
        return True


cdef inline object take_sends(call, target, now):
    """Give the call new `TrackedSends`, and return its old ones as an `Unconfirmed`."""
    sends = SENDS.get(call)
    reference = PyWeakref_NewRef(sends, None)
    following = TrackedSends(target, False, now)
    following.task = sends.task
    sends.task = None
    SENDS.set(call, following)
    # A delivery costs less to keep than `sends`, which is needed only if a task can still send through it.
    # Keeping `sends` is always correct, so it does not matter when the garbage collector frees it.
    if (delivery := only_delivery(sends)) is not None:
        sends = None
        sends = reference()
    return delivery if sends is None else sends


@cython.final
cdef class UnconfirmedStore(Store):
    """Appends each attempt to `records` and `sends`, while no limit in `below` is reached."""

    cdef object target, window
    cdef list records, sends, below

    def __init__(self, producer, records, sends, window, below):
        self.target, self.window, self.below = producer, window, limits_of(below)
        self.records, self.sends = records, sends

    cdef bint put(self, call, now) except -1:
        for limit in self.below:
            if (<Limit>limit).current() >= (<Limit>limit).value:
                return False
        self.sends.append(take_sends(call, self.target, now))
        self.records.append(RECORD.get(call))
        WINDOW_USED.add(self.window, 1)
        return True

    cdef object producer(self, call):
        return TrackedProducer(self.target, SENDS.get(call))


cdef Slot BUFFER, SENT, SENT_SIZE, UNCHECKED, UNSTARTED, ERROR, ON_LATE_SEND, PRODUCER, ON_LOST_OUTPUT
BUFFER, SENT, SENT_SIZE = slots(BufferedSends, "buffer sends size")
UNCHECKED, UNSTARTED, ERROR = slots(BufferedSends, "unchecked unstarted error")
ON_LATE_SEND, PRODUCER, ON_LOST_OUTPUT = slots(BufferedSends, "on_late_send producer on_lost_output")
cdef Slot OUTPUT_SIZE = Slot(outputs.Outputs, "size")


@cython.final
cdef class OutputStore(FinishedStore):
    """Also moves the sends of an exactly-once run to `outputs`, while its size stays below `max_bytes`.

    `put` must match `BufferedSends.needs_confirmation` and `ExactlyOnce.rest_of_series`.
    """

    cdef object outputs, ready
    cdef double max_bytes
    cdef bint keeps_records

    def __init__(self, tracker, unfinished, outputs, ready, max_bytes, bint keeps_records):
        FinishedStore.__init__(self, tracker, unfinished)
        self.outputs, self.ready, self.max_bytes, self.keeps_records = outputs, ready, max_bytes, keeps_records

    cdef bint put(self, call, now) except -1:
        record, sends = RECORD.get(call), SENDS.get(call)
        cdef int64_t size = len(record.value or b"") if self.keeps_records else 0
        # No Python code runs from these checks until the attempt is closed, so no thread can send in between.
        size += SENT_SIZE.number(sends)
        if ERROR.get(sends) is not None or <list?>UNSTARTED.get(sends) or <list?>UNCHECKED.get(sends):
            return False
        if OUTPUT_SIZE.number(self.outputs) + size >= self.max_bytes:
            return False
        cdef list sent = <list?>SENT.get(sends)
        SENT.set(sends, None)
        ON_LATE_SEND.set(sends, ON_LOST_OUTPUT.get(sends))
        if sent:
            self.add(record, tuple(sent), size)
        FinishedStore.put(self, call, now)
        sends = BufferedSends(BUFFER.get(sends), producer=PRODUCER.get(sends), on_lost_output=ON_LOST_OUTPUT.get(sends))
        SENDS.set(call, sends)
        PyContextVar_Set(current_output, sends)
        CONTEXT.set(call, PyContext_CopyCurrent())
        return True

    cdef int add(self, record, tuple sent, int64_t size) except -1:
        PyObject_GC_UnTrack(<void*>sent)  # its content is immutable, so it cannot be part of a cycle
        entry = RecordOutput(OFFSET.get(record), EPOCH.get(record), sent, size, record if self.keeps_records else None)
        if self.is_in_order:
            self.ready.append(entry)
            OUTPUT_SIZE.add(self.outputs, size)
        else:
            self.outputs.add(self.tracker, entry)
        return 0

    cdef object producer(self, call):
        return PRODUCER.get(SENDS.get(call))


class StepFailed(BaseException):
    """Ends the run. An `Exception` would be retried as the handler's, although its output may be stored already."""


@cython.final
cdef class Loop:
    """Takes `records` of the partition `owned` from the left, within `limits`, and puts their successes in `store`."""

    cdef readonly Store store
    cdef object handler, deserializer, owned, records, pop_record
    cdef object cancelling, context, key_of, busy_keys
    cdef str header
    cdef list unchanged
    cdef double deadline
    cdef Py_ssize_t count

    def __init__(self, handler, deserializer, owned, records, limits, Store store not None):
        self.handler, self.deserializer, self.owned, self.store = handler, deserializer, owned, store
        self.records, self.pop_record = records, records.popleft
        self.deadline, self.unchanged, self.header = limits.deadline, limits_of(limits.unchanged), limits.header
        self.cancelling, self.context = limits.cancelling, limits.context
        self.key_of, self.busy_keys = limits.order_key, limits.busy_keys

    def take_count(self):
        """Return the number of successes since the last call. `run` cannot, because a handler may suspend or raise."""
        count, self.count = self.count, 0
        return count

    async def run(self, call, result):
        """Await `result`, which the call's handler has returned, and then the handlers of further records."""
        while type(result) is CoroutineType or isawaitable(result):
            result = await result
            try:
                if result is not None or not self.advance(call):
                    return result
            except Exception as error:  # from a signal handler, for example
                raise StepFailed(f"the handler's success could not be recorded: {error!r}") from error
            result = self.call_handler(call)

    cdef object call_handler(self, call):
        """See `callers.direct_caller`."""
        record, producer = RECORD.get(call), self.store.producer(call)
        if self.deserializer is not None:
            record = self.deserializer.deserialize(record)
        return self.handler(record) if producer is None else self.handler(record, producer=producer)

    cdef bint advance(self, call) except -1:
        """Store the call's success and put the next record in its place, or change nothing and return False."""
        context = self.context if CONTEXT.get(call) is None else CONTEXT.get(call)
        if not self.records or self.cancelling() or not is_context_unchanged(context):
            return False
        cdef double now = boot_time()
        if now >= self.deadline:
            return False
        for limit in self.unchanged:
            if (<Limit>limit).current() is not (<Limit>limit).value:
                return False
        record, started = self.records[0], <object>now
        if self.busy_keys and self.key_of(record) in self.busy_keys:
            return False
        for name, _ in HEADERS.get(record):
            if name == self.header:
                return False
        if not self.store.put(call, started):
            return False
        self.count += 1
        RECORD.set(call, self.pop_record())
        STARTED.set(call, started)
        if OFFSET.number(record) > HIGHEST_STARTED.number(self.owned):
            HIGHEST_STARTED.set(self.owned, OFFSET.get(record))
        return True
