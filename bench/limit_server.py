"""The server process of the `limit` benchmarks: the best that a Python broker could do, without any protocol.

Messages have a fixed size that both sides know. An acknowledgement is the 8-byte count of messages so far.

    python -m bench.limit_server sink|append|append-fsync SIZE PATH
    python -m bench.limit_server source SIZE PATH

`sink` only receives. `append` also appends to PATH. `append-fsync` acknowledges only messages covered by an fdatasync,
which a thread calls as often as it can (once per message if only one is in flight). `source` sends PATH from the page
cache on each request.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import closing

ACK_BYTES = 8
READY = "port "


def _receive(connection: socket.socket, buffer: memoryview) -> bool:
    """Fill the buffer; False at the end of the stream."""
    at, size = 0, len(buffer)
    while at < size:
        count = connection.recv_into(buffer[at:])
        if not count:
            return False
        at += count
    return True


def serve_messages(connection: socket.socket, size: int, took: Callable[[memoryview, int], None]) -> None:
    """Hand over every message, with the number of all so far, until the stream ends."""
    buffer = memoryview(bytearray(size))
    count = 0
    while _receive(connection, buffer):
        count += 1
        took(buffer, count)


def write(file: int, message: memoryview) -> None:
    """Append all of it."""
    if os.writev(file, [message]) != len(message):
        raise OSError("short write")


class GroupSync:
    """Forces a file to disk in a thread; one fdatasync covers all that was written before it began."""

    def __init__(self, file: int, done: Callable[[int], None]) -> None:
        self._file = file
        self._done = done
        self._written = 0
        self._ended = False
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def wrote(self, count: int) -> None:
        """`count` messages are written so far."""
        with self._changed:
            self._written = count
            self._changed.notify()

    def close(self) -> None:
        """Wait for the thread's end."""
        with self._changed:
            self._ended = True
            self._changed.notify()
        self._thread.join()

    def _run(self) -> None:
        covered = 0
        while True:
            with self._changed:
                while self._written == covered and not self._ended:
                    self._changed.wait()
                if self._written == covered:
                    return
                covered = self._written
            os.fdatasync(self._file)
            self._done(covered)


def _append(connection: socket.socket, size: int, path: str, fsync: bool) -> None:
    def acknowledge(count: int) -> None:
        connection.sendall(count.to_bytes(ACK_BYTES, "big"))

    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
    try:
        if not fsync:

            def took(message: memoryview, count: int) -> None:
                write(file, message)
                acknowledge(count)

            serve_messages(connection, size, took)
            return
        with closing(GroupSync(file, acknowledge)) as group:

            def took_fsync(message: memoryview, count: int) -> None:
                write(file, message)
                group.wrote(count)

            serve_messages(connection, size, took_fsync)
    finally:
        os.close(file)


def _source(connection: socket.socket, path: str) -> None:
    file = os.open(path, os.O_RDONLY)
    try:
        length = os.fstat(file).st_size
        while connection.recv(ACK_BYTES):
            at = 0
            while at < length:
                at += os.sendfile(connection.fileno(), file, at, length - at)
    finally:
        os.close(file)


def accept() -> socket.socket:
    """One connection to a free port of 127.0.0.1; prints which."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        print(f"{READY}{server.getsockname()[1]}", flush=True)
        connection, _ = server.accept()
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def main(mode: str, size: int, path: str) -> None:
    """Serve one connection."""
    with accept() as connection:
        if mode == "source":
            _source(connection, path)
        elif mode == "sink":
            serve_messages(connection, size, lambda _, count: connection.sendall(count.to_bytes(ACK_BYTES, "big")))
        else:
            _append(connection, size, path, fsync=mode == "append-fsync")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
