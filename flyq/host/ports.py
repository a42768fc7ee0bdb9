"""Finds free ports that local brokers can keep across restarts."""

from __future__ import annotations

import contextlib
import errno
import random
import socket

LOWEST, HIGHEST = 20_000, 32_000
"""Below the ports that the kernel gives to outgoing connections: one of those would be taken while a broker is down."""
_TRIES = 50


def free_ports(count: int) -> list[int]:
    """TCP ports of 127.0.0.1 that nobody listens on. All are held until the last is found, so that none comes twice.
    Raises `OSError` (EADDRNOTAVAIL) when there are too few."""
    found: list[int] = []
    with contextlib.ExitStack() as held:
        for port in random.sample(range(LOWEST, HIGHEST), _TRIES * count):
            candidate = held.enter_context(socket.socket())
            try:
                candidate.bind(("127.0.0.1", port))
            except OSError:
                continue
            found.append(port)
            if len(found) == count:
                return found
    raise OSError(errno.EADDRNOTAVAIL, f"fewer than {count} of the ports from {LOWEST} to {HIGHEST - 1} are free")
