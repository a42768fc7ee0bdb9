# cython: auto_pickle=False
"""The producer's per-record loops. They work on the same objects as the Python code, with the same results.

They report no errors of their own: a record that is invalid, unusual or does not fit is left to the Python code.
"""

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.contextvars cimport get_value
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.method cimport PyMethod_Check, PyMethod_GET_FUNCTION, PyMethod_GET_SELF
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF, Py_XDECREF
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

from flyq.host._prefetch cimport PREFETCH

include "../../host/_slots.pxi"

import inspect
import sys
import weakref

from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.model import timestamps as timestamp_rules
from flyq.model.limits import MAX_HEADERS_PER_RECORD
from flyq.records import builder, header
from flyq.records.message import Message

cdef extern from *:
    """
    #include <time.h>
    #define ALLOCATE(type) (((PyTypeObject *)(type))->tp_alloc((PyTypeObject *)(type), 0))
    #define SET_COROUTINE_FLAG(code) (((PyCodeObject *)(code))->co_flags |= CO_COROUTINE)
    #define CURRENT_CONTEXT() (PyThreadState_Get()->context)
    #define REFERENT(reference) (((PyWeakReference *)(reference))->wr_object)
    static inline int64_t wall_ms(void) {
        struct timespec now;
        timespec_get(&now, TIME_UTC);
        return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
    }
    """
    object ALLOCATE(object type)
    void SET_COROUTINE_FLAG(object code)
    PyObject* CURRENT_CONTEXT()
    PyObject* REFERENT(object reference)
    int64_t wall_ms()
    Py_ssize_t Py_REFCNT(object instance)
    int PyByteArray_Resize(object array, Py_ssize_t size) except -1
    PyObject* PyList_GET_ITEM(object items, Py_ssize_t index)
    PyObject* PyTuple_GET_ITEM(PyObject* items, Py_ssize_t index)
    Py_ssize_t PyTuple_GET_SIZE(PyObject* items)
    bint PyTuple_CheckExact(PyObject* item)
    PyObject* PySequence_Fast_GET_ITEM(object items, Py_ssize_t index)
    Py_ssize_t PySequence_Fast_GET_SIZE(object items)
    bint PyUnicode_IS_COMPACT_ASCII(object text)
    void PyObject_GC_UnTrack(void* instance)

cdef enum:
    BYTES = 0x40
    TEXT = 0x60
    ARRAY = 0x80
    NULL_ITEM = 0xF6
    HEADER_SPACE = 8192  # larger headers are left to Python
    BLOCK_RECORDS = 128
    LONG_KEY = 256  # for keys of this length or more, the partitioner's CRC is faster than the table

cdef Py_ssize_t HEADER_SIZE = header.HEADER_SIZE
cdef Py_ssize_t EMPTY_SIZE = header.HEADER_SIZE + builder.BODY_OVERHEAD
cdef Py_ssize_t PER_RECORD = builder.record_size(None, None, None)
cdef Py_ssize_t MAX_HEADERS = MAX_HEADERS_PER_RECORD
cdef int64_t LARGEST_TIMESTAMP = builder.LARGEST_TIMESTAMP
cdef int64_t SECONDS_START = timestamp_rules.SECONDS_START, SECONDS_END = timestamp_rules.SECONDS_END
NOTES_SENDS = True  # `Writer` recognizes a build from older source by its absence


# -- encoding -------------------------------------------------------------------------------------------------

cdef inline Py_ssize_t head_size(uint64_t number) noexcept:
    return 1 if number < 24 else 2 if number < 256 else 3 if number < 65536 else 9 if number >> 32 else 5


cdef inline char* put_head(char* out, int major, uint64_t number) noexcept:
    cdef Py_ssize_t i, size = head_size(number)
    out[0] = major | (number if size == 1 else 24 if size == 2 else 25 if size == 3 else 26 if size == 5 else 27)
    for i in range(1, size):
        out[i] = <char>(number >> 8 * (size - 1 - i))
    return out + size


cdef inline char* put_bytes(char* out, item) noexcept:
    if item is None:
        out[0] = <char>NULL_ITEM
        return out + 1
    cdef Py_ssize_t size = PyBytes_GET_SIZE(item)
    out = put_head(out, BYTES, size)
    memcpy(out, PyBytes_AS_STRING(item), size)
    return out + size


cdef inline Py_ssize_t length(item) noexcept:
    """The length of bytes, 0 for None and -1 for anything else."""
    return PyBytes_GET_SIZE(item) if type(item) is bytes else 0 if item is None else -1


cdef inline int64_t natural(number) except? -2:
    """The value of an int that fits into 64 bits, or -1 for anything else."""
    cdef int overflow
    return PyLong_AsLongLongAndOverflow(number, &overflow) if type(number) is int else -1


cdef Py_ssize_t column_size(list items, Py_ssize_t count) except -1:
    cdef Py_ssize_t i, size, total = head_size(count) + count - len(items)
    for i in range(len(items)):
        if i + 16 < len(items):
            PREFETCH(PyList_GET_ITEM(items, i + 16))
        size = length(items[i])
        if size < 0:
            raise TypeError("a column must contain only bytes and None")
        total += head_size(size) + size
    return total


