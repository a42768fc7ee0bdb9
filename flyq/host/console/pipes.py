"""Recognizes pipes, and reads their state from the writing end."""

from __future__ import annotations

import fcntl
import os
import select
import stat
import sys
import termios
from typing import IO, Any


def is_pipe(stream: IO[Any]) -> bool:
    try:
        return stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode)
    except (OSError, ValueError):
        return False


def is_stream(path: str) -> bool:
    """Return whether `path` names a pipe or a device such as a terminal. Raises `OSError`."""
    mode = os.stat(path).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISCHR(mode)


def unread_bytes(pipe: IO[Any]) -> int:
    """Return the number of bytes in the pipe. Systems other than Linux may always report 0."""
    try:
        return int.from_bytes(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)), sys.byteorder)
    except OSError:
        return 0


def reader_has_closed(pipe: IO[Any]) -> bool:
    poll = select.poll()
    poll.register(pipe, select.POLLERR | select.POLLHUP)
    return bool(poll.poll(0))
