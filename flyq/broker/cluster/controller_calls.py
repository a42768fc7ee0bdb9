"""Route calls to the controller over the control channel, where they do not wait behind records (B10)."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Protocol

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.cluster.peer_dispatcher import CallHandler, CallResponse
from flyq.host.filesystem import Buffer
from flyq.model.errors import NotReady


class Route(Calls, Protocol):
    """The peer port or the control channel."""

    def connected(self, peer: int) -> bool: ...


class ControllerCalls:
    """Uses the peer port only for a broker without a control channel.

    Both ends require a connection on the peer port, because the Raft port also accepts unknown brokers (V10).
    """

    def __init__(self, peer_port: Route, control: Route) -> None:
        self._peer_port, self._control = peer_port, control

    async def call(
        self, peer: int, method: int, body: bytes, payload: Sequence[Buffer] = (), *, timeout: float
    ) -> tuple[bytes, memoryview]:
        """See `Calls.call`."""
        has_both = self._control.connected(peer) and self._peer_port.connected(peer)
        return await (self._control if has_both else self._peer_port).call(peer, method, body, payload, timeout=timeout)

    def for_members(self, handler: CallHandler) -> CallHandler:
        """Wrap a handler for the control channel."""

        def handle(peer: int, body: bytes, payload: memoryview) -> Awaitable[CallResponse]:
            if not self._peer_port.connected(peer):
                raise NotReady(f"broker {peer} is not connected to the controller's peer port")
            return handler(peer, body, payload)

        return handle
