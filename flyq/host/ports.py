"""Finds free ports that local brokers can keep across restarts."""

from __future__ import annotations

import contextlib
import errno
import random
import socket
from collections.abc import Iterator

LOWEST, HIGHEST = 20_000, 32_000
"""The range of ports to choose from. It is below the ephemeral range, so that an outgoing connection cannot take a
broker's port while the broker is down."""
_TRIES = 50
_random = random.SystemRandom()  # parallel test workers often seed the global generator identically


def free_ports(count: int) -> list[int]:
    """Distinct TCP ports of 127.0.0.1 that are neither in use nor reserved. Raises `OSError` if there are too few."""
    with reserved_ports(count) as ports:
        return ports


@contextlib.contextmanager
def reserved_ports(count: int) -> Iterator[list[int]]:
    """Yield `count` free TCP ports, and reserve them until the block ends.

    No other call of this function or of `free_ports`, in any process, returns a reserved port. The reservation is a UDP
    socket on the same port, which leaves the TCP port available.
    """
    found: list[int] = []
    with contextlib.ExitStack() as reservations:
        for port in _random.sample(range(LOWEST, HIGHEST), _TRIES * count):
            reservation = reservations.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            try:
                reservation.bind(("127.0.0.1", port))
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            except OSError:
                reservation.close()
                continue
            found.append(port)
            if len(found) == count:
                yield found
                return
    raise OSError(errno.EADDRNOTAVAIL, f"fewer than {count} of the ports from {LOWEST} to {HIGHEST - 1} are free")
