"""Waits for the requests in flight before a stopping broker closes its client connections."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol


class Closable(Protocol):
    closed: asyncio.Future[None]
    """Done when the connection has closed."""

    def shut_down(self) -> None:
        """Close the connection after responding to the requests in flight."""
        ...

    def abort(self) -> None:
        """Close the connection at once."""
        ...


@contextmanager
def tracked(in_flight: set[asyncio.Future[None]]) -> Iterator[None]:
    """Keep a future in `in_flight`, which completes when the context ends."""
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    in_flight.add(done)
    try:
        yield
    finally:
        in_flight.remove(done)
        done.set_result(None)


async def close_all(connections: Sequence[Closable], in_flight: Iterable[asyncio.Future[None]], timeout: float) -> None:
    """Give the connections, and the other requests `in_flight`, `timeout` seconds to finish."""
    for connection in connections:
        connection.shut_down()
    if pending := [*in_flight, *(connection.closed for connection in connections)]:
        await asyncio.wait(pending, timeout=timeout)
    for connection in connections:
        connection.abort()
