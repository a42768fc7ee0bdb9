"""Resolves host names without letting a slow lookup block others.

A lookup cannot be interrupted and can take over ten seconds. In the event loop's shared executor, retries for one name
would occupy every thread and delay shutdown. This module runs at most one thread for each host and port, and never
joins it. Only where no thread can start does a lookup block the event loop.
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections.abc import Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any, NamedTuple

from flyq.host.concurrency.threads import ModuleLock


class HostAddress(NamedTuple):
    """An address family for `socket.socket`, and a socket address for `connect`."""

    family: int
    sockaddr: tuple[Any, ...]


_in_flight: dict[tuple[str, int, int], Future[list[HostAddress]]] = {}
_lock = ModuleLock()


async def look_up(host: str, port: int) -> list[HostAddress]:
    """Return one or more TCP addresses of a host name or IP address, best first. Raises `OSError` (`gaierror`)."""
    try:
        return _getaddrinfo(host, port, socket.AI_NUMERICHOST)  # never blocks
    except (socket.gaierror, UnicodeError):
        return await asyncio.wrap_future(_shared_lookup(host, port))


def look_up_all(hosts: Iterable[str], timeout: float) -> dict[str, list[str]]:
    """Return the IP addresses of the hosts that resolve within `timeout` seconds. Blocks."""
    lookups = {host: _shared_lookup(host, 0) for host in dict.fromkeys(hosts)}
    done, _ = wait(lookups.values(), timeout)
    return {
        host: [address.sockaddr[0] for address in lookup.result()]
        for host, lookup in lookups.items()
        if lookup in done and lookup.exception() is None
    }


def _shared_lookup(host: str, port: int) -> Future[list[HostAddress]]:
    """Return the in-flight lookup for this host and port, starting one if needed."""
    key = (host, port, os.getpid())  # a forked child does not inherit the lookup threads
    with _lock.get():
        future = _in_flight.get(key)
        if future is not None:
            return future
        future = Future()
        future.set_running_or_notify_cancel()  # so that one cancelled waiter cannot cancel the shared future
        with suppress(RuntimeError):  # the interpreter is shutting down, or the thread limit is reached
            threading.Thread(target=_run_lookup, args=(key, future), name="flyq-names", daemon=True).start()
            # The thread is already running, but it cannot remove this entry until the lock is released.
            _in_flight[key] = future
            return future
    _run_lookup(key, future)
    return future


def _run_lookup(key: tuple[str, int, int], future: Future[list[HostAddress]]) -> None:
    try:
        found = _getaddrinfo(*key[:2])
    except Exception as error:  # a name that cannot be encoded is a UnicodeError
        failure = (
            error if isinstance(error, OSError) else socket.gaierror(socket.EAI_NONAME, f"invalid host name: {error}")
        )
        _forget_lookup(key)
        future.set_exception(failure)
    else:
        _forget_lookup(key)
        future.set_result(found)


def _forget_lookup(key: tuple[str, int, int]) -> None:
    """Remove the in-flight entry, so that later callers start a new lookup."""
    with _lock.get():
        _in_flight.pop(key, None)


def _getaddrinfo(host: str, port: int, flags: int = 0) -> list[HostAddress]:
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    return list(dict.fromkeys(HostAddress(family, sockaddr) for family, _, _, _, sockaddr in found))
