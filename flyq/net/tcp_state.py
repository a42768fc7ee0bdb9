"""What the kernel knows about a TCP connection whose data has not been read. Only Linux reports it."""

from __future__ import annotations

import select
import socket
import struct
import sys

_POLLRDHUP = getattr(select, "POLLRDHUP", 0)
_LAST_DATA_RECEIVED = struct.Struct("52xI")
"""`tcpi_last_data_recv` in Linux's `struct tcp_info`, in milliseconds."""


def has_closed(descriptor: int) -> bool:
    """Return whether the other side has closed or reset the connection, or False if that is unknown."""
    if not _POLLRDHUP or descriptor < 0:
        return False
    poller = select.poll()
    poller.register(descriptor, _POLLRDHUP)
    return bool(poller.poll(0))


def silent_seconds(sock: socket.socket) -> float:
    """Return the time since the other side last sent data or else connected, or 0 if that is unknown."""
    if sys.platform != "linux":
        return 0.0
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECEIVED.size)
        milliseconds: int = _LAST_DATA_RECEIVED.unpack(info)[0]
    except (OSError, struct.error):  # a sandbox may not implement it
        return 0.0
    return milliseconds / 1000
