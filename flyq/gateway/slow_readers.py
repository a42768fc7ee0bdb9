"""Count unsent HTTP responses against the native protocol's memory budget, and close stalled clients."""

from __future__ import annotations

import asyncio
import logging

from aiohttp import web

from flyq.model.errors import BrokerBusy
from flyq.model.limits import KIB, STALL_TIMEOUT_MS
from flyq.net.registry import ConnectionRegistry
from flyq.protocol.request import Peer

_log = logging.getLogger("flyq.gateway")

_SMALL = 64 * KIB
"""The least that a broker always has for one answer."""


class UnreadResponse:
    """From when its connection takes no more until it takes all again, or is over: then call `over`."""

    def __init__(self, registry: ConnectionRegistry, transport: asyncio.Transport, now: float) -> None:
        self.peer = Peer(remote=str(transport.get_extra_info("peername")))
        self._registry = registry
        self._transport = transport
        self._counted = 0
        self._since = now
        registry.hold(self)
        self.check_deadlines(now)

    @property
    def unsent(self) -> int:
        return self._transport.get_write_buffer_size()

    def check_deadlines(self, now: float) -> None:
        """Close the connection when nothing was taken of it for a minute."""
        unsent = self.unsent
        if unsent < self._counted:
            self._since = now
        self._registry.unsent += unsent - self._counted
        self._counted = unsent
        if now - self._since > 6 * STALL_TIMEOUT_MS / 1000:
            _log.warning("connection from %s closed: the client is not reading responses", self.peer.remote)
            self.abort()

    def abort(self) -> None:
        self._transport.abort()

    def over(self) -> None:
        """Nothing waits any more."""
        self._registry.unsent -= self._counted
        self._counted = 0
        self._registry.held.discard(self)


def check_response_budget(registry: ConnectionRegistry, response: web.StreamResponse) -> web.StreamResponse:
    """The same response. Raises `BrokerBusy` when it is large, and too much waits already for those who do not read."""
    body = response.body if isinstance(response, web.Response) else None
    if isinstance(body, bytes) and len(body) > _SMALL >= registry.answer_allowance():
        raise BrokerBusy("too many responses are buffered for slow clients; retry with backoff")
    return response
