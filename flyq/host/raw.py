"""Machine types and unchecked reads, for modules that Cython compiles from their Python source.

`raw.pxd` gives each name its meaning in C. There, nothing checks a position, so callers must.
"""

from __future__ import annotations

import codecs
import hashlib
import os
import struct
import time
from contextvars import ContextVar
from functools import partial
from typing import Any, TypeAlias

from fastcrc.crc32 import iscsi

from flyq.host.clock import boot_time

i64: TypeAlias = int
u64: TypeAlias = int
Flag: TypeAlias = bool
Seconds: TypeAlias = float
Bytes: TypeAlias = bytes | bytearray | memoryview
"""Compiled, a pointer: keep a reference to the object that it came from."""
Output: TypeAlias = bytearray
"""Compiled, a pointer: the buffer must not be resized while this is in use."""
Numbers: TypeAlias = memoryview
"""Signed 64-bit numbers."""
Words: TypeAlias = memoryview
"""Unsigned 64-bit numbers."""
ThreadState: TypeAlias = object

HAS_HINTS: bool = False
"""Whether `untrack` and the `prefetch` functions have an effect. Interpreted, it saves calling them."""

_I16, _I32, _I64, _I32_LE, _I64_LE = (struct.Struct(code).unpack_from for code in (">h", ">i", ">q", "<i", "<q"))
_TWO_WORDS = struct.Struct("<QQ").unpack
_TEXT_PIECE = 65_536
_time_ns = partial(time.time_ns)  # like the compiled clock, out of the reach of mocks


def bytes_of(view: memoryview) -> Bytes:
    if view.ndim != 1 or view.itemsize != 1 or not view.contiguous:
        raise TypeError("expected a contiguous buffer of bytes")
    return view


def numbers_of(buffer: bytearray) -> Numbers:
    return memoryview(buffer).cast("q")


def numbers_from(numbers: Numbers, first: int) -> Numbers:
    return numbers[first:]


def words_of(view: memoryview) -> Words:
    if view.readonly:
        raise TypeError("expected a writable buffer")
    return view.cast("Q")


def output_of(buffer: bytearray) -> Output:
    return buffer


def i16_at(data: Bytes, at: int) -> int:
    return _I16(data, at)[0]  # type: ignore[no-any-return]


def i32_at(data: Bytes, at: int) -> int:
    return _I32(data, at)[0]  # type: ignore[no-any-return]


def u32_at(data: Bytes, at: int) -> int:
    return i32_at(data, at) & 0xFFFFFFFF


def i64_at(data: Bytes, at: int) -> int:
    return _I64(data, at)[0]  # type: ignore[no-any-return]


def little_i32_at(data: Bytes, at: int) -> int:
    return _I32_LE(data, at)[0]  # type: ignore[no-any-return]


def little_i64_at(data: Bytes, at: int) -> int:
    return _I64_LE(data, at)[0]  # type: ignore[no-any-return]


def bytes_at(data: Bytes, at: int, size: int) -> bytes:
    piece = data[at : at + size]
    return piece.tobytes() if type(piece) is memoryview else bytes(piece)  # the method is faster


def text_at(data: Bytes, at: int, size: int) -> str:
    return str(data[at : at + size], "utf-8")


def are_equal(first: Bytes, first_at: int, second: Bytes, second_at: int, size: int) -> bool:
    return first[first_at : first_at + size] == second[second_at : second_at + size]


def is_utf8(data: Bytes, at: int, size: int) -> bool:
    end = at + size
    if size <= _TEXT_PIECE and type(data) is memoryview and data[at:end].tobytes().isascii():
        return True
    try:
        while end - at > _TEXT_PIECE:  # long text is not copied at once
            at += codecs.utf_8_decode(data[at : at + _TEXT_PIECE])[1]
        str(data[at:end], "utf-8")
    except UnicodeDecodeError:
        return False
    return True


def copy(out: Output, to: int, data: Bytes, at: int, size: int) -> None:
    """The two ranges may overlap. Like the `set_` functions, this needs room in `out`."""
    memoryview(out)[to : to + size] = data[at : at + size]  # a bytearray would copy the source first


