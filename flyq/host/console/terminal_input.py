"""Unbuffered input from a terminal, which leaves later lines to the next command."""

from __future__ import annotations

import fcntl
import os
import select
import sys
import termios

_MAX_LINE_BYTES = 4096


def wait_for_input(terminal: int, seconds: float) -> int | None:
    """Return the number of bytes that can be read: 0 at the end of input, and None if nothing arrives in time."""
    if not select.select([terminal], [], [], seconds)[0]:
        return None
    return int.from_bytes(fcntl.ioctl(terminal, termios.FIONREAD, bytes(4)), sys.byteorder)


def read_line(terminal: int) -> bytes:
    """Wait for one line and return it. Raises `OSError`."""
    return os.read(terminal, _MAX_LINE_BYTES)
