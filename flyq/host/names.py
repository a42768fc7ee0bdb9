"""Resolves host names without letting a slow lookup block others.

A lookup cannot be interrupted and can take over ten seconds. In the event loop's shared executor, retries for one name
would occupy every thread and delay shutdown. Here each name has at most one thread, which is never joined.
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from concurrent.futures import Future
from typing import Any, NamedTuple


class HostAddress(NamedTuple):
    """What `socket.socket` and its `connect` take."""

    family: int
    place: tuple[Any, ...]


_in_flight: dict[tuple[str, int], Future[list[HostAddress]]] = {}
_lock = threading.Lock()


async def look_up(host: str, port: int) -> list[HostAddress]:
    """TCP addresses of `host`, a name or an address, best first; at least one. Raises `OSError` (`socket.gaierror`)."""
    try:
        return _ask(host, port, socket.AI_NUMERICHOST)  # never blocks
    except (socket.gaierror, UnicodeError):
        return await asyncio.wrap_future(_shared(host, port))


def _shared(host: str, port: int) -> Future[list[HostAddress]]:
    """The look-up that is under way, or a new one."""
    key = (host, port)
    with _lock:
        found = _in_flight.get(key)
        if found is None:
            found = Future()
            found.set_running_or_notify_cancel()  # who gives up leaves it to the others
            threading.Thread(target=_work, args=(key, found), name="flyq-names", daemon=True).start()
            _in_flight[key] = found  # it ends behind the lock
        return found


def _work(key: tuple[str, int], outcome: Future[list[HostAddress]]) -> None:
    try:
        found = _ask(*key)
    except Exception as error:  # a name that cannot be encoded is a UnicodeError
        wrong = (
            error if isinstance(error, OSError) else socket.gaierror(socket.EAI_NONAME, f"invalid host name: {error}")
        )
        _end(key)
        outcome.set_exception(wrong)
    else:
        _end(key)
        outcome.set_result(found)


def _end(key: tuple[str, int]) -> None:
    """Whoever asks from now on gets a new answer."""
    with _lock:
        _in_flight.pop(key, None)


def _ask(host: str, port: int, flags: int = 0) -> list[HostAddress]:
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    return list(dict.fromkeys(HostAddress(family, place) for family, _, _, _, place in found))


def _after_fork() -> None:
    """In the child: no thread works on what was under way."""
    global _lock
    _lock = threading.Lock()
    _in_flight.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