cdef char* put_column(char* out, list items, Py_ssize_t count) noexcept:
    cdef Py_ssize_t i, line
    out = put_head(out, ARRAY, count)
    for i in range(len(items)):
        if i + 8 < len(items):
            for line in range(1, 4):
                PREFETCH(<char*>PyList_GET_ITEM(items, i + 8) + 64 * line)
        out = put_bytes(out, <object>PyList_GET_ITEM(items, i))
    memset(out, NULL_ITEM, count - len(items))
    return out + count - len(items)


def encode_columns(
    list run_starts not None, list timestamps not None, list keys not None, list values not None,
    bytearray headers not None,
):
    """See `columns.python_encode_columns`."""
    cdef Py_ssize_t run, stop, byte, at = 0, count = len(values), runs = len(timestamps)
    cdef int64_t stamp, base = natural(timestamps[0]), top = base
    if len(keys) > count:
        raise ValueError("there are more keys than values")
    cdef Py_ssize_t size = HEADER_SIZE + 2 + column_size(values, count)
    size += head_size(8 * count) + 8 * count if runs > 1 else 1
    size += column_size(keys, count) if keys else 1
    size += head_size(count) + len(headers) if headers else 1
    batch = PyByteArray_FromStringAndSize(NULL, size)
    cdef char* out = PyByteArray_AS_STRING(batch)
    memset(out, 0, HEADER_SIZE)
    out = put_head(out + HEADER_SIZE, ARRAY, 5)
    out = put_head(out, BYTES, 8 * count) if runs > 1 else put_bytes(out, None)
    for run in range(runs if runs > 1 else 0):
        stamp = natural(timestamps[run])
        top = max(top, stamp)
        stop = min(natural(run_starts[run + 1]), count) if run + 1 < runs else count
        while at < stop:
            for byte in range(8):
                out[byte] = <char>((<uint64_t>stamp - <uint64_t>base) >> 8 * byte)
            out += 8
            at += 1
    out = put_column(out, keys, count) if keys else put_bytes(out, None)
    out = put_column(out, values, count)
    out = put_head(out, ARRAY, count) if headers else put_bytes(out, None)
    memcpy(out, PyByteArray_AS_STRING(headers), len(headers))
    put_bytes(out + len(headers), None)
    return batch, top


cdef struct Checked:
    Py_ssize_t size  # as `record_size`
    Py_ssize_t used  # bytes of `headers`
    char headers[HEADER_SPACE]


cdef inline bint put_header(Checked* record, name, value) except -1:
    cdef Py_ssize_t name_size, value_size = length(value)
    cdef const char* text
    if type(value) is str:
        try:
            value = (<str>value).encode()
        except UnicodeError:
            return False
        value_size = length(value)
    if type(name) is not str or value_size < 0:
        return False
    try:
        text = PyUnicode_AsUTF8AndSize(name, &name_size)
    except UnicodeError:
        return False
    if record.used + 11 + name_size + value_size > HEADER_SPACE:
        return False
    cdef char* out = put_head(put_head(&record.headers[record.used], ARRAY, 2), TEXT, name_size)
    memcpy(out, text, name_size)
    record.used = put_bytes(out + name_size, value) - &record.headers[0]
    record.size += 11 + name_size + value_size
    return True


cdef inline bint is_ordinary_time(int64_t ms) noexcept:
    """Whether a timestamp is valid and cannot be in seconds."""
    return SECONDS_END <= ms <= LARGEST_TIMESTAMP or 0 <= ms <= SECONDS_START


cdef bint check(Checked* record, key, value, headers, timestamp) except -1:
    """Validate a record and encode its headers. No Python code runs meanwhile, so the headers cannot change."""
    if length(key) < 0 or length(value) < 0 or not is_ordinary_time(natural(timestamp)):
        return False
    record.size = PER_RECORD + length(key) + length(value)
    record.used = 0
    if headers is None:
        return True
    if type(headers) is not list and type(headers) is not tuple and type(headers) is not dict:
        return False
    cdef Py_ssize_t count = len(<dict>headers) if type(headers) is dict else PySequence_Fast_GET_SIZE(headers)
    if not 0 < count <= MAX_HEADERS:
        return count == 0
    record.size += 5
    record.used = put_head(record.headers, ARRAY, count) - &record.headers[0]
    if type(headers) is dict:
        for name, item in (<dict>headers).items():
            if not put_header(record, name, item):
                return False
        return True
    for pair in headers:
        if (type(pair) is not tuple and type(pair) is not list) or PySequence_Fast_GET_SIZE(pair) != 2:
            return False
        if not put_header(record, <object>PySequence_Fast_GET_ITEM(pair, 0), <object>PySequence_Fast_GET_ITEM(pair, 1)):
            return False
    return True


cdef uint32_t CRC_TABLE[8][256]  # row n: the CRC of a byte followed by n zero bytes


cdef void fill_crc_table() noexcept:
    cdef uint32_t byte, row, crc
    for byte in range(256):
        crc = byte
        for row in range(8):
            for _ in range(8):
                crc = crc >> 1 ^ (0x82F63B78U if crc & 1 else 0U)
            CRC_TABLE[row][byte] = crc


fill_crc_table()


