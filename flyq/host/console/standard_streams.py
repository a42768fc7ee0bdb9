"""Handles standard streams that are closed, unbuffered or not UTF-8."""

from __future__ import annotations

import errno
import io
import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


class _WholeWrites(io.FileIO):
    """An unbuffered file whose `write` takes all of the data or raises, like that of a buffered file."""

    def write(self, data: ReadableBuffer, /) -> int:
        whole = rest = memoryview(data).cast("B")
        while rest:
            written: int | None = super().write(rest)
            if written is None:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            rest = rest[written:]
        return len(whole)


def occupy_standard_streams() -> None:
    """Open the null device for each closed standard stream.

    Otherwise a socket could get that descriptor number and receive writes meant for the stream.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest free number, which is this one
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115 - stays open until exit


def complete_short_writes() -> None:
    """With `PYTHONUNBUFFERED`, standard output would drop the rest of a write that a signal or a full disk ends."""
    stream = sys.stdout
    if isinstance(stream, io.TextIOWrapper) and isinstance(stream.buffer, io.FileIO):
        file = _WholeWrites(stream.fileno(), "w", closefd=False)
        sys.stdout = io.TextIOWrapper(file, stream.encoding, stream.errors, write_through=True)


def configure_output_encoding() -> None:
    """Make any text printable: files and pipes get UTF-8, and a terminal gets escapes for what its encoding lacks."""
    stream = sys.stdout
    if isinstance(stream, io.TextIOWrapper):
        if stream.isatty():
            stream.reconfigure(errors="backslashreplace")
        else:
            stream.reconfigure(encoding="utf-8", errors="surrogateescape")


def write_lines_at_once() -> None:
    """Keep no complete line of standard output in a buffer, which a kill would lose."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


def write_to_standard_error(line: str) -> None:
    """Bypass `sys.stderr`, which an exiting program may have replaced, or a frozen daemon thread may have locked."""
    with suppress(OSError):
        os.write(2, f"{line}\n".encode(errors="replace"))


def flush_standard_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # an application may have closed or replaced it
            stream.flush()