def set_i32(out: Output, at: int, value: int) -> None:
    """Write the low 32 bits."""
    out[at : at + 4] = (value & 0xFFFFFFFF).to_bytes(4)


def set_i64(out: Output, at: int, value: int) -> None:
    out[at : at + 8] = value.to_bytes(8, signed=True)


def set_little_i32(out: Output, at: int, value: int) -> None:
    out[at : at + 4] = value.to_bytes(4, "little", signed=True)


def set_little_i64(out: Output, at: int, value: int) -> None:
    out[at : at + 8] = value.to_bytes(8, "little", signed=True)


def keyed_hash(out: Words, index: int, secret: Bytes, data: Bytes, at: int, size: int) -> None:
    """Write two words, for which nobody can find a collision without the 16 bytes of `secret`.

    Compiled, this is SipHash-2-4 instead of BLAKE2s, so the result must not leave the process.
    """
    digest = hashlib.blake2s(data[at : at + size], digest_size=16, salt=secret[:8], person=secret[8:]).digest()
    out[index], out[index + 1] = _TWO_WORDS(digest)


def release_gil(is_worthwhile: bool) -> ThreadState:
    """Compiled, let other threads run. Until `acquire_gil`, call only functions that are declared `nogil`."""


def acquire_gil(state: ThreadState) -> None:
    """Undo `release_gil`."""


def prefetch_word(words: Words, index: int) -> None:
    """Compiled, start to load this word into the CPU's cache."""


def prefetch(data: Bytes, at: int, size: int) -> None:
    """Compiled, start to load these bytes into the CPU's cache."""


def prefetch_item(items: list[Any], index: int) -> None:
    """The same for the start of a list's item, if it exists."""


def crc32c_at(data: Bytes, at: int, size: int) -> int:
    return iscsi(data[at : at + size])


def crc32c(data: bytes) -> int:
    return iscsi(data)


def untrack(instance: object) -> None:
    """Compiled, hide a container that cannot be part of a cycle from the garbage collector."""


def wall_ms() -> int:
    return _time_ns() // 1_000_000


def clock_seconds(clock: int) -> float:
    return time.clock_gettime(clock)


def new_buffer(size: int) -> bytearray:
    """Compiled, the memory is not cleared."""
    return bytearray(size)


def order(first: bytes, second: bytes) -> int:
    """Return a negative number if `first` sorts before `second`, 0 if they are equal, and else a positive number."""
    return -1 if first < second else first != second


def reserved_buffer(capacity: int) -> bytearray:
    """Return an empty buffer. Compiled, the `append` functions then fill `capacity` bytes without reallocating."""
    return bytearray()


def append(buffer: bytearray, data: bytes) -> None:
    buffer += data


def append_buffer(buffer: bytearray, data: bytearray) -> None:
    buffer += data


def append_number(buffer: bytearray, value: int, size: int) -> None:
    """Append an unsigned number of `size` bytes, at most 7, in big-endian order."""
    buffer += value.to_bytes(size)


def append_little_i64(buffer: bytearray, value: int, times: int) -> None:
    buffer += value.to_bytes(8, "little", signed=True) * times


def concat(first: bytes, second: bytes, third: bytes, fourth: bytes) -> bytes:
    return b"".join((first, second, third, fourth))


def context_value(variable: ContextVar[Any]) -> Any:
    """Return the value of a variable that has a default."""
    return variable.get()


def context_mark() -> object:
    """Return a mark for `is_marked_context`. It does not keep the current `contextvars.Context` alive."""
    return None


def is_marked_context(mark: object) -> bool:
    """Return whether the current context is known to be that of the mark. Interpreted, that is never known."""
    return False


def fork_mark() -> int:
    """Return a number that differs in a child process, even if C code has forked it."""
    return os.getpid()


def second_mark() -> int:
    """Return a number that changes every second. Compiled, that costs a fraction of reading a clock."""
    return int(boot_time())
