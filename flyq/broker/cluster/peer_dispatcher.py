"""Route input from other brokers: replication frames to the partitions, and each call to its method's handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, TypeAlias

from flyq.host.filesystem import Buffer
from flyq.model.errors import NotReady, UnsupportedVersion
from flyq.replica.core.messages import PeerFrame
from flyq.replica.peers.calls import Method

CallResponse: TypeAlias = tuple[bytes, Sequence[Buffer]]
CallHandler: TypeAlias = Callable[[int, bytes, memoryview], Awaitable[CallResponse]]
"""Called with the peer id, body and payload. It may raise `FlyqError`, either when called or when awaited."""


class FrameReceiver(Protocol):
    """This broker's partitions. Implemented by `flyq.replica.manager.PartitionManager`."""

    def peer_frame(self, frame: PeerFrame) -> None: ...

    def peer_lost(self, peer: int) -> None: ...


class PeerDispatcher:
    """Receives frames, calls and connection events from other brokers.

    During startup, a call fails with `NotReady` until `serve` has registered its handler, and frames are dropped until
    `partitions` is set (B1).
    """

    def __init__(self, on_refused: Callable[[int], None]) -> None:
        self.partitions: FrameReceiver | None = None
        """Assigned later, because the partitions can start only after this broker has registered through calls."""
        self._on_refused = on_refused
        self._handlers: dict[int, CallHandler] = {}

    def serve(self, method: Method, handler: CallHandler) -> None:
        self._handlers[method] = handler

    def peer_connected(self, peer: int) -> None:
        """Do nothing: components that send to peers retry on timers, so they need no notice of a new connection."""

    def peer_lost(self, peer: int) -> None:
        if self.partitions is not None:
            self.partitions.peer_lost(peer)

    def peer_refused(self, peer: int) -> None:
        """Report that the peer's port refuses connections (B5)."""
        self._on_refused(peer)

    def peer_frame(self, peer: int, frame: PeerFrame) -> None:
        if self.partitions is not None:
            self.partitions.peer_frame(frame)

    def peer_call(self, peer: int, method: int, body: bytes, payload: memoryview) -> Awaitable[CallResponse]:
        """Route a call. Raises `NotReady`, `UnsupportedVersion` for an unknown method, or the handler's error."""
        handler = self._handlers.get(method)
        if handler is not None:
            return handler(peer, body, payload)
        if method in Method._value2member_map_:
            raise NotReady("the broker is starting; retry shortly")
        raise UnsupportedVersion(f"this broker does not support method {method}; it may run an older version")
