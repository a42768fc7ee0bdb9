"""The connection limit and TCP options that all client ports share, whatever their protocol."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

from flyq.model.limits import DEAD_CLIENT_SECONDS, MAX_CONNECTIONS

_PROBES = 6
_IDLE = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # macOS uses the second name


class ConnectionLimit:
    """Counts the connections of all client ports. Each `admit`, even a refused one, needs one `release`."""

    def __init__(self, limit: int = MAX_CONNECTIONS) -> None:
        self.limit = limit
        self.open = 0
        self.refused = 0
        self.hosts: dict[int, str] = {}
        """The client's host for each admitted connection, by the connection's `id`."""

    def admit(self, connection: object, transport: asyncio.BaseTransport) -> bool:
        """Count a new connection, and enable keepalive on it. Return False if the caller must close it."""
        self.open += 1
        if self.open > self.limit:
            self.refused += 1
            return False
        self.hosts[id(connection)] = (transport.get_extra_info("peername") or ("an unknown address",))[0]
        if (sock := transport.get_extra_info("socket")) is not None:
            with suppress(OSError):  # the client may have reset the connection already
                _enable_keepalive(sock)
        return True

    def release(self, connection: object) -> None:
        self.hosts.pop(id(connection), None)
        self.open -= 1


def _enable_keepalive(sock: socket.socket) -> None:
    """Make the kernel close the connection once the client's host has not responded for `DEAD_CLIENT_SECONDS`."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = DEAD_CLIENT_SECONDS // 2
    options = {
        _IDLE: idle,
        "TCP_KEEPINTVL": max(1, idle // _PROBES),
        "TCP_KEEPCNT": _PROBES,
        # No probes are sent while a response is unacknowledged, and Linux would retransmit it for 15 minutes.
        "TCP_USER_TIMEOUT": DEAD_CLIENT_SECONDS * 1000,
    }
    for name, value in options.items():
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
