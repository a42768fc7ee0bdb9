"""Machine types and unchecked reads, for modules that Cython compiles from their Python source.

`raw.pxd` gives each name its meaning in C. There, nothing checks a position, so callers must.
"""

from __future__ import annotations

import struct
import time
from typing import Any, TypeAlias

from fastcrc.crc32 import iscsi

i64: TypeAlias = int
u64: TypeAlias = int
Bytes: TypeAlias = bytes | memoryview
"""Compiled, a pointer: keep a reference to the object that it came from."""
Numbers: TypeAlias = memoryview

_I16, _I32, _I64, _I32_LE, _I64_LE = (struct.Struct(code).unpack_from for code in (">h", ">i", ">q", "<i", "<q"))


def bytes_of(view: memoryview) -> Bytes:
    if view.ndim != 1 or view.itemsize != 1 or not view.contiguous:
        raise TypeError("expected a contiguous buffer of bytes")
    return view


def numbers_of(buffer: bytearray) -> Numbers:
    return memoryview(buffer).cast("q")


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
    return bytes(data[at : at + size])


def text_at(data: Bytes, at: int, size: int) -> str:
    return str(data[at : at + size], "utf-8")


def are_equal(first: Bytes, first_at: int, second: Bytes, second_at: int, size: int) -> bool:
    return first[first_at : first_at + size] == second[second_at : second_at + size]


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
    return time.time_ns() // 1_000_000


def clock_seconds(clock: int) -> float:
    return time.clock_gettime(clock)


def new_buffer(size: int) -> bytearray:
    """Compiled, the memory is not cleared."""
    return bytearray(size)


def put_byte(buffer: bytearray, at: int, value: int) -> None:
    """Like the other writes, this extends a buffer that ends at `at`."""
    buffer[at : at + 1] = (value,)


def put_bytes(buffer: bytearray, at: int, data: bytes | bytearray, size: int) -> None:
    buffer[at : at + size] = data


def extend(buffer: bytearray, data: bytes | bytearray, size: int) -> None:
    buffer += data[:size]


def order(first: bytes, second: bytes) -> int:
    """Return a negative number if `first` sorts before `second`, 0 if they are equal, and else a positive number."""
    return -1 if first < second else first != second
