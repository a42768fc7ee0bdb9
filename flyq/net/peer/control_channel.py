"""A second stream of messages on the Raft port's connections, for calls that must not wait behind records (B10)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from flyq.host.filesystem import Buffer
from flyq.model.limits import MAX_RAFT_FRAME
from flyq.net.peer.frame import KIND_CONTROL
from flyq.net.peer.link import Link
from flyq.net.peer.transport import Hello, Receiver


class ControlChannel:
    """A transport that uses the links of a `TlsTransport`, and must be started before it.

    A peer counts as connected once it has offered the channel too.
    """

    port = 0

    def __init__(self) -> None:
        self._receiver: Receiver | None = None
        self._links: dict[int, Link] = {}

    async def bind(self) -> None:
        """Do nothing: the channel has no port of its own."""

    async def start(self, receiver: Receiver) -> None:
        self._receiver = receiver

    async def stop(self) -> None:
        """Do nothing: the `TlsTransport` closes the links."""

    def attach(self, peer: int, link: Link, hello: Hello) -> None:
        """Offer the channel on a link that is about to open. It replaces the peer's earlier link."""
        self.detach(peer)
        if (receiver := self._receiver) is None:
            return

        def on_offer() -> None:
            self._links[peer] = link
            receiver.peer_connected(peer, hello)

        link.offer_control(on_offer, partial(receiver.peer_message, peer))

    def detach(self, peer: int) -> None:
        """Handle the loss of the peer's link."""
        if self._links.pop(peer, None) is not None and self._receiver is not None:
            self._receiver.peer_lost(peer)

    def send_parts(self, peer: int, parts: Sequence[Buffer], flush: bool = False) -> bool:
        link = self._links.get(peer)
        return link is not None and sum(map(len, parts)) < MAX_RAFT_FRAME and link.send(parts, flush, KIND_CONTROL)

    def unsent(self, peer: int) -> int:
        return self._links[peer].unsent if peer in self._links else 0

    def connected(self, peer: int) -> bool:
        return peer in self._links

    def disconnect(self, peer: int) -> None:
        if peer in self._links:
            self._links[peer].abort()
