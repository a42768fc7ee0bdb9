"""Read record data from arguments, or stream it from standard input or a file without blocking the event loop.

A daemon thread reads the raw file, because an executor thread blocked on a terminal would prevent exit on Ctrl-C.
"""

from __future__ import annotations

import asyncio
import io
import os
import sys
import threading
from collections.abc import AsyncIterator
from typing import cast

from flyq.model.errors import UsageError
from flyq.model.limits import KIB

CHUNK = 256 * KIB
_READ_AHEAD_CHUNKS = 4
"""Maximum number of chunks read ahead of the event loop."""


def open_input(path: str | None) -> io.RawIOBase:
    """Open `path` unbuffered; None or `-` means standard input. Raises `UsageError` if it cannot be opened."""
    if path is None or path == "-":
        return _raw_stdin()
    try:
        return open(path, "rb", buffering=0)
    except OSError as error:
        raise UsageError(f"input file {path} cannot be read: {error.strerror}") from None


async def chunks(source: io.RawIOBase) -> AsyncIterator[bytes]:
    """Yield data as it arrives, then close `source` unless it is standard input. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[bytes | OSError] = asyncio.Queue()
    free_slots = threading.Semaphore(_READ_AHEAD_CHUNKS)
    stopped = threading.Event()

    def read() -> None:
        try:
            while not stopped.is_set():
                free_slots.acquire()
                item = _next_item(source)
                loop.call_soon_threadsafe(queue.put_nowait, item)
                if not item or isinstance(item, OSError):
                    return
        except RuntimeError:
            return  # the event loop is closed
        finally:
            if source is not _raw_stdin():
                source.close()

    threading.Thread(target=read, name="flyq-input", daemon=True).start()
    try:
        while True:
            item = await queue.get()
            if isinstance(item, OSError):
                raise item
            if not item:
                return
            yield item
            free_slots.release()
    finally:
        stopped.set()
        free_slots.release()


def _raw_stdin() -> io.RawIOBase:
    return cast(io.RawIOBase, getattr(sys.stdin.buffer, "raw", sys.stdin.buffer))


def _next_item(source: io.RawIOBase) -> bytes | OSError:
    try:
        return source.read(CHUNK) or b""
    except OSError as error:
        error.filename = "standard input" if source is _raw_stdin() else getattr(source, "name", None)
        return error


def argument_bytes(text: str) -> bytes:
    """Return the original bytes of a command-line argument, even if they are not valid text."""
    return os.fsencode(text)


def parse_header(text: str) -> tuple[str, bytes | None]:
    """Parse `name=value`. A name alone has a null value. Raises `UsageError`."""
    name, separator, value = text.partition("=")
    if not name:
        raise UsageError(f"a header must be name=value, not {text!r}")
    return name, value.encode("utf-8", "surrogateescape") if separator else None
