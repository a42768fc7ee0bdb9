"""Count unsent HTTP responses against the broker's response memory budget, and disconnect clients that stop reading.

The budget is shared with the connections that use FlyQ's native protocol.
"""

from __future__ import annotations

import asyncio
import logging

from aiohttp import web

from flyq.model.errors import BrokerBusy
from flyq.model.limits import KIB, STALL_TIMEOUT_MS
from flyq.net.registry import ConnectionRegistry
from flyq.protocol.request import Peer

_log = logging.getLogger("flyq.gateway")

_ALWAYS_ALLOWED_BYTES = 64 * KIB
"""Responses up to this size are sent even when response memory is exhausted."""


class UnreadResponse:
    """Tracks a connection whose write buffer is full. Call `release` when writing resumes or the connection closes."""

    def __init__(self, registry: ConnectionRegistry, transport: asyncio.Transport, now: float) -> None:
        self.peer = Peer(remote=str(transport.get_extra_info("peername")))
        self._registry = registry
        self._transport = transport
        self._counted_bytes = 0
        self._last_progress_at = now
        registry.add_slow_reader(self)
        self.check_deadlines(now)

    @property
    def unsent(self) -> int:
        return self._transport.get_write_buffer_size()

    def check_deadlines(self, now: float) -> None:
        """Update the count of unsent bytes, and close the connection if the client has read nothing for a minute."""
        unsent = self.unsent
        if unsent < self._counted_bytes:
            self._last_progress_at = now
        self._registry.unsent += unsent - self._counted_bytes
        self._counted_bytes = unsent
        if now - self._last_progress_at > 6 * STALL_TIMEOUT_MS / 1000:
            _log.warning("connection from %s closed: the client is not reading responses", self.peer.remote)
            self.abort()

    def abort(self) -> None:
        self._transport.abort()

    def release(self) -> None:
        """Stop tracking the connection, and stop counting its unsent bytes against the budget."""
        self._registry.unsent -= self._counted_bytes
        self._counted_bytes = 0
        self._registry.slow_readers.discard(self)


def check_response_budget(registry: ConnectionRegistry, response: web.StreamResponse) -> web.StreamResponse:
    """Return `response`, or raise `BrokerBusy` if it is large and slow clients have exhausted the response memory."""
    body = response.body if isinstance(response, web.Response) else None
    # The response size limit shrinks as response memory fills, down to a minimum of 64 KiB.
    if isinstance(body, bytes) and len(body) > _ALWAYS_ALLOWED_BYTES >= registry.response_size_limit():
        raise BrokerBusy("too many responses are buffered for slow clients; retry with backoff")
    return response
