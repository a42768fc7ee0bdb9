"""Choose the addresses to listen on, and close listeners without leaking connections."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterable

from flyq.host.descriptors import descriptor_budget

_log = logging.getLogger("flyq.net")

BACKLOG = 1024
_UNAVAILABLE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT)


async def listen_addresses(host: str) -> list[str]:
    """Resolve a host, leaving out IPv6 addresses that this machine cannot bind.

    With IPv6 disabled, `localhost` often still resolves to ::1, which makes `create_server` fail.

    Args:
        host: A name or an address; empty for all interfaces.

    Returns:
        Numeric addresses. If none is usable, all are returned so that binding reports the error.

    Raises:
        OSError: The name cannot be resolved.
    """
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host or None, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    usable = [info for info in found if info[0] != socket.AF_INET6 or _has_ipv6(info[4])]
    # With these flags, `getnameinfo` only formats an address, including its IPv6 scope. It does no DNS lookup.
    numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
    return list(dict.fromkeys(socket.getnameinfo(info[4], numeric)[0] for info in usable or found))


def _has_ipv6(address: tuple[object, ...]) -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(address)
    except OSError as error:
        if error.errno not in _UNAVAILABLE:
            raise
        _log.info("not listening on %s: %s", address[0], error.strerror)
        return False
    return True


def bound_addresses(sockets: Iterable[socket.socket]) -> list[str]:
    """Return the IP addresses of a port's listening sockets."""
    return sorted(listening.getsockname()[0] for listening in sockets)


async def open_port(host: str, port: int, connection: Callable[[], asyncio.BaseProtocol]) -> asyncio.Server:
    """Listen without TLS on all addresses of `host`. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    addresses = await listen_addresses(host)
    # asyncio accepts up to `backlog` connections in one loop iteration, before the broker can refuse any of them.
    # So pass a small backlog, then call listen() again to lengthen only the kernel's queue.
    batch = descriptor_budget().accept_batch
    server = await loop.create_server(connection, addresses, port, backlog=batch, reuse_address=True)
    for listening in server.sockets:
        with listening.dup() as duplicate:
            duplicate.listen(BACKLOG)
    return server


async def close_port(server: asyncio.Server) -> None:
    """Stop accepting connections. On return, every accepted socket is connected to its protocol. Idempotent.

    asyncio creates the transport of an accepted socket one loop iteration later. If the server has closed by then,
    creating the transport fails and the socket leaks.
    """
    loop = asyncio.get_running_loop()
    for listening in server.sockets:
        loop.remove_reader(listening.fileno())
    await asyncio.sleep(0)  # the loop creates the transports
    server.close()
    await asyncio.sleep(0)  # the loop calls `connection_made`
