# cython: auto_pickle=False
"""The step from one handler call to the next within a series, for calls and records that need nothing unusual.

`Attempts._make` and `Runner._series` take the same step in Python, on the same objects. Here it is taken completely or
not at all: the last call is always left to them, with its result or exception.
"""

cimport cython
from posix.time cimport clock_gettime, timespec

include "../../host/_slots.pxi"

from inspect import isawaitable
from types import CoroutineType

from flyq.client.group import assignment, outputs
from flyq.client.handlers import attempts as attempts_module, sends as sends_module
from flyq.client.handlers.call import Call
from flyq.client.handlers.window import Window
from flyq.client.producer import accumulator, attempt, batch
from flyq.client.records import ConsumerRecord
from flyq.host.clock import BOOT_CLOCK
from flyq.model import dead_letters

cdef extern from "Python.h":
    Py_ssize_t Py_REFCNT(object instance)
    object PyContext_CopyCurrent()
    object PyContextVar_Set(object variable, object value)
    void PyObject_GC_UnTrack(void* instance)

cdef int CLOCK = BOOT_CLOCK
cdef dict ATTEMPTS_GLOBALS = vars(attempts_module)
cdef str REPLAY_HEADER = dead_letters.REPLAY_HEADER
cdef object Delivery = batch.Delivery, RecordOutput = outputs.RecordOutput, current_output = attempt.current_output
cdef object HeldSends = sends_module.HeldSends, TrackedSends = sends_module.TrackedSends
cdef object TrackedProducer = sends_module.TrackedProducer

cdef Slot TOPIC, PARTITION, OFFSET, KEY, HEADERS, EPOCH
TOPIC, PARTITION, OFFSET, KEY, HEADERS, EPOCH = slots(ConsumerRecord, "topic partition offset key headers leader_epoch")
cdef Slot RECORD, STARTED, SENDS, CONTEXT, TIMED_OUT_AT, IS_ABANDONED
RECORD, STARTED, SENDS, CONTEXT = slots(Call, "record started sends context")
TIMED_OUT_AT, IS_ABANDONED = slots(Call, "timed_out_at is_abandoned")
cdef Slot TRACKER, RUNNING_COUNT, HIGHEST_STARTED
TRACKER, RUNNING_COUNT, HIGHEST_STARTED = slots(assignment.AssignedPartition, "tracker running_count highest_started")
cdef Slot COMMITTABLE, COMMITTABLE_EPOCH
COMMITTABLE, COMMITTABLE_EPOCH = slots(assignment.CommitTracker, "committable leader_epoch")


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


cdef inline bint is_replayed(record) except -1:
    for name, _ in HEADERS.get(record):
        if name == REPLAY_HEADER:
            return True
    return False


cdef class Outcomes:
    """Stores the successes of a run without a producer."""

    cdef object tracker, order, pop_oldest
    cdef dict finished

    def __init__(self, tracker):
        self.tracker, self.order, self.finished = tracker, tracker._order, tracker._finished
        self.pop_oldest = self.order.popleft

    cdef bint store(self, call, order_key, now) except -1:
        """Store the call's success and prepare its `sends` for the next record, or change nothing and return False."""
        record = RECORD.get(call)
        offset = OFFSET.get(record)
        if self.finished or offset is not self.order[0]:
            self.tracker.finished(offset, EPOCH.get(record))
        else:
            COMMITTABLE.set(self.tracker, self.pop_oldest() + 1)
            COMMITTABLE_EPOCH.set(self.tracker, EPOCH.get(record))
        return True

    cdef object producer(self, call):
        """Return the handler's `producer` argument, or None if it takes none."""
        return None


cdef Slot TARGET, SENDS_STARTED, RESULTS, CALLS, FAILED_TASKS, WINDOW_SIZE, WINDOW_USED, MAX_BYTES
TARGET, SENDS_STARTED, RESULTS = slots(TrackedSends, "_target started _results")
CALLS, FAILED_TASKS = slots(TrackedSends, "_calls _failed_tasks")
WINDOW_SIZE, WINDOW_USED, MAX_BYTES = slots(Window, "_size _used _max_bytes")
cdef Slot BUFFERED = Slot(accumulator.Accumulator, "buffered")


cdef inline object take_only_delivery(sends):
    """Remove and return the delivery of an attempt that has made one send, and has no other. Otherwise return None."""
    cdef list results = <list?>RESULTS.get(sends)
    if <dict?>CALLS.get(sends) or <tuple?>FAILED_TASKS.get(sends):
        return None
    return results.pop() if len(results) == 1 and type(results[0]) is Delivery else None