cdef inline uint32_t crc32c(key) noexcept:
    cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(key)
    cdef uint32_t crc = 0xFFFFFFFFU
    cdef Py_ssize_t i
    for i in range(PyBytes_GET_SIZE(key) >> 3):
        crc = (
            CRC_TABLE[7][<uint8_t>crc ^ data[0]] ^ CRC_TABLE[6][<uint8_t>(crc >> 8) ^ data[1]]
            ^ CRC_TABLE[5][<uint8_t>(crc >> 16) ^ data[2]] ^ CRC_TABLE[4][crc >> 24 ^ data[3]]
            ^ CRC_TABLE[3][data[4]] ^ CRC_TABLE[2][data[5]] ^ CRC_TABLE[1][data[6]] ^ CRC_TABLE[0][data[7]]
        )
        data += 8
    for i in range(PyBytes_GET_SIZE(key) & 7):
        crc = crc >> 8 ^ CRC_TABLE[0][<uint8_t>crc ^ data[i]]
    return ~crc


# -- attribute access -----------------------------------------------------------------------------------------

cdef Slot BUFFERED, APPENDED, QUEUES, COUNT, PARTITIONER, RUN, BATCH_LIMIT, RECORD_LIMIT, OPEN
cdef Slot SIZE, KEYS, VALUES, HEADERS, EXPLICIT, TIMESTAMP, RUN_STARTS, RUN_TIMESTAMPS, BATCH, INDEX
cdef Slot BUFFER, SENT, SENT_SIZE, UNSTARTED, UNCHECKED
cdef object sticky_key_hash, key_hash, current_output, complete_send, plain_send, tracing_api
cdef Slot RUN_END, STICKY, STICKY_FROM, STICKY_TOTAL, PARTITION, CLOSED_BYTES, STICKY_BYTES, SKIPS
cdef object kafka_key_hash, enclosing_transactions
cdef Py_ssize_t send_overhead, turn_bytes


cdef int find_slots() except -1:
    """Look up the slots. This cannot run on import, because the modules that define them import this one."""
    global BUFFERED, APPENDED, QUEUES, COUNT, PARTITIONER, RUN, BATCH_LIMIT, RECORD_LIMIT, OPEN
    global SIZE, KEYS, VALUES, HEADERS, EXPLICIT, TIMESTAMP, RUN_STARTS, RUN_TIMESTAMPS, BATCH, INDEX
    global BUFFER, SENT, SENT_SIZE, UNSTARTED, UNCHECKED
    global sticky_key_hash, key_hash, current_output, complete_send, plain_send, tracing_api, send_overhead
    global RUN_END, STICKY, STICKY_FROM, STICKY_TOTAL, PARTITION, CLOSED_BYTES, STICKY_BYTES, SKIPS
    global kafka_key_hash, turn_bytes, enclosing_transactions
    from flyq.client.producer import attempt, producer, queues, transaction
    from flyq.client.producer.accumulator import Accumulator
    from flyq.client.producer.batch import Batch, Delivery
    from flyq.client.producer.queues import PartitionQueue, TopicQueues
    from flyq.records.partitioner import KafkaKeyHash, KeyHash, StickyKeyHash

    sticky_key_hash, key_hash, kafka_key_hash, turn_bytes = StickyKeyHash, KeyHash, KafkaKeyHash, queues.STICKY_BYTES
    RUN_END, STICKY, STICKY_FROM, STICKY_TOTAL = slots(TopicQueues, "run_end _sticky _sticky_from _sticky_total")
    PARTITION, CLOSED_BYTES, STICKY_BYTES, SKIPS = slots(PartitionQueue, "partition closed_bytes sticky_bytes skips")
    BUFFERED, APPENDED = slots(Accumulator, "buffered appended")
    QUEUES, COUNT, PARTITIONER, RUN = slots(TopicQueues, "queues count partitioner run")
    BATCH_LIMIT, RECORD_LIMIT = slots(TopicQueues, "batch_limit record_limit")
    OPEN = Slot(PartitionQueue, "open")
    SIZE, KEYS, VALUES, HEADERS, EXPLICIT = slots(Batch, "size keys values headers explicit")
    TIMESTAMP, RUN_STARTS, RUN_TIMESTAMPS = slots(Batch, "timestamp _run_starts _run_timestamps")
    current_output, complete_send, send_overhead = attempt.current_output, attempt.complete_send, attempt._OVERHEAD
    plain_send, tracing_api = producer.PLAIN_SEND, producer.TRACING_API
    enclosing_transactions = transaction.enclosing_transactions
    BUFFER, SENT, SENT_SIZE = slots(attempt.AttemptOutput, "buffer sends size")
    UNSTARTED, UNCHECKED = slots(attempt.AttemptOutput, "unstarted unchecked")
    BATCH, INDEX = slots(Delivery, "_batch _index")
    return 0


# -- exactly-once runs ----------------------------------------------------------------------------------------

cdef Py_ssize_t plain_headers_size(tuple headers) except -2:
    """See `attempt._plain_headers_size`."""
    cdef Py_ssize_t size = 5
    for pair in headers:
        if type(pair) is not tuple or len(<tuple>pair) != 2:
            return -1
        name, value = <tuple>pair
        if type(name) is not str or type(value) is not bytes or not PyUnicode_IS_COMPACT_ASCII(name):
            return -1
        size += 11 + len(<str>name) + PyBytes_GET_SIZE(value)
    return size if 0 < len(headers) <= MAX_HEADERS else -1


