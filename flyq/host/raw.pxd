"""The meaning in C of the names in `raw.py`, which is itself never compiled."""

from cpython.buffer cimport PyBUF_READ
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize, PyByteArray_GET_SIZE
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.contextvars cimport get_value
from cpython.memoryview cimport PyMemoryView_FromMemory, PyMemoryView_GET_BUFFER
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport int16_t, int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy, memmove
from libc.time cimport time as c_time
from posix.time cimport CLOCK_REALTIME, clock_gettime, timespec

from flyq.host._crc cimport crc_by_instruction, has_crc_instruction
from flyq.host._prefetch cimport PREFETCH
from flyq.host._siphash cimport siphash128

cdef extern from *:
    """
    #define HAS_HINTS 1
    static PyObject* fast_crc;
    static int crc_support = -1;
    #define HAS_CRC_INSTRUCTION() (crc_support < 0 ? (crc_support = has_crc_instruction()) : crc_support)
    """
    const bint HAS_HINTS
    PyObject* fast_crc
    bint HAS_CRC_INSTRUCTION()

ctypedef int64_t i64
ctypedef uint64_t u64
ctypedef const uint8_t* Bytes
ctypedef uint8_t* Output
ctypedef int64_t* Numbers
ctypedef uint64_t* Words
ctypedef bint Flag
ctypedef double Seconds
ctypedef void* ThreadState

cdef extern from "Python.h":
    void* PyList_GET_ITEM(object items, Py_ssize_t index)
    void* PyEval_SaveThread()
    void PyEval_RestoreThread(void* state)
    void PyObject_GC_UnTrack(void* instance)
    int PyByteArray_Resize(object buffer, Py_ssize_t size) except -1


cdef inline Bytes bytes_of(view) except? NULL:
    if type(view) is not memoryview:
        raise TypeError("expected a memoryview")
    cdef Py_buffer* buffer = PyMemoryView_GET_BUFFER(view)
    if buffer.ndim != 1 or buffer.itemsize != 1 or buffer.strides[0] != 1:
        raise TypeError("expected a contiguous buffer of bytes")
    return <Bytes>buffer.buf


cdef inline Numbers numbers_of(bytearray buffer) noexcept:
    return <Numbers>PyByteArray_AS_STRING(buffer)


cdef inline Numbers numbers_from(Numbers numbers, i64 first) noexcept nogil:
    return numbers + first


cdef inline Words words_of(view) except? NULL:
    cdef Bytes data = bytes_of(view)
    if PyMemoryView_GET_BUFFER(view).readonly:
        raise TypeError("expected a writable buffer")
    return <Words>data


cdef inline Output output_of(bytearray buffer) noexcept:
    return <Output>PyByteArray_AS_STRING(buffer)


cdef inline i64 i16_at(Bytes data, i64 at) noexcept nogil:
    return <int16_t>(data[at] << 8 | data[at + 1])


cdef inline i64 i32_at(Bytes data, i64 at) noexcept nogil:
    data += at  # with constant indexes, the compiler makes this one load
    return <int32_t>(<uint32_t>data[0] << 24 | <uint32_t>data[1] << 16 | <uint32_t>data[2] << 8 | data[3])


cdef inline i64 u32_at(Bytes data, i64 at) noexcept nogil:
    return <uint32_t>i32_at(data, at)


cdef inline i64 i64_at(Bytes data, i64 at) noexcept nogil:
    return <i64>(<u64>i32_at(data, at) << 32 | <uint32_t>i32_at(data, at + 4))


cdef inline i64 little_i32_at(Bytes data, i64 at) noexcept nogil:
    data += at
    return <int32_t>(<uint32_t>data[3] << 24 | <uint32_t>data[2] << 16 | <uint32_t>data[1] << 8 | data[0])


cdef inline i64 little_i64_at(Bytes data, i64 at) noexcept nogil:
    return <i64>(<u64>little_i32_at(data, at + 4) << 32 | <uint32_t>little_i32_at(data, at))


cdef inline bytes bytes_at(Bytes data, i64 at, i64 size):
    return PyBytes_FromStringAndSize(<const char*>data + at, size)


cdef inline str text_at(Bytes data, i64 at, i64 size):
    return PyUnicode_DecodeUTF8(<const char*>data + at, size, NULL)


