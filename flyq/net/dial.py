"""Outgoing connections. The addresses of a host name are tried concurrently, with staggered starts."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine
from ssl import SSLError
from typing import Any, TypeVar

from flyq.host.names import HostAddress, look_up
from flyq.model.errors import AuthenticationFailed, FlyqError

P = TypeVar("P", bound=asyncio.BaseProtocol)
T = TypeVar("T")

_STAGGER_SECONDS = 0.25
"""How long an attempt runs before the next address is tried as well."""


async def dial(protocol: Callable[[], P], host: str, port: int, *, timeout: float, first: int = 0) -> P:
    """Attach `protocol()` to the first TCP connection that `host` accepts. See `try_addresses`."""
    connected = await try_addresses(host, port, open_socket, socket.socket.close, timeout=timeout, first=first)
    _, instance = await asyncio.get_running_loop().create_connection(protocol, sock=connected)
    return instance


async def try_addresses(
    host: str,
    port: int,
    connect: Callable[[HostAddress], Coroutine[Any, Any, T]],
    close: Callable[[T], None],
    *,
    timeout: float,
    first: int = 0,
) -> T:
    """Try every address of a host until one works.

    Args:
        host: A name or an IP address.
        port: The TCP port.
        connect: Connects to one address. It must release its resources if it fails or is cancelled.
        close: Closes a connection that is not needed.
        timeout: Seconds for the lookup and all attempts.
        first: The index of the address to start with, modulo the number of addresses.

    Returns:
        The result of the first `connect` call that succeeds.

    Raises:
        TimeoutError: No attempt succeeded in time.
        ConnectionRefusedError: Every address refused the connection.
        OSError: The lookup or every attempt failed.
        FlyqError: Raised by `connect`. `AuthenticationFailed` ends all attempts.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    async with asyncio.timeout_at(deadline):
        addresses = await look_up(host, port)
        if len(addresses) == 1:
            return await connect(addresses[0])
        first %= len(addresses)
        stagger = min(_STAGGER_SECONDS, (deadline - loop.time()) / 2 / len(addresses))
        return await _race(addresses[first:] + addresses[:first], connect, close, stagger)


async def _race(
    remaining: list[HostAddress],
    connect: Callable[[HostAddress], Coroutine[Any, Any, T]],
    close: Callable[[T], None],
    stagger: float,
) -> T:
    running: list[asyncio.Task[T]] = []
    errors: list[Exception] = []

    def discard(task: asyncio.Task[T]) -> None:
        if not task.cancelled() and task.exception() is None:
            close(task.result())

    try:
        while remaining or running:
            if remaining:
                running.append(asyncio.create_task(connect(remaining.pop(0))))
            await asyncio.wait(running, timeout=stagger if remaining else None, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in running if task.done()]:
                running.remove(task)
                try:
                    return task.result()
                except AuthenticationFailed:
                    raise
                except (OSError, FlyqError) as error:
                    errors.append(error)
    finally:
        for task in running:
            task.cancel()
            task.add_done_callback(discard)
    raise min(errors, key=_rank)


def _rank(error: Exception) -> tuple[bool, bool]:
    """Sort key that puts the most informative error first: a server's response, other errors, "connection refused"."""
    return not isinstance(error, FlyqError | SSLError), isinstance(error, ConnectionRefusedError)


async def open_socket(address: HostAddress) -> socket.socket:
    """Return a non-blocking socket connected to one address. Raises `OSError`."""
    family, sockaddr = address
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(sock, sockaddr)
    except BaseException:
        sock.close()
        raise
    return sock