cpdef buffer_send(attempt, dict topics, tuple record, Py_ssize_t overhead):
    """`SendBuffer.add` for a serialized record that is within its topic's cached limits. Returns None for others."""
    cdef Py_ssize_t size = 0
    if INDEX is None:
        find_slots()
    name, value, key, headers, partition, timestamp = record
    topic = topics.get(name) if type(name) is str else None
    if not isinstance(topic, tuple) or length(key) < 0 or length(value) < 0:
        return None
    limit, partitions, delivery = <tuple>topic
    if partition is not None and not 0 <= natural(partition) < natural(partitions):
        return None
    if timestamp is not None and not is_ordinary_time(natural(timestamp)):
        return None
    if headers is not None:
        if type(headers) is not tuple and type(headers) is not list:
            return None
        copied = tuple(headers) or None
        if copied is not None:
            size = plain_headers_size(copied)
        if size < 0:
            return None
        if copied is not headers:
            record = (name, value, key, copied, partition, timestamp)
    size += PER_RECORD + length(key) + length(value)
    sends = SENT.get(attempt)
    if sends is None or size > natural(limit):
        return None
    PyObject_GC_UnTrack(<void*>record)  # its content is immutable, so it cannot be part of a cycle
    (<list?>sends).append(record)
    SENT_SIZE.add(attempt, size + overhead)
    return delivery


cdef inline PyObject* item_or_null(PyObject* items, Py_ssize_t index) noexcept:
    if items == NULL or not PyTuple_CheckExact(items) or index >= PyTuple_GET_SIZE(items):
        return NULL
    return PyTuple_GET_ITEM(items, index)


cdef inline void prefetch_object(PyObject* item) noexcept:
    if item != NULL:
        PREFETCH(item)
        PREFETCH(<char*>item + 48)


cdef inline void prefetch_sends(list sends, Py_ssize_t at) noexcept:
    """Buffered records have left the CPU's cache. Load those after `at`, one more level of their tuples per step."""
    cdef Py_ssize_t field
    if not 0 <= at < len(sends) - 8:
        return
    prefetch_object(PyList_GET_ITEM(sends, at + 8))
    for field in range(1, 4):  # the value, the key and the headers
        prefetch_object(item_or_null(PyList_GET_ITEM(sends, at + 6), field))
    prefetch_object(item_or_null(item_or_null(PyList_GET_ITEM(sends, at + 4), 3), 0))
    prefetch_object(item_or_null(item_or_null(item_or_null(PyList_GET_ITEM(sends, at + 2), 3), 0), 1))


# -- appending ------------------------------------------------------------------------------------------------

cdef Py_ssize_t add_to_batch(
    batch, key, value, const char* headers, Py_ssize_t used, timestamp, bint explicit
) except -1:
    """See `Batch.add`. Returns the record's index."""
    cdef list items, values = <list?>VALUES.get(batch)
    cdef bytearray column = <bytearray?>HEADERS.get(batch)
    cdef Py_ssize_t nulls, index = len(values), end = len(column)
    if used or end:
        nulls = 1 if not used else 0 if end else index
        PyByteArray_Resize(column, end + nulls + used)
        memset(PyByteArray_AS_STRING(column) + end, NULL_ITEM, nulls)
        memcpy(PyByteArray_AS_STRING(column) + end + nulls, headers, used)
    if explicit:
        items = EXPLICIT.get(batch)
        if items and natural(items[-1]) == index:
            items[-1] = index + 1
        else:
            items.append(index)
            items.append(index + 1)
    last = TIMESTAMP.get(batch)
    if timestamp is not last and natural(timestamp) != natural(last):
        TIMESTAMP.set(batch, timestamp)
        (<list?>RUN_STARTS.get(batch)).append(index)
        (<list?>RUN_TIMESTAMPS.get(batch)).append(timestamp)
    if key is not None:
        items = KEYS.get(batch)
        while len(items) < index:
            items.append(None)
        items.append(key)
    values.append(value)
    return index


cdef object next_turn(topic, queue, int64_t open_bytes, int64_t limit):
    """`TopicQueues.keyless_queue` at the end of the turn of `queue`. Plug-ins and skipped turns are left to it."""
    partitioner = PARTITIONER.get(topic)
    cdef int64_t count = COUNT.number(topic), number = (PARTITION.number(queue) + 1) % count
    if count == 1 or (type(partitioner) is not sticky_key_hash and type(partitioner) is not kafka_key_hash):
        return topic.keyless_queue(limit)
    following = (<list?>QUEUES.get(topic))[number]
    cdef int64_t added = CLOSED_BYTES.number(queue) + open_bytes - STICKY_FROM.number(topic)
    if STICKY_BYTES.number(following) > (STICKY_TOTAL.number(topic) + added) // count + turn_bytes:
        return topic.keyless_queue(limit)
    STICKY_BYTES.add(queue, added)
    STICKY_TOTAL.add(topic, added)
    partitioner._partition = number
    batch = OPEN.get(following)
    open_bytes = 0 if batch is None else SIZE.number(batch)
    SKIPS.set(following, 0)
    STICKY.set(topic, following)
    STICKY_FROM.set(topic, CLOSED_BYTES.number(following) + open_bytes)
    RUN.set(topic, following)
    RUN_END.set(topic, open_bytes + turn_bytes)
    return following


cdef class NotingSends:
    """See `failed_records.FastPath`. Each thread and task has its own context."""

    cdef public object note_send
    cdef object context  # a weak reference, or None

    def forget_context(self):
        self.context = None

    @cython.final
    cdef inline bint is_noted(self) noexcept:
        return self.note_send is None or (self.context is not None and REFERENT(self.context) == CURRENT_CONTEXT())

    @cython.final
    cdef int note(self) except -1:
        if CURRENT_CONTEXT() != NULL:  # set first, because a flush may forget it during the call
            self.context = weakref.ref(<object>CURRENT_CONTEXT())
        try:
            self.note_send()
        except BaseException:
            self.context = None
            raise
        return 0


