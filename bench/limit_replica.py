"""The leader in the three-node `limit` benchmarks: receives, appends and forwards messages to two followers.

The followers run `bench.limit_server append` or `append-fsync`. A message is acknowledged once two of the three
processes have it.

    python -m bench.limit_replica append|append-fsync SIZE PATH PORT PORT
"""

from __future__ import annotations

import functools
import os
import socket
import sys
import threading
from contextlib import ExitStack, closing

from bench.limit_server import ACK_BYTES, GroupSync, accept, serve_messages, write


class Majority:
    """How many messages each of the three has. Tells the client as soon as two have more; any thread may say."""

    def __init__(self, client: socket.socket) -> None:
        self._client = client
        self._held = [0, 0, 0]
        self._told = 0
        self._lock = threading.Lock()

    def has(self, member: int, count: int) -> None:
        """Member 0 is this process."""
        with self._lock:
            self._held[member] = count
            held_by_two = sorted(self._held)[1]
            if held_by_two > self._told:
                self._told = held_by_two
                self._client.sendall(held_by_two.to_bytes(ACK_BYTES, "big"))


def listen(follower: socket.socket, member: int, majority: Majority) -> None:
    """What a follower acknowledges, until it goes away."""
    buffer = bytearray()
    while data := follower.recv(ACK_BYTES * 1024):
        buffer += data
        if whole := len(buffer) // ACK_BYTES * ACK_BYTES:
            majority.has(member, int.from_bytes(buffer[whole - ACK_BYTES : whole], "big"))
            del buffer[:whole]


def main(mode: str, size: int, path: str, *ports: int) -> None:
    """Serve one connection on a free port of 127.0.0.1, and print which."""
    with ExitStack() as stack:
        followers = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for port in ports]
        client = stack.enter_context(accept())
        majority = Majority(client)
        for member, follower in enumerate(followers, 1):
            follower.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=listen, args=(follower, member, majority), daemon=True).start()
        file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
        stack.callback(os.close, file)
        written = functools.partial(majority.has, 0)
        if mode == "append-fsync":
            written = stack.enter_context(closing(GroupSync(file, written))).wrote

        def took(message: memoryview, count: int) -> None:
            for follower in followers:
                follower.sendall(message)
            write(file, message)
            written(count)

        serve_messages(client, size, took)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3], *map(int, sys.argv[4:]))
