"""Keeps BBR from slowing large transfers within one host.

BBR paces packets with a kernel timer at its estimate of the bandwidth. A loopback connection has no link to protect,
so that only costs CPU time, and data waits in the socket although the client could read it.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from contextlib import suppress

from flyq.model.limits import KIB

LARGE_RESPONSE_BYTES = 256 * KIB
"""A smaller response is only a few loopback packets, which have up to 64 KiB each."""
_MAX_NAME_BYTES = 16


def avoid_bbr_on_loopback(transport: asyncio.BaseTransport) -> None:
    """Switch a loopback connection from BBR to Reno, which every Linux kernel has. Leave any other unchanged."""
    option = getattr(socket, "TCP_CONGESTION", None)
    if option is None or transport.is_closing():
        return
    sock, remote = transport.get_extra_info("socket"), transport.get_extra_info("peername")
    if sock is None or not remote or not ipaddress.ip_address(remote[0]).is_loopback:
        return
    with suppress(OSError):  # a sandbox may forbid the option
        if sock.getsockopt(socket.IPPROTO_TCP, option, _MAX_NAME_BYTES).startswith(b"bbr"):
            sock.setsockopt(socket.IPPROTO_TCP, option, b"reno")