@cython.final
cdef class Appender(NotingSends):
    """`Accumulator.append` for the open `topics`. `open_batch(queue)` starts a batch.

    `send` accepts records only during the wall-clock millisecond `now_ms`, so the producer's Python code, with its
    extra checks, runs at least once per millisecond. Setting `now_ms` to None makes it run for the next record.
    `machine` is the `Accumulator`.
    """

    cdef public object now_ms
    cdef object machine, open_batch
    cdef dict topics
    cdef int64_t buffer_memory
    cdef Py_ssize_t index  # of the last record in its batch

    def __cinit__(self, machine, dict topics not None, open_batch):
        if INDEX is None:
            find_slots()
        self.machine, self.topics, self.open_batch = machine, topics, open_batch
        self.buffer_memory = int(min(machine.buffer_memory, 2**62))

    cdef object route(self, topic, key, partition, int64_t limit):
        cdef list queues = QUEUES.get(topic)
        cdef uint32_t count = COUNT.number(topic)
        cdef int64_t filled
        if partition is not None:
            return queues[partition] if 0 <= natural(partition) < count else None
        if key is None:
            queue = RUN.get(topic)
            batch = None if queue is None else OPEN.get(queue)
            if batch is None:
                return topic.keyless_queue(limit)
            filled = SIZE.number(batch)
            if filled <= limit and filled < RUN_END.number(topic):
                return queue
            return next_turn(topic, queue, filled, limit)
        partitioner = PARTITIONER.get(topic)
        if (type(partitioner) is sticky_key_hash or type(partitioner) is key_hash) and length(key) < LONG_KEY:
            return queues[crc32c(key) % count]
        return queues[partitioner.for_key(key, count)]

    cdef object append(
        self, topic, key, value, const char* headers, Py_ssize_t used, int64_t size, timestamp, partition
    ):
        """Return the record's batch, or None if it was not appended."""
        if size + EMPTY_SIZE > min(RECORD_LIMIT.number(topic), self.buffer_memory - BUFFERED.number(self.machine)):
            return None
        cdef int64_t limit = BATCH_LIMIT.number(topic) - size
        try:
            queue = self.route(topic, key, partition, limit)
        except APPLICATION_ERRORS:  # from a custom partitioner
            return None
        if queue is None:
            return None
        batch = OPEN.get(queue)
        if batch is None or SIZE.number(batch) > limit:
            batch = self.open_batch(queue)
        self.index = add_to_batch(batch, key, value, headers, used, timestamp, partition is not None)
        SIZE.add(batch, size)
        BUFFERED.add(self.machine, size)
        APPENDED.add(self.machine, 1)
        return batch

    cdef inline object append_checked(self, topic, key, value, Checked* record, timestamp, partition):
        return self.append(topic, key, value, record.headers, record.used, record.size, timestamp, partition)

    cdef inline object delivery(self, batch):
        made = ALLOCATE(BATCH.owner)
        BATCH.set(made, batch)
        INDEX.set(made, self.index)
        return made

    cpdef send(self, name, value, key, headers, partition, timestamp):
        """Append a record and return its delivery, or None."""
        cdef Checked record
        if natural(self.now_ms) != wall_ms():
            return None
        if timestamp is None:
            timestamp = self.now_ms
        topic = self.topics.get(name) if isinstance(name, str) else None
        if topic is None or not check(&record, key, value, headers, timestamp):
            return None
        if not self.is_noted():
            self.note()
        batch = self.append_checked(topic, key, value, &record, timestamp, partition)
        return None if batch is None else self.delivery(batch)

    def send_each(self, list sends not None, Py_ssize_t start, Py_ssize_t stop, /):
        """Like `send(*item)` for `sends[start:stop]`. Return the index of the first that was not appended."""
        cdef Checked record
        cdef Py_ssize_t at
        for at in range(start, stop):
            name, value, key, headers, partition, timestamp = <tuple?>sends[at]
            prefetch_sends(sends, at)
            if natural(self.now_ms) != wall_ms():
                return at
            if timestamp is None:
                timestamp = self.now_ms
            topic = self.topics.get(name) if isinstance(name, str) else None
            if topic is None or not check(&record, key, value, headers, timestamp):
                return at
            if self.append_checked(topic, key, value, &record, timestamp, partition) is None:
                return at
        return stop

    def extend(self, topic, records, partition, now_ms, list batches not None, list indexes not None, /):
        """Append `records[len(batches):]` until one is not accepted. Record the batch and index of each."""
        cdef Checked record
        while len(batches) < len(records):
            item = records[len(batches)]
            key = headers = timestamp = None
            if type(item) is tuple and len(<tuple>item) == 3:
                key, value, headers = <tuple>item
            elif type(item) is tuple and len(<tuple>item) == 2:
                key, value = <tuple>item
            elif type(item) is Message:
                key, value, headers, timestamp = item.key, item.value, item.headers, item.timestamp
            else:
                value = item
            if timestamp is None:
                timestamp = now_ms
            if not check(&record, key, value, headers, timestamp):
                return
            batch = self.append_checked(topic, key, value, &record, timestamp, partition)
            if batch is None:
                return
            batches.append(batch)
            indexes.append(self.index)


