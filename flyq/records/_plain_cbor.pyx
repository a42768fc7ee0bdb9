"""The common subset of CBOR: maps with text keys, arrays, strings, integers, booleans and null.

Both functions return None for anything else, valid or not. `plain_cbor` then uses cbor2, which reports the errors.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeUTF8
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

cdef enum:
    UNSIGNED, NEGATIVE, BYTES, TEXT, ARRAY, MAP, TAG, SIMPLE

cdef enum:
    CBOR_FALSE = 20
    CBOR_TRUE = 21
    CBOR_NULL = 22

cdef struct Cursor:
    uint8_t* data
    size_t at
    size_t size


def decode(data, int max_depth):
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    cdef Cursor source = Cursor(<uint8_t*>view.buf, 0, view.len)
    try:
        value = read(&source, max_depth)
        return value if source.at == source.size else None
    except ValueError:
        return None
    finally:
        PyBuffer_Release(&view)


cdef inline uint8_t* take(Cursor* source, uint64_t count) except NULL:
    if count > source.size - source.at:
        raise ValueError
    source.at += count
    return source.data + source.at - count


cdef object read(Cursor* source, int depth):
    cdef uint8_t first = take(source, 1)[0], major = first >> 5, extra = first & 31
    cdef uint64_t number = extra, index
    cdef dict fields
    if depth <= 0 or extra > 27:
        raise ValueError
    if major == SIMPLE and CBOR_FALSE <= extra <= CBOR_NULL:
        return None if extra == CBOR_NULL else extra == CBOR_TRUE
    if extra >= 24:
        number = 0
        for index in range(1U << (extra - 24)):
            number = number << 8 | take(source, 1)[0]
    if major == UNSIGNED:
        return number
    if major == NEGATIVE:
        return ~<object>number
    if major == BYTES:
        return PyBytes_FromStringAndSize(<char*>take(source, number), number)
    if major == TEXT:
        return PyUnicode_DecodeUTF8(<char*>take(source, number), number, NULL)
    if major == ARRAY:
        return [read(source, depth - 1) for index in range(number)]
    if major != MAP:
        raise ValueError
    fields = {}
    for index in range(number):
        key = read(source, depth - 1)
        if type(key) is not str:
            raise ValueError
        fields[key] = read(source, depth - 1)
    if <uint64_t>len(fields) != number:  # a duplicate key
        raise ValueError
    return fields


def encode(value, int max_depth):
    cdef Cursor out = Cursor(NULL, 0, 0)
    try:
        write(&out, value, max_depth)
        return PyBytes_FromStringAndSize(<char*>out.data, out.at)
    except (ValueError, OverflowError):
        return None
    finally:
        PyMem_Free(out.data)


cdef int put(Cursor* out, uint8_t major, uint64_t number, const char* content) except -1:
    """Write an item's head, followed by `number` bytes of `content` if there is any."""
    cdef size_t needed = out.at + 9 + (number if content != NULL else 0)
    cdef int scale = (number >> 8 != 0) + (number >> 16 != 0) + (number >> 32 != 0), index
    cdef void* grown
    if needed > out.size:
        grown = PyMem_Realloc(out.data, 2 * needed + 256)
        if grown == NULL:
            raise MemoryError
        out.data, out.size = <uint8_t*>grown, 2 * needed + 256
    out.data[out.at] = major << 5 | (<int>number if number < 24 else 24 + scale)
    out.at += 1
    if number >= 24:
        for index in range((1 << scale) - 1, -1, -1):
            out.data[out.at] = <uint8_t>(number >> 8 * index)
            out.at += 1
    if content != NULL:
        memcpy(out.data + out.at, content, number)
        out.at += number
    return 0


cdef int write(Cursor* out, value, int depth) except -1:
    cdef Py_ssize_t size
    cdef const char* text
    cdef int64_t number
    if depth <= 0:
        raise ValueError
    if type(value) is str:
        text = PyUnicode_AsUTF8AndSize(value, &size)
        put(out, TEXT, size, text)
    elif type(value) is int:
        number = value
        put(out, NEGATIVE if number < 0 else UNSIGNED, ~number if number < 0 else number, NULL)
    elif type(value) is bytes:
        put(out, BYTES, len(<bytes>value), <bytes>value)
    elif type(value) is dict:
        put(out, MAP, len(<dict>value), NULL)
        for key, item in (<dict>value).items():
            write(out, key, depth - 1)
            write(out, item, depth - 1)
    elif type(value) is list or type(value) is tuple:
        put(out, ARRAY, len(value), NULL)
        for item in value:
            write(out, item, depth - 1)
    elif value is None or value is True or value is False:
        put(out, SIMPLE, CBOR_NULL if value is None else CBOR_TRUE if value is True else CBOR_FALSE, NULL)
    else:
        raise ValueError
    return 0