@cython.final
cdef class UnconfirmedOutcomes(Outcomes):
    """Adds attempts with a tracked producer to the runner's `unconfirmed`, and holds their keys."""

    cdef object owned, window, accumulator, empty_queue
    cdef list records, order_keys, sends
    cdef dict queues

    def __init__(self, unconfirmed, attempts, scheduler):
        self.owned, self.window, self.accumulator = unconfirmed.owned, attempts._window, attempts._accumulator
        self.records, self.order_keys, self.sends = unconfirmed.records, unconfirmed.order_keys, unconfirmed.sends
        self.queues, self.empty_queue = scheduler._queues, scheduler._empty

    cdef bint store(self, call, order_key, now) except -1:
        if WINDOW_USED.number(self.window) >= WINDOW_SIZE.number(self.window):
            return False
        if BUFFERED.get(self.accumulator) >= MAX_BYTES.get(self.window):
            return False
        sends = SENDS.get(call)
        # If only the call and this variable refer to `sends`, no task or thread can send through it any more.
        delivery = take_only_delivery(sends) if Py_REFCNT(sends) == 2 else None
        if delivery is None:
            SENDS.set(call, TrackedSends(TARGET.get(sends), False, now))
        else:
            SENDS_STARTED.set(sends, now)
        self.sends.append(sends if delivery is None else delivery)
        self.records.append(RECORD.get(call))
        self.order_keys.append(order_key)
        self.queues.setdefault(order_key, self.empty_queue)
        WINDOW_USED.add(self.window, 1)
        RUNNING_COUNT.add(self.owned, 1)
        return True

    cdef object producer(self, call):
        sends = SENDS.get(call)
        return TrackedProducer(TARGET.get(sends), sends)


cdef Slot HELD, HELD_SIZE, UNCHECKED, UNSTARTED, ERROR, ON_LATE_SEND, PRODUCER, ON_LOST_OUTPUT
HELD, HELD_SIZE, UNCHECKED, UNSTARTED, ERROR = slots(HeldSends, "sends size unchecked unstarted error")
ON_LATE_SEND, PRODUCER, ON_LOST_OUTPUT = slots(HeldSends, "on_late_send producer on_lost_output")
cdef Slot OUTPUT_SIZE, GENERATION
OUTPUT_SIZE, GENERATION = slots(outputs.Outputs, "size _generation")


cdef inline bint is_settled(sends) except -1:
    return ERROR.get(sends) is None and not <list?>UNSTARTED.get(sends) and not <list?>UNCHECKED.get(sends)


@cython.final
cdef class HeldOutcomes(Outcomes):
    """Also moves the sends of an exactly-once run to `outputs`. See `ExactlyOnceRunner._with_output`."""

    cdef object outputs, owned, generation, previous
    cdef double max_bytes
    cdef dict early, ready
    cdef bint keeps_records

    def __init__(self, tracker, outputs, max_bytes, bint keeps_records):
        Outcomes.__init__(self, tracker)
        self.owned, self.generation, self.early = tracker.owned, tracker.generation, tracker.early
        self.outputs, self.ready, self.max_bytes, self.keeps_records = outputs, outputs._ready, max_bytes, keeps_records

    cdef bint store(self, call, order_key, now) except -1:
        record, sends = RECORD.get(call), SENDS.get(call)
        cdef int64_t size = len(record.value or b"") if self.keeps_records else 0
        # No Python code runs from these checks until the attempt is closed, so no thread can send in between.
        size += HELD_SIZE.number(sends)
        if not is_settled(sends) or OUTPUT_SIZE.number(self.outputs) + size >= self.max_bytes:
            return False
        cdef list held = <list?>HELD.get(sends)
        HELD.set(sends, None)
        ON_LATE_SEND.set(sends, ON_LOST_OUTPUT.get(sends))
        if held:
            self.add(record, tuple(held), size)
        Outcomes.store(self, call, order_key, now)
        sends = self.next_sends(sends)
        SENDS.set(call, sends)
        PyContextVar_Set(current_output, sends)
        CONTEXT.set(call, PyContext_CopyCurrent())
        return True

    cdef inline object next_sends(self, closed):
        """Return an empty `HeldSends`. An earlier one is reused only if no task, thread or context refers to it."""
        sends = self.previous
        self.previous = closed
        if sends is None or Py_REFCNT(sends) != 1 or not is_settled(sends):
            return HeldSends(closed.holder, producer=closed.producer, on_lost_output=closed.on_lost_output)
        HELD.set(sends, [])
        HELD_SIZE.set(sends, 0)
        ON_LATE_SEND.set(sends, None)
        return sends

    cdef int add(self, record, tuple sends, int64_t size) except -1:
        """See `Outputs.add`."""
        PyObject_GC_UnTrack(<void*>sends)  # its content is immutable, so it cannot be part of a cycle
        offset, queue = OFFSET.get(record), self.ready.get(self.owned)
        entry = RecordOutput(offset, EPOCH.get(record), sends, size, record if self.keeps_records else None)
        if queue is None or self.early or offset is not self.order[0] or self.generation != GENERATION.get(self.outputs):
            self.outputs.add(self.tracker, entry)
        else:
            queue.append(entry)
            OUTPUT_SIZE.add(self.outputs, size)
        return 0

    cdef object producer(self, call):
        return PRODUCER.get(SENDS.get(call))


