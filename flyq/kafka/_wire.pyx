"""Compiled decoding of Kafka requests. `Reader` has the same methods and errors as `wire.PythonReader`."""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_FromStringAndSize
from cpython.memoryview cimport PyMemoryView_FromObject, PyMemoryView_GET_BUFFER
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport int16_t, int32_t, int64_t, uint8_t

from flyq.host._numbers cimport number

import struct

from flyq.model import limits
from flyq.model.errors import FrameTooLarge, MalformedFrame
from flyq.model.messages.kafka_group import NamedOffset
from flyq.protocol.frame import Kind

cdef int64_t MAX_ITEMS = limits.MAX_KAFKA_ITEMS
cdef int64_t MAX_PARTITIONS = limits.MAX_KAFKA_PARTITIONS
cdef object REQUEST = Kind.REQUEST
cdef object EMPTY = memoryview(b"")
cdef str TRUNCATED = "the request is truncated"
cdef str NULL_FIELD = "a required field is null"

cdef enum:
    MAX_STRING = 32_767
    BATCH_PREFIX_SIZE = 12
    BATCH_HEADER_SIZE = 61
    TRANSACTIONAL = 16


cdef class Reader:
    cdef readonly object data
    cdef readonly bint flexible
    cdef public int64_t items
    cdef public int64_t position
    # A private view keeps `start` valid, even if the caller releases its own.
    cdef object view
    cdef const uint8_t* start
    cdef int64_t size

    def __cinit__(self, data, bint flexible, int64_t position=0):
        self.view = PyMemoryView_FromObject(data)
        buffer = PyMemoryView_GET_BUFFER(self.view)
        if buffer.ndim != 1 or buffer.itemsize != 1 or buffer.strides[0] != 1:
            raise TypeError("the data must be contiguous bytes")
        self.start, self.size = <const uint8_t*>buffer.buf, buffer.len
        self.data, self.flexible, self.position = data, flexible, position

    cdef inline int64_t advance(self, int64_t size) except -1:
        """Skip `size` bytes, and return the position of the first."""
        cdef int64_t position = self.position
        if size < 0:
            raise MalformedFrame(NULL_FIELD)
        if position < 0 or size > self.size - position:
            raise MalformedFrame(TRUNCATED)
        self.position += size
        return position

    cdef inline int64_t fixed(self, int width) except? -1:
        cdef int64_t value = number(self.start + self.advance(width), width)
        return <int16_t>value if width == 2 else <int32_t>value

    def request_header(self):
        cdef int64_t position = self.advance(10)
        cdef int64_t size = <int16_t>number(self.start + position + 8, 2)
        return self.start[position + 4 : position + 8], self.take(max(size, 0))

    def response_header(self):
        cdef const uint8_t* fields = self.start + self.advance(10)
        cdef uint8_t[5] header = [fields[4], fields[5], fields[6], fields[7], 0]
        self.advance(max(<int16_t>number(fields + 8, 2), 0))
        self.tags()
        return (<char*>header)[: 5 if self.flexible else 4]

    def unpack(self, layout):
        try:
            values = layout.unpack_from(self.view, self.position)
        except struct.error:
            raise MalformedFrame(TRUNCATED) from None
        self.position += layout.size
        return values

    cpdef take(self, int64_t size):
        cdef int64_t position = self.advance(size)
        return self.view[position : position + size]

    cpdef int64_t varint(self) except -1:
        cdef int64_t value = 0
        cdef int shift = 0
        cdef uint8_t byte = 128
        while byte > 127:
            if shift > 28:
                raise MalformedFrame("a varint is longer than 5 bytes")
            byte = self.start[self.advance(1)]
            value |= <int64_t>(byte & 127) << shift
            shift += 7
        return value

    cpdef int64_t length(self) except? -2:
        return self.varint() - 1 if self.flexible else self.fixed(4)

    cpdef int64_t count(self) except? -2:
        cdef int64_t count = self.length()
        if count > 0:
            self.add_items(count)
        return count

    cpdef int64_t required_count(self) except -1:
        cdef int64_t count = self.count()
        if count < 0:
            raise MalformedFrame(NULL_FIELD)
        return count

    cpdef string(self):
        cdef int64_t size = self.varint() - 1 if self.flexible else self.fixed(2)
        if size < 0:
            return None
        if size > MAX_STRING:
            raise MalformedFrame(f"a string can have at most {<int>MAX_STRING} bytes, not {size}")
        cdef int64_t position = self.advance(size)
        try:
            return PyUnicode_DecodeUTF8(<const char*>self.start + position, size, NULL)
        except UnicodeDecodeError:
            raise MalformedFrame("a string is not valid UTF-8") from None

    cpdef name(self):
        text = self.string()
        if text is None:
            raise MalformedFrame(NULL_FIELD)
        return text

    cpdef tags(self):
        cdef int64_t count = self.varint() if self.flexible else 0
        if not count:
            return None
        self.add_items(count)
        fields = {}
        for _ in range(count):
            tag = self.varint()
            fields[tag] = self.take(self.varint())
        return fields

    cdef int add_items(self, int64_t count) except -1:
        self.items += count
        if self.items > MAX_ITEMS:
            raise FrameTooLarge(f"a request can have at most {MAX_ITEMS} array items")
        return 0


