"""A subprocess that handles one request at a time, for work that may use too much time or memory.

It inherits no threads, open files or secrets. The caller terminates it when a request times out.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Sequence

from flyq.host.interpreter import module_command, module_environment

_SIZE = struct.Struct(">Q")


class Helper:
    """A helper process, for one thread at a time. After an error it is unusable, and the caller must call `end`."""

    def __init__(self, module: str, arguments: Sequence[str]) -> None:
        """Start `python -m module arguments`, which calls `answer`. Raises `OSError`."""
        ours, theirs = socket.socketpair()
        try:
            self._process = subprocess.Popen(
                [*module_command(module), *arguments],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=module_environment(),
                start_new_session=True,
            )
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
        self._socket = ours

    def ask(self, question: bytes, seconds: float) -> bytes:
        """Return the response to a request. Raises `TimeoutError`, or `EOFError` or `OSError` if the helper exited."""
        deadline = time.monotonic() + seconds
        self._socket.settimeout(seconds)
        self._socket.sendall(_SIZE.pack(len(question)) + question)
        size = _SIZE.unpack(self._receive(_SIZE.size, deadline))[0]
        return self._receive(size, deadline)

    def _receive(self, size: int, deadline: float) -> bytes:
        received = bytearray()
        while len(received) < size:
            left = deadline - time.monotonic()
            if left <= 0:
                raise TimeoutError
            self._socket.settimeout(left)
            part = self._socket.recv(min(size - len(received), 65_536))
            if not part:
                raise EOFError
            received += part
        return bytes(received)

    def end(self) -> None:
        """Kill the process and wait for it to exit."""
        self._socket.close()
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        self._process.wait()


def answer(handle: Callable[[bytes], bytes], seconds: float, memory: int) -> None:
    """Serve requests in the helper process until the parent closes the connection.

    The process terminates if a request takes much longer than `seconds`, even if the parent is gone. On Linux,
    allocating more than `memory` additional bytes raises `MemoryError`.
    """
    with socket.socket(fileno=os.dup(0)) as asked:
        nothing = os.open(os.devnull, os.O_RDWR)
        os.dup2(nothing, 0)  # code that reads standard input must not consume requests
        os.close(nothing)
        _limit_memory(memory)
        while True:
            head = _exactly(asked, _SIZE.size)
            if head is None:
                return
            question = _exactly(asked, _SIZE.unpack(head)[0])
            if question is None:
                return
            signal.setitimer(signal.ITIMER_REAL, 2 * seconds + 1)  # by default, SIGALRM terminates the process
            reply = handle(question)
            signal.setitimer(signal.ITIMER_REAL, 0)
            asked.sendall(_SIZE.pack(len(reply)) + reply)


def _exactly(source: socket.socket, size: int) -> bytes | None:
    received = bytearray()
    while len(received) < size:
        part = source.recv(min(size - len(received), 1 << 20))
        if not part:
            return None
        received += part
    return bytes(received)


def _limit_memory(more: int) -> None:
    """Limit the address space, which is what the kernel can enforce, to its current size plus `more` bytes."""
    try:
        with open("/proc/self/statm", encoding="ascii") as file:
            taken = int(file.read().split()[0]) * resource.getpagesize()
    except (OSError, ValueError, IndexError):
        return
    hard = resource.getrlimit(resource.RLIMIT_AS)[1]
    limit = taken + more if hard == resource.RLIM_INFINITY else min(taken + more, hard)
    resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