class StepFailed(BaseException):
    """Ends the run. An `Exception` would be retried as the handler's, although its output may be stored already."""


cdef Slot REGISTERED, FINISHED_ANY


@cython.final
cdef class FastPath:
    """Continues the series of the pass `current` with the records of `polled`, while `view` and `deadline` hold."""

    cdef Outcomes outcomes
    cdef object current, owned, tracker, records, pop_record, context, membership, view, cancelling
    cdef object handler, deserializer, forks, order_key
    cdef set hung
    cdef dict busy_keys
    cdef double deadline
    cdef bint by_partition, checks_keys, defers

    def __init__(self, runner, current, task, polled, view, double deadline, Outcomes outcomes not None):
        global REGISTERED, FINISHED_ANY
        if FINISHED_ANY is None:  # this cannot run on import, because the runner imports this module
            REGISTERED, FINISHED_ANY = slots(type(current), "registered finished_any")
        attempts, settings = runner.attempts, runner._settings
        self.outcomes, self.current, self.view, self.deadline = outcomes, current, view, deadline
        self.owned, self.tracker, self.records, keys_are_reserved = polled
        self.pop_record, self.cancelling = self.records.popleft, task.cancelling
        self.context, self.membership = runner._context, runner._session.membership
        self.handler, self.hung, self.forks = attempts.series_handler, attempts.hung, attempts._forks
        self.deserializer, self.by_partition = settings.deserializer, settings.ordering == "partition"
        self.busy_keys, self.checks_keys, self.defers = runner._scheduler._queues, not keys_are_reserved, runner._may_defer

    async def run(self, call, result):
        """Await `result`, which the call's handler has returned, and then the handlers of further records."""
        self.order_key = self.key_of(RECORD.get(call))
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
        record, producer = RECORD.get(call), self.outcomes.producer(call)
        if self.deserializer is not None:
            record = self.deserializer.deserialize(record)
        return self.handler(record) if producer is None else self.handler(record, producer=producer)

    cdef inline object key_of(self, record):
        """See `Runner._order_key`."""
        if self.by_partition:
            return TOPIC.get(record), PARTITION.get(record)
        key = KEY.get(record)
        return TOPIC.get(record), PARTITION.get(record), OFFSET.get(record) if key is None else key

    cdef inline bint was_ordinary(self, call) except -1:
        """Whether the handler has returned without suspending, forking, seeking, or changing its task or context."""
        context = CONTEXT.get(call)
        return (
            REGISTERED.get(self.current) is None
            and TIMED_OUT_AT.get(call) is None
            and IS_ABANDONED.get(call) is False
            and ATTEMPTS_GLOBALS["_forks"] is self.forks
            and TRACKER.get(self.owned) is self.tracker
            and not self.cancelling()
            and is_context_unchanged(self.context if context is None else context)
        )

    cdef bint advance(self, call) except -1:
        """Finish the call's record and put the next in its place, or change nothing and return False."""
        if not self.was_ordinary(call) or not self.records or self.hung:
            return False
        cdef double now = boot_time()
        if now >= self.deadline or (self.membership is not None and self.membership.view is not self.view):
            return False  # the partition may be lost (O3)
        record, order_key, started = self.records[0], None, <object>now
        if self.defers or self.busy_keys:
            order_key = self.key_of(record)
            if self.checks_keys and (order_key in self.busy_keys or (self.defers and order_key == self.order_key)):
                return False
        if is_replayed(record) or not self.outcomes.store(call, self.order_key, started):
            return False
        self.order_key = order_key
        FINISHED_ANY.set(self.current, True)
        RECORD.set(call, self.pop_record())
        STARTED.set(call, started)
        if OFFSET.number(record) > HIGHEST_STARTED.number(self.owned):
            HIGHEST_STARTED.set(self.owned, OFFSET.get(record))
        return True