cdef inline bint are_equal(Bytes first, i64 first_at, Bytes second, i64 second_at, i64 size) noexcept nogil:
    first += first_at
    second += second_at
    if 8 <= size <= 16:  # two overlapping loads cost less than a call
        return memcmp(first, second, 8) == 0 and memcmp(first + size - 8, second + size - 8, 8) == 0
    if 4 <= size < 8:
        return memcmp(first, second, 4) == 0 and memcmp(first + size - 4, second + size - 4, 4) == 0
    return memcmp(first, second, size) == 0


cdef inline bint is_utf8(Bytes data, i64 at, i64 size) noexcept nogil:
    cdef i64 end = at + size
    cdef int first, following, point, _
    while at < end:
        first = data[at]
        at += 1
        if first < 0x80:
            continue
        following = 1 + (first >= 0xE0) + (first >= 0xF0)
        if not 0xC2 <= first <= 0xF4 or following > end - at:
            return False
        point = first & (0x3F >> following)
        for _ in range(following):
            if data[at] >> 6 != 2:
                return False
            point = point << 6 | data[at] & 0x3F
            at += 1
        # Reject overlong encodings, surrogates and code points beyond Unicode.
        if point < 1 << (5 * following + 1) or 0xD800 <= point <= 0xDFFF or point > 0x10FFFF:
            return False
    return True


cdef inline void copy(Output out, i64 to, Bytes data, i64 at, i64 size) noexcept nogil:
    memmove(out + to, data + at, size)


cdef inline void set_i32(Output out, i64 at, i64 value) noexcept nogil:
    out += at
    out[0], out[1], out[2], out[3] = value >> 24, value >> 16, value >> 8, value


cdef inline void set_i64(Output out, i64 at, i64 value) noexcept nogil:
    set_i32(out, at, value >> 32)
    set_i32(out, at + 4, value)


cdef inline void set_little_i32(Output out, i64 at, i64 value) noexcept nogil:
    out += at
    out[0], out[1], out[2], out[3] = value, value >> 8, value >> 16, value >> 24


cdef inline void set_little_i64(Output out, i64 at, i64 value) noexcept nogil:
    set_little_i32(out, at, value)
    set_little_i32(out, at + 4, value >> 32)


cdef inline void keyed_hash(Words out, i64 index, Bytes secret, Bytes data, i64 at, i64 size) noexcept nogil:
    siphash128(secret, data + at, size, out + index)


cdef inline ThreadState release_gil(bint is_worthwhile) noexcept:
    return PyEval_SaveThread() if is_worthwhile else NULL


cdef inline void acquire_gil(ThreadState state) noexcept:
    if state != NULL:
        PyEval_RestoreThread(state)


cdef inline void prefetch_word(Words words, i64 index) noexcept nogil:
    PREFETCH(words + index)


cdef inline void prefetch(Bytes data, i64 at, i64 size) noexcept nogil:
    cdef i64 line
    PREFETCH(data + at)
    PREFETCH(data + at + 64)
    for line in range(2, min((size >> 6) + 2, 8)):
        PREFETCH(data + at + 64 * line)


cdef inline void prefetch_item(list items, i64 index) noexcept:
    if index < len(items):
        prefetch(<Bytes>PyList_GET_ITEM(items, index), 0, 128)


cdef inline i64 crc32c_at(Bytes data, i64 at, i64 size) except -1:
    global fast_crc
    if size <= 2048 and HAS_CRC_INSTRUCTION():  # above this, the vector code of fastcrc is faster
        return crc_by_instruction(data + at, size)
    if fast_crc == NULL:
        from fastcrc.crc32 import iscsi
        Py_INCREF(iscsi)
        fast_crc = <PyObject*>iscsi
    return (<object>fast_crc)(PyMemoryView_FromMemory(<char*>data + at, size, PyBUF_READ))


cdef inline i64 crc32c(bytes data) except -1:
    return crc32c_at(data, 0, len(data))


cdef inline void untrack(instance) noexcept:
    PyObject_GC_UnTrack(<void*>instance)


cdef inline Seconds clock_seconds(i64 clock) except -1:
    cdef timespec now
    if clock_gettime(clock, &now):
        raise OSError("cannot read the system clock")
    return now.tv_sec + now.tv_nsec * 1e-9


cdef inline i64 wall_ms() noexcept:
    cdef timespec now
    clock_gettime(CLOCK_REALTIME, &now)
    return <i64>now.tv_sec * 1000 + now.tv_nsec // 1000000


cdef inline bytearray new_buffer(i64 size):
    return PyByteArray_FromStringAndSize(NULL, size)