# -- variants of `send` ---------------------------------------------------------------------------------------

cdef object marked_as_coroutine_function(function):
    """See `producer.marked_as_coroutine_function`. The code object of a compiled function only describes it."""
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(function)
    SET_COROUTINE_FLAG(function.__code__)
    return function


cdef object REQUIRED = inspect.Parameter.empty  # so that the signature shows no default


cdef inline int require_topic(topic) except -1:
    """Cython's own error would only count the arguments."""
    if topic is REQUIRED:
        raise TypeError("send() missing 1 required positional argument: 'topic'")
    return 0


cdef class PendingSend:
    """A call of `send`, which `attempt.complete_send` carries out when it is awaited."""


cdef Slot PROXY_SENDS, TARGET, CALLS, RESULTS, IS_CLOSED, FAILED_TASKS, HANDLER_TASK


@cython.final
@cython.internal
cdef class TrackedSend(PendingSend):
    cdef object sends, method
    cdef tuple record

    def try_at_once(self):
        """See the start of `Producer.send`, and `TrackedSends._send`."""
        if not PyMethod_Check(self.method) or <object>PyMethod_GET_FUNCTION(self.method) is not plain_send:
            return None
        producer = <object>PyMethod_GET_SELF(self.method)
        cdef Appender appender = producer._send_appender
        if appender is None or IS_CLOSED.get(self.sends):
            return None
        if producer._serializer is not None or not producer._owner.verified:
            return None
        name, value, key, headers, partition, timestamp = self.record
        try:
            delivery = appender.send(name, value, key, headers, partition, timestamp)
        except Exception:
            self.sends.add_failed_task()
            raise
        if delivery is not None:
            (<list?>RESULTS.get(self.sends)).append(delivery)
            del (<dict?>CALLS.get(self.sends))[self]
        return delivery

    def in_python(self):
        return self.sends._send(self, self.method, self.record, None)


def only_delivery(sends, /):
    """Return the delivery of a `TrackedSends` that has made one send, and has no other. Otherwise return None."""
    cdef list results = <list?>RESULTS.get(sends)
    if <dict?>CALLS.get(sends) or <tuple?>FAILED_TASKS.get(sends):
        return None
    return results[0] if len(results) == 1 and type(results[0]) is BATCH.owner else None


def tracked_send(proxy_type, sends_type):
    """Return a replacement for `TrackedProducer.send`."""
    global PROXY_SENDS, TARGET, CALLS, RESULTS, IS_CLOSED, FAILED_TASKS, HANDLER_TASK
    from asyncio import _get_running_loop, current_task

    find_slots()
    PROXY_SENDS = Slot(proxy_type, "_sends")
    FAILED_TASKS = Slot(sends_type, "_failed_tasks")
    HANDLER_TASK = Slot(sends_type, "task")
    TARGET, CALLS, RESULTS, IS_CLOSED = slots(sends_type, "_target _calls _results _is_closed")

    def send(self, topic=REQUIRED, value=None, *, key=None, headers=None, partition=None, timestamp=None):
        require_topic(topic)
        sends = PROXY_SENDS.get(self)
        record = (topic, value, key, headers, partition, timestamp)
        task = HANDLER_TASK.get(sends)
        if task is None or (loop := _get_running_loop()) is None or current_task(loop) is not task:
            return sends.expect(TARGET.get(sends).send, record, None)
        cdef TrackedSend pending = TrackedSend.__new__(TrackedSend)
        pending.sends, pending.record = sends, record
        pending.method = TARGET.get(pending.sends).send
        coroutine = complete_send(pending)
        (<dict?>CALLS.get(pending.sends))[pending] = coroutine
        return coroutine

    return marked_as_coroutine_function(send)


cdef inline bint is_only_enclosing(transaction) except -1:
    cdef tuple enclosing = get_value(enclosing_transactions)
    return len(enclosing) == 1 and enclosing[0] is transaction


cdef inline list expect(writer):
    """See `TransactionalWriter._expect`."""
    transaction = writer.latest_transaction
    if not is_only_enclosing(transaction):
        return writer._expect()
    cdef list unstarted = transaction._unstarted
    unstarted.append(None)
    return unstarted


cdef inline bint accepts_sends(writer) except -1:
    """See `TransactionalWriter.accepts_sends`."""
    transaction = writer.latest_transaction
    if not is_only_enclosing(transaction):
        return writer.accepts_sends()
    return transaction._phase == "open" and transaction._error is None and not writer._closing and writer.run is None


@cython.final
cdef class BufferingSender:
    """`send` of a transactional producer without serializers. `python_send` gets the calls that need a span."""

    cdef object writer, buffer, python_send, modules, __weakref__

    def __cinit__(self, writer, python_send):
        if INDEX is None:
            find_slots()
        self.writer, self.buffer, self.python_send, self.modules = writer, writer.buffer, python_send, sys.modules

    def send(self, topic=REQUIRED, value=None, *, key=None, headers=None, partition=None, timestamp=None):
        require_topic(topic)
        if tracing_api in self.modules:
            return self.python_send(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)
        cdef tuple record = (topic, value, key, headers, partition, timestamp)
        cdef TransactionSend direct
        attempt = get_value(current_output)
        if attempt is None or BUFFER.get(attempt) is not self.buffer:
            direct = TransactionSend.__new__(TransactionSend)
            direct.writer, direct.record, direct.unstarted = self.writer, record, expect(self.writer)
            return complete_send(direct)
        cdef BufferedSend pending = BufferedSend.__new__(BufferedSend)
        pending.sender, pending.attempt, pending.record = self, attempt, record
        (<list?>UNSTARTED.get(attempt)).append(None)
        return complete_send(pending)


