"""The `limit` system: the performance of this machine's loopback and disk in a minimal Python program.

The clients use blocking calls, because this process only sends and waits for acknowledgements.
"""

from __future__ import annotations

import os
import socket
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path

import fastcrc

from bench.limit_server import ACK_BYTES, READY, GroupSync
from bench.options import Stop
from bench.process import Child

WINDOW = 8
"""Messages under way at once, unless a workload has another number for FlyQ."""


@asynccontextmanager
async def far_end(mode: str, size: int, directory: Path, source: Path | None = None) -> AsyncIterator[socket.socket]:
    """A connection to a limit process."""
    async with _process("limit_server", mode, size, directory, source=source) as port:
        with _connection(port) as connection:
            yield connection


@asynccontextmanager
async def far_end_of_three(mode: str, size: int, directory: Path) -> AsyncIterator[socket.socket]:
    """A connection to a limit process that sends everything on to two others."""
    async with AsyncExitStack() as stack:
        followers = [await stack.enter_async_context(_process("limit_server", mode, size, directory)) for _ in range(2)]
        port = await stack.enter_async_context(_process("limit_replica", mode, size, directory, *followers))
        yield stack.enter_context(_connection(port))


@asynccontextmanager
async def _process(
    module: str, mode: str, size: int, directory: Path, *ports: int, source: Path | None = None
) -> AsyncIterator[int]:
    """The port that it listens on. What it writes is removed at the end."""
    with tempfile.TemporaryDirectory(prefix="limit-", dir=directory) as own:
        path = source or Path(own) / "log"
        command = (sys.executable, "-m", f"bench.{module}", mode, str(size), str(path), *map(str, ports))
        child = await Child.start(*command, log=Path(own) / "stderr")
        try:
            yield int(await child.line(READY, 30))
        except BaseException:
            await child.kill()
            raise
        await child.stop()


@contextmanager
def _connection(port: int) -> Iterator[socket.socket]:
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield connection


def send_messages(connection: socket.socket, message: bytes, records: int, stop: Stop, window: int = WINDOW) -> None:
    """Send until `stop`, at most `window` messages unacknowledged; then wait for all acknowledgements."""
    sent = acknowledged = 0
    stop.start()
    while stop.take(records):
        while sent - acknowledged >= window:
            acknowledged = _read_count(connection)
        connection.sendall(message)
        sent += 1
    while acknowledged < sent:
        acknowledged = _read_count(connection)


def _read_count(connection: socket.socket) -> int:
    """The newest acknowledgement; waits for one. Several may have come."""
    data = connection.recv(ACK_BYTES * 1024)
    while not data or len(data) % ACK_BYTES:
        more = connection.recv(ACK_BYTES)
        if not more:
            raise RuntimeError("the limit process went away")
        data += more
    return int.from_bytes(data[-ACK_BYTES:], "big")


def round_trips(connection: socket.socket, message: bytes, count: int) -> list[float]:
    """Seconds of each of `count` messages until its acknowledgement, one at a time."""
    times = []
    for _ in range(count):
        begin = time.perf_counter()
        connection.sendall(message)
        _read_count(connection)
        times.append(time.perf_counter() - begin)
    return times


def receive_all(connection: socket.socket, length: int) -> float:
    """Seconds to receive what a `source` sends."""
    buffer = memoryview(bytearray(1 << 20))
    begin = time.perf_counter()
    connection.sendall(b"\0" * ACK_BYTES)
    left = length
    while left:
        count = connection.recv_into(buffer)
        if not count:
            raise RuntimeError("the limit process went away")
        left -= count
    return time.perf_counter() - begin


def append_messages(directory: Path, message: bytes, records: int, stop: Stop, window: int, *, fsync: bool) -> None:
    """Append in this process until `stop`. With `fsync` a thread forces all to disk that was written by then, again
    and again; at most `window` messages wait for it."""
    with new_file(directory) as file:
        if not fsync:
            stop.start()
            while stop.take(records):
                os.writev(file, [message])
            return
        room = threading.Semaphore(window)
        covered = 0

        def on_disk(count: int) -> None:
            nonlocal covered
            room.release(count - covered)
            covered = count

        with closing(GroupSync(file, on_disk)) as group:
            stop.start()
            sent = 0
            while stop.take(records):
                room.acquire()
                os.writev(file, [message])
                sent += 1
                group.wrote(sent)


def checksum_messages(message: bytes, records: int, stop: Stop) -> None:
    """Compute the CRC-32C of a message again and again until `stop`."""
    crc = fastcrc.crc32.iscsi
    stop.start()
    while stop.take(records):
        crc(message)


def sync_times(directory: Path, message: bytes, count: int) -> list[float]:
    """Seconds of each of `count` fdatasyncs, every one after a small append: the disk's own time."""
    times = []
    with new_file(directory) as file:
        for _ in range(count):
            os.writev(file, [message])
            begin = time.perf_counter()
            os.fdatasync(file)
            times.append(time.perf_counter() - begin)
    return times


@contextmanager
def new_file(directory: Path) -> Iterator[int]:
    """A descriptor for appending; the file has no name and goes with the block."""
    file = os.open(directory, os.O_TMPFILE | os.O_WRONLY | os.O_APPEND, 0o600)
    try:
        yield file
    finally:
        os.close(file)