cdef inline i64 order(bytes first, bytes second) except? -1:
    cdef i64 difference = memcmp(<const char*>first, <const char*>second, min(len(first), len(second)))
    return difference if difference else len(first) - len(second)


cdef extern from *:
    """
    #include <pthread.h>
    #define AS_BYTEARRAY(buffer) ((PyByteArrayObject*)(buffer))
    #define CAPACITY(b) (AS_BYTEARRAY(b)->ob_alloc - (AS_BYTEARRAY(b)->ob_start - AS_BYTEARRAY(b)->ob_bytes) - 1)
    #define SET_SIZE(buffer, size) Py_SET_SIZE((PyVarObject*)(buffer), size)
    #define CURRENT_CONTEXT() (PyThreadState_Get()->context)
    #define REFERENT(reference) (((PyWeakReference*)(reference))->wr_object)
    static int forks = -1;
    static inline void count_fork(void) { forks++; }
    static inline int fork_count(void) {
        if (forks < 0 && pthread_atfork(NULL, NULL, count_fork) == 0) forks = 0;
        return forks;
    }
    """
    i64 CAPACITY(bytearray buffer)
    void SET_SIZE(bytearray buffer, i64 size)
    PyObject* CURRENT_CONTEXT()
    PyObject* REFERENT(object reference)
    int fork_count()
    object PyWeakref_NewRef(object referent, PyObject* callback)
    bint PyWeakref_CheckRef(object item)


cdef inline bytearray reserved_buffer(i64 capacity):
    cdef bytearray buffer = PyByteArray_FromStringAndSize(NULL, capacity)
    if capacity:
        SET_SIZE(buffer, 0)
        PyByteArray_AS_STRING(buffer)[0] = 0
    return buffer


cdef inline char* _appended(bytearray buffer, i64 size) except NULL:
    """Lengthen the buffer, and return the start of the new bytes. `PyByteArray_Resize` would free a large reserve."""
    cdef i64 end = len(buffer) + size
    if end <= CAPACITY(buffer):
        SET_SIZE(buffer, end)
        PyByteArray_AS_STRING(buffer)[end] = 0
    else:
        PyByteArray_Resize(buffer, end)
    return PyByteArray_AS_STRING(buffer) + end - size


cdef inline int append(bytearray buffer, bytes data) except -1:
    cdef i64 size = len(data)
    memcpy(_appended(buffer, size), <const char*>data, size)
    return 0


cdef inline int append_buffer(bytearray buffer, bytearray data) except -1:
    cdef i64 size = len(data)
    cdef char* target = _appended(buffer, size)
    memcpy(target, PyByteArray_AS_STRING(data), size)
    return 0


cdef inline int append_number(bytearray buffer, i64 value, i64 size) except -1:
    cdef char* target = _appended(buffer, size)
    cdef i64 at
    for at in range(size):
        target[at] = <char>(value >> 8 * (size - 1 - at))
    return 0


cdef inline int append_little_i64(bytearray buffer, i64 value, i64 times) except -1:
    cdef char* target = _appended(buffer, 8 * max(times, 0))
    cdef char[8] encoded
    cdef i64 at
    for at in range(8):
        encoded[at] = <char>(<u64>value >> 8 * at)
    for at in range(times):
        memcpy(target + 8 * at, encoded, 8)
    return 0


cdef inline char* _copy(char* target, bytes data) noexcept:
    memcpy(target, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))
    return target + PyBytes_GET_SIZE(data)


cdef inline bytes concat(bytes first, bytes second, bytes third, bytes fourth):
    cdef bytes result = PyBytes_FromStringAndSize(NULL, len(first) + len(second) + len(third) + len(fourth))
    _copy(_copy(_copy(_copy(PyBytes_AS_STRING(result), first), second), third), fourth)
    return result


cdef inline object context_value(variable):
    return get_value(variable)


cdef inline object context_mark():
    return None if CURRENT_CONTEXT() == NULL else PyWeakref_NewRef(<object>CURRENT_CONTEXT(), NULL)


cdef inline bint is_marked_context(mark) noexcept:
    return PyWeakref_CheckRef(mark) and REFERENT(mark) == CURRENT_CONTEXT()


cdef inline i64 fork_mark() except -1:
    if fork_count() < 0:
        raise MemoryError
    return fork_count()


cdef inline i64 second_mark() noexcept:
    return c_time(NULL)