marked_as_coroutine_function(BufferingSender.send)


@cython.final
@cython.internal
cdef class BufferedSend(PendingSend):
    cdef BufferingSender sender
    cdef object attempt
    cdef tuple record

    def try_at_once(self):
        """See `TransactionalWriter._buffer_one`."""
        if <list?>UNCHECKED.get(self.attempt):
            return None
        delivery = buffer_send(self.attempt, self.sender.buffer._topics, self.record, send_overhead)
        if delivery is not None:
            (<list?>UNSTARTED.get(self.attempt)).pop()
        return delivery

    def in_python(self):
        return self.sender.writer._buffer_one(self.attempt, self.record)


@cython.final
@cython.internal
cdef class TransactionSend(PendingSend):
    cdef object writer
    cdef list unstarted
    cdef tuple record

    def try_at_once(self):
        """See `TransactionalWriter._send_one`."""
        inner = self.writer._writer
        cdef Appender appender = inner.send_appender
        if appender is None or not inner.owner.verified or not accepts_sends(self.writer):
            return None
        name, value, key, headers, partition, timestamp = self.record
        try:
            delivery = appender.send(name, value, key, headers, partition, timestamp)
        except BaseException as error:
            self.unstarted.pop()
            self.writer.latest_transaction._send_failed(error)
            raise
        if delivery is not None:
            self.unstarted.pop()
        return delivery

    def in_python(self):
        return self.writer._send_one(self.unstarted, False, self.record)


# -- the synchronous producer ---------------------------------------------------------------------------------

cdef struct Queued:
    PyObject* topic
    PyObject* value
    PyObject* key
    PyObject* partition
    PyObject* timestamp
    PyObject* delivery  # NULL once the caller is known to have discarded it
    int64_t size  # as the synchronous `Delivery._size`
    int headers_at, headers_size


cdef inline PyObject* keep(item) noexcept:
    Py_INCREF(item)
    return <PyObject*>item


cdef inline void release(Queued* record) noexcept:
    Py_XDECREF(record.topic)
    Py_XDECREF(record.value)
    Py_XDECREF(record.key)
    Py_XDECREF(record.partition)
    Py_XDECREF(record.timestamp)
    Py_XDECREF(record.delivery)


@cython.final
@cython.internal
cdef class Block:
    """An inbox entry that holds `records[start:stop]`, and is never empty while it is in the inbox.

    A thread queues thousands of records before the loop gets the GIL. As separate objects, they would not fit into the
    CPU's cache, and would trigger the garbage collector.
    """

    cdef int start, stop, headers_size
    cdef Queued records[BLOCK_RECORDS]
    cdef char headers[HEADER_SPACE]

    def __dealloc__(self):
        cdef int i
        for i in range(self.start, self.stop):
            release(&self.records[i])


cdef extern from "<pthread.h>":
    int pthread_atfork(void (*)() noexcept nogil, void (*)() noexcept nogil, void (*)() noexcept nogil)


cdef int fork_depth = 0


cdef void count_fork() noexcept nogil:
    global fork_depth
    fork_depth += 1


if pthread_atfork(NULL, NULL, count_fork):  # unlike Python's hooks, this also runs when C code forks
    raise MemoryError


