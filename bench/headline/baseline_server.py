"""The baseline for broker throughput: a Python process that only receives, appends and acknowledges.

    python -m bench.headline.baseline_server SIZE PATH

It serves one connection. Messages have SIZE bytes, and an acknowledgement is the 8-byte count of messages so far.
"""

from __future__ import annotations

import os
import socket
import sys

ACK_BYTES = 8
READY_PREFIX = "port "


def _receive_into(connection: socket.socket, buffer: memoryview) -> bool:
    """Fill the buffer. Returns False at the end of the stream."""
    position, size = 0, len(buffer)
    while position < size:
        count = connection.recv_into(buffer[position:])
        if not count:
            return False
        position += count
    return True


def main(size: int, path: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        print(f"{READY_PREFIX}{server.getsockname()[1]}", flush=True)
        connection, _ = server.accept()
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    message, count = memoryview(bytearray(size)), 0
    with connection, open(path, "ab", buffering=0) as file:
        while _receive_into(connection, message):
            if os.writev(file.fileno(), [message]) != size:
                raise OSError("short write")
            count += 1
            connection.sendall(count.to_bytes(ACK_BYTES, "big"))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