def read_produce(Reader reader not None):
    """See `produce_request.python_read_produce`."""
    cdef int64_t start, count
    transaction = reader.string()
    cdef const uint8_t* options = reader.start + reader.advance(6)
    topics = []
    for _ in range(reader.count()):
        start = reader.position
        name, count = reader.name(), reader.required_count()
        if reader.items > MAX_PARTITIONS:
            raise FrameTooLarge(f"a request can name at most {MAX_PARTITIONS} topics and partitions")
        header = reader.start[start : reader.position]
        topics.append((name, header, [read_partition(reader) for _ in range(count)]))
        reader.tags()
    return transaction, <int16_t>number(options, 2), <int32_t>number(options + 2, 4), topics


cdef tuple read_partition(Reader reader):
    cdef int64_t partition = reader.fixed(4), size = reader.length()
    cdef const uint8_t* batch = reader.start + reader.position
    data = reader.take(max(size, 0))
    reader.tags()
    if size < BATCH_HEADER_SIZE:
        return partition, data, False, -1, -1, -1, False
    cdef bint is_one_batch = <int64_t><int32_t>number(batch + 8, 4) + BATCH_PREFIX_SIZE == size and not number(batch, 8)
    cdef bint is_transactional = batch[22] & TRANSACTIONAL != 0
    return (
        partition, data, is_one_batch, number(batch + 43, 8), <int16_t>number(batch + 51, 2),
        <int32_t>number(batch + 53, 4), is_transactional,
    )


def read_commit(Reader reader not None, int version):
    """See `commit_request.python_read_commit`."""
    cdef int64_t start, topics, count, epoch
    cdef const uint8_t* fields
    cdef bytes no_error = b"\0\0\0" if reader.flexible else b"\0\0"
    group = reader.name()
    generation = reader.fixed(4)
    member = reader.name()
    instance = reader.string() if version >= 7 else None
    if version <= 4:
        reader.advance(8)
    offsets, success = [], []
    start = reader.position
    topics = reader.required_count()
    for _ in range(topics):
        topic = reader.name()
        count = reader.required_count()
        if topics == 1:
            success.append(reader.start[start : reader.position])
        for _ in range(count):
            fields = reader.start + reader.advance(12)
            epoch = reader.fixed(4) if version >= 6 else -1
            text = reader.string()
            reader.tags()
            offsets.append(NamedOffset(
                0, "", None, topic, <int32_t>number(fields, 4), number(fields + 4, 8), max(-1, epoch),
                text.encode() if text else b"",
            ))
            success.append(fields[:4])
            success.append(no_error)
        reader.tags()
    reader.tags()
    if reader.flexible:
        success.append(b"\0\0")
    return group, generation, member, instance, offsets, b"".join(success) if topics == 1 and offsets else b""


def cut(data, int64_t end, int64_t limit, list frames not None, frame_type, header_type):
    """Append copies of the leading complete requests of `data[:end]` to `frames`, and return the position after them.

    This is the loop of `KafkaAssembler._split_frames`, for requests of at most `limit` bytes.
    """
    cdef Py_buffer view
    cdef const uint8_t* head
    cdef int64_t at = 0, size
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        end = min(end, view.len)
        while end - at >= 8:
            head = <const uint8_t*>view.buf + at
            size = <int32_t>number(head, 4)
            if not 4 <= size <= min(limit, end - at - 4):
                break
            header = header_type(REQUEST, <int16_t>number(head + 4, 2), <int16_t>number(head + 6, 2), 0, 0, size, 0)
            payload = PyMemoryView_FromObject(PyByteArray_FromStringAndSize(<char*>head + 4, size))
            frames.append(frame_type(header, EMPTY, payload, 4 + size))
            at += 4 + size
        return at
    finally:
        PyBuffer_Release(&view)