@cython.final
cdef class Handoff(NotingSends):
    """The per-record work of the synchronous `Inbox`. `now_ms` works as in `Appender`."""

    cdef public object now_ms
    cdef readonly Py_ssize_t in_blocks  # the number of records
    cdef int fork_depth  # in a child, `put` leaves every record to the Python code, which reconnects
    cdef object inbox, entries, push, popleft
    cdef dict put_bytes  # its only key is 0, because this module needs the GIL
    cdef public Appender appender  # never None; a transactional producer has a new one after each abort
    cdef Slot taken_bytes, idle_period, woken_period, closed
    # The slots of the synchronous `Delivery`: `owner` is `_inbox`, and `tell` is its list of completion callbacks.
    cdef Slot owner, size, topic, value, key, headers, partition, timestamp, inner, waiters, tell, claim

    def __cinit__(self, inbox, type delivery not None, Appender appender not None):
        self.inbox, self.appender, self.entries = inbox, appender, inbox._entries
        self.fork_depth = fork_depth
        self.push, self.popleft = self.entries.append, self.entries.popleft
        self.put_bytes = inbox._put_bytes
        self.taken_bytes, self.closed = slots(type(inbox), "_taken_bytes closed")
        self.idle_period, self.woken_period = slots(type(inbox), "_idle_period _woken_period")
        self.owner, self.size, self.topic, self.value = slots(delivery, "_inbox _size _topic _value")
        self.key, self.headers, self.partition, self.timestamp = slots(delivery, "_key _headers _partition _timestamp")
        self.inner, self.waiters, self.tell = slots(delivery, "_inner _waiters _tell")
        self.claim = Slot(delivery, "_claim")

    cdef object new_delivery(self):
        made = ALLOCATE(self.owner.owner)
        PyObject_GC_UnTrack(<void*>made)  # safe, because a completed delivery is in no reference cycle
        self.owner.set(made, self.inbox)
        self.inner.set(made, None)
        self.waiters.set(made, None)
        self.tell.set(made, None)
        self.claim.set(made, None)
        return made

    cdef inline Block last_block(self):
        last = self.entries[-1] if self.in_blocks else None
        return <Block>last if type(last) is Block else None

    cdef inline object discarded_delivery(self, Block block):
        """Take back a recent delivery that nothing refers to. A caller's variable may still hold the latest one."""
        cdef int i
        for i in range(block.stop - 1, max(block.start, block.stop - 2) - 1, -1):
            if block.records[i].delivery != NULL:
                delivery = <object>block.records[i].delivery
                # The two references are the block's and this variable.
                if Py_REFCNT(delivery) == 2 and self.tell.get(delivery) is None:
                    block.records[i].delivery = NULL
                    Py_XDECREF(<PyObject*>delivery)
                    return delivery
        return None

    def put(self, topic, value, key, headers, partition, timestamp, /):
        """Queue a record and return its delivery, or None. Any thread may call this."""
        cdef Checked record
        if natural(self.now_ms) != wall_ms() or self.fork_depth != fork_depth:
            return None
        if timestamp is None:
            timestamp = self.now_ms
        if not check(&record, key, value, headers, timestamp):
            return None
        if not self.is_noted():
            self.note()
        cdef int64_t size = record.size + EMPTY_SIZE
        cdef Block block = self.last_block()
        made = None if block is None else self.discarded_delivery(block)
        if made is None:
            made = self.new_delivery()
        if self.topic.address(made)[0] != <PyObject*>topic:  # always true for a new delivery
            self.topic.set(made, topic)  # for error messages; `unpack` sets the other fields if they are needed
            block = self.last_block()  # a finalizer may have run, and so other threads
        # No Python code runs from here on, so the GIL makes the checks and the append one step.
        cdef int64_t put_bytes = <int64_t>self.put_bytes[0] + size
        if put_bytes - self.taken_bytes.number(self.inbox) > self.appender.buffer_memory - BUFFERED.number(self.appender.machine):
            return None
        if self.closed.get(self.inbox) is not False or not self.is_noted():
            return None
        if self.woken_period.get(self.inbox) is not self.idle_period.get(self.inbox):
            return None
        if block is None or block.stop == BLOCK_RECORDS or block.headers_size + record.used > HEADER_SPACE:
            block = Block.__new__(Block)
            self.push(block)
        block.records[block.stop] = Queued(
            keep(topic), keep(value), keep(key), keep(partition), keep(timestamp), keep(made),
            size, block.headers_size, record.used,
        )
        memcpy(&block.headers[block.headers_size], record.headers, record.used)
        block.headers_size += record.used
        block.stop += 1
        self.in_blocks += 1
        self.put_bytes[0] = put_bytes
        return made

    cdef inline int remove_first(self, Block block) except -1:
        block.start += 1
        self.in_blocks -= 1
        if block.start == block.stop:
            self.popleft()
        release(&block.records[block.start - 1])
        return 0

    def unpack(self):
        """If the first entry is a block, move its first record into an entry of its own, for the Python code."""
        if not self.in_blocks or type(self.entries[0]) is not Block:
            return
        cdef Block block = self.entries[0]
        cdef Queued* record = &block.records[block.start]
        made = self.new_delivery() if record.delivery == NULL else <object>record.delivery
        self.size.set(made, record.size)
        self.topic.set(made, <object>record.topic)
        self.value.set(made, <object>record.value)
        self.key.set(made, <object>record.key)
        self.headers.set(made, PyBytes_FromStringAndSize(&block.headers[record.headers_at], record.headers_size))
        self.partition.set(made, <object>record.partition)
        self.timestamp.set(made, <object>record.timestamp)
        self.remove_first(block)
        self.entries.appendleft(made)

    def take(self, Py_ssize_t most, /):
        """Move up to `most` records from blocks to the writer, until one is not accepted or has a waiter.

        Returns how many. Other threads may call `put` meanwhile, because appending can run Python code.
        """
        cdef Py_ssize_t taken
        cdef Block block = None
        cdef Queued* record
        for taken in range(most):
            if block is None or block.start == block.stop:
                if not self.in_blocks or type(self.entries[0]) is not Block:
                    return taken
                block = self.entries[0]
            record = &block.records[block.start]
            if block.start + 8 < block.stop:
                PREFETCH(record[8].key)
                PREFETCH(<char*>record[8].key + 40)
                PREFETCH(record[8].value)
                PREFETCH(record[8].delivery)
            name = <object>record.topic
            topic = self.appender.topics.get(name) if isinstance(name, str) else None
            if topic is None or (record.delivery != NULL and self.tell.get(<object>record.delivery) is not None):
                return taken
            batch = self.appender.append(
                topic, <object>record.key, <object>record.value, &block.headers[record.headers_at],
                record.headers_size, record.size - EMPTY_SIZE, <object>record.timestamp, <object>record.partition,
            )
            if batch is None:
                return taken
            self.taken_bytes.add(self.inbox, record.size)
            if record.delivery != NULL:
                delivery = <object>record.delivery  # this reference keeps `put` from reusing it
                self.inner.set(delivery, self.appender.delivery(batch))
            self.remove_first(block)
        return most
