"""The real `PeerNetwork` on an in-process transport with injectable network partitions.

Messages are encoded and decoded as usual, and arrive in order in a later iteration of the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from flyq.host.filesystem import Buffer
from flyq.net.peer.tls import Address
from flyq.net.peer.transport import Receiver
from flyq.replica.peers.network import PEER, PeerNetwork

CLUSTER = "cluster-1"


class LocalPeers:
    """The links between the peer networks of one test.

    Two started networks are linked unless `cut` separates them. Both ends learn of a new or lost link in a later
    iteration of the event loop.
    """

    def __init__(self, cluster_id: str = CLUSTER) -> None:
        self.cluster_id = cluster_id
        self.transports: dict[int, LocalTransport] = {}
        self.cuts: set[frozenset[int]] = set()
        self.muted: set[tuple[int, int]] = set()
        """Directed (sender, receiver) pairs whose messages are dropped while the link stays up."""
        self.stuck: set[tuple[int, int]] = set()
        """Directed pairs whose sends are refused, as if the send buffer were full."""

    def network(self, me: int) -> PeerNetwork:
        """Create a network for broker `me`. The caller starts and stops it; starting replaces the previous one."""
        transport = LocalTransport(self, me)
        return PeerNetwork(me, self.cluster_id, Address("127.0.0.1", 0), {}, None, transport=transport)

    def cut(self, one: int, other: int) -> None:
        """Break the link until `mend`. Messages in flight are lost."""
        self.cuts.add(frozenset((one, other)))
        self.settle()

    def mend(self, one: int, other: int) -> None:
        """Undo `cut`."""
        self.cuts.discard(frozenset((one, other)))
        self.settle()

    def isolate(self, me: int) -> None:
        """Break the links between `me` and all running peers."""
        self.cuts |= {frozenset((me, other)) for other in self.transports if other != me}
        self.settle()

    def refuse(self, peer: int) -> None:
        """Report a refused connection to `peer` on every unlinked network, as when its process has exited (B5)."""
        for transport in list(self.transports.values()):
            receiver = transport.receiver
            if transport.me != peer and isinstance(receiver, PeerNetwork) and not transport.connected(peer):
                receiver.peer_refused(peer)

    def settle(self) -> None:
        """Create and break links to match `cuts`."""
        for one in list(self.transports.values()):
            for other in list(self.transports.values()):
                if one.me >= other.me:
                    continue
                wanted = frozenset((one.me, other.me)) not in self.cuts
                if wanted and not one.connected(other.me):
                    wire = object()
                    one.link(other, wire)
                    other.link(one, wire)
                elif not wanted and one.connected(other.me):
                    one.unlink(other.me)
                    other.unlink(one.me)


class LocalTransport:
    """Implements `flyq.replica.peers.network.PeerTransport`."""

    def __init__(self, peers: LocalPeers, me: int) -> None:
        self.peers, self.me = peers, me
        self.receiver: Receiver | None = None
        self.wires: dict[int, object] = {}
        """A token for each live link, so that messages sent on an earlier link are dropped."""
        self.told: set[int] = set()
        self.port = 0

    async def bind(self) -> None:
        return

    async def start(self, receiver: Receiver) -> None:
        self.receiver = receiver
        earlier = self.peers.transports.get(self.me)
        if earlier is not None:
            await earlier.stop()
        self.peers.transports[self.me] = self
        self.peers.settle()

    async def stop(self) -> None:
        """Close all links. Both ends are notified before this returns."""
        if self.peers.transports.get(self.me) is self:
            del self.peers.transports[self.me]
            for peer in list(self.wires):
                self.peers.transports[peer].unlink(self.me)
                self.unlink(peer)
            await asyncio.sleep(0)
            await asyncio.sleep(0)

    def send_parts(self, peer: int, parts: Sequence[Buffer], flush: bool = False) -> bool:
        wire = self.wires.get(peer)
        if wire is None or (self.me, peer) in self.peers.stuck:
            return False
        if (self.me, peer) not in self.peers.muted:
            target = self.peers.transports[peer]
            asyncio.get_running_loop().call_soon(target.deliver, self.me, wire, memoryview(b"".join(parts)))
        return True

    def unsent(self, peer: int) -> int:
        return PEER.max_unsent if (self.me, peer) in self.peers.stuck else 0

    def connected(self, peer: int) -> bool:
        return peer in self.wires

    def disconnect(self, peer: int) -> None:
        if peer in self.wires:
            self.peers.transports[peer].unlink(self.me)
            self.unlink(peer)
            asyncio.get_running_loop().call_soon(self.peers.settle)

    def link(self, other: LocalTransport, wire: object) -> None:
        self.wires[other.me] = wire
        asyncio.get_running_loop().call_soon(self._tell_connected, other, wire)

    def unlink(self, peer: int) -> None:
        del self.wires[peer]
        asyncio.get_running_loop().call_soon(self._tell_lost, peer)

    def deliver(self, peer: int, wire: object, body: memoryview) -> None:
        if self.wires.get(peer) is wire:
            assert self.receiver is not None
            self.receiver.peer_message(peer, body)

    def _tell_connected(self, other: LocalTransport, wire: object) -> None:
        if self.wires.get(other.me) is wire:
            assert self.receiver is not None
            assert other.receiver is not None
            self.told.add(other.me)
            self.receiver.peer_connected(other.me, other.receiver.own_hello())

    def _tell_lost(self, peer: int) -> None:
        if peer in self.told:
            assert self.receiver is not None
            self.told.discard(peer)
            self.receiver.peer_lost(peer)
