"""Inter-broker transport: mutual TLS over TCP, with one link per pair of nodes (RF15).

Raft and data traffic each have a transport and port (`LinkSettings`). The node with the higher id connects. While there
is no link, the node with the lower id can probe the peer's port with empty connections, to detect that the peer has
exited (B5). Unauthenticated connections have a deadline and a limited number of slots; the oldest is evicted first.
Each connection has at most one task, and all run on one event loop.

If a node's address has changed, its peers with higher ids may not know where to connect. With `announce`, a node
therefore also connects to each peer with a higher id from which it has not yet accepted a connection.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from flyq.host.concurrency.tasks import reporting_failures, start_loop
from flyq.host.filesystem import Buffer
from flyq.model.errors import ConfigError, FlyqError
from flyq.model.limits import MAX_UNAUTHENTICATED_PEERS
from flyq.net.dial import dial
from flyq.net.listen import bound_addresses, close_port, listen_addresses
from flyq.net.peer.control_channel import ControlChannel
from flyq.net.peer.handshake import (
    ProbeProtocol,
    Refusals,
    RefusedError,
    RemovedError,
    is_loopback,
    verify_certificate,
    verify_hello,
)
from flyq.net.peer.link import Link
from flyq.net.peer.round_trips import LinkState
from flyq.net.peer.transport import RAFT, Hello, LinkSettings, Receiver, Refusal
from flyq.security.tls.identity import Identity
from flyq.security.tls.peer_tls import PeerTls

DIAL_TIMEOUT = 2.0
MIN_BACKOFF, REFUSED_BACKOFF = 0.05, 5.0
"""Seconds before reconnecting: `MIN_BACKOFF` after a lost connection, `REFUSED_BACKOFF` after a failed validation."""
CHALLENGE_TIMEOUT = 1.0
"""When a second process connects with a node's id, the existing link must respond within this time or be replaced."""
ANNOUNCE_SECONDS = 3.0
"""How long `announce` waits for the peer to connect first. If both connect at once, both connections may be closed."""
REMOVAL_SECONDS = 10.0
"""A removed peer keeps its link for this long, so that it can learn of its removal."""
STALL_SECONDS = 0.2
"""A timer that is this late indicates an event loop stall, so silent links are not timed out on that tick."""


class Address(NamedTuple):
    """Where a node listens."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


class _Incoming(Link):
    """An accepted link. It counts towards the limit on unauthenticated connections as soon as it is connected."""

    def __init__(self, settings: LinkSettings, tls: PeerTls | None, admit: Callable[[_Incoming], None]) -> None:
        super().__init__(settings, tls.server if tls is not None else None, server=True)
        self._admit = admit

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._admit(self)


class TlsTransport:
    """Implements `transport.Transport` over TCP.

    `peers` are the other nodes. Port 0 in `listen` picks a free port. Without `tls`, traffic is plaintext and only a
    peer's first frame (`Hello`) identifies it; this requires a loopback address or `insecure`. `on_refused` is called
    when all of a peer's addresses refuse the TCP connection. For `voters`, see `Hello`.

    With `accept_unknown`, every node of the cluster that was not removed may connect (V10). A peer may then not know
    this node at all, so `announce` applies whenever there is no link.

    `on_bound` is called with the IP addresses of the port once it is bound, and `on_removed` when a peer that this node
    has dialed reports that this node was removed.
    """

    def __init__(
        self,
        identity: Identity,
        listen: Address,
        peers: Mapping[int, Address],
        tls: PeerTls | None,
        *,
        settings: LinkSettings = RAFT,
        rng: random.Random | None = None,
        insecure: bool = False,
        on_refused: Callable[[int], None] | None = None,
        announce: bool = False,
        voters: tuple[int, ...] = (),
        accept_unknown: bool = False,
        on_bound: Callable[[list[str]], None] = lambda addresses: None,
        on_removed: Callable[[], None] = lambda: None,
    ) -> None:
        self.identity = identity
        self.control = ControlChannel()
        self._announce = announce
        self._voters = voters
        self._accept_unknown = accept_unknown
        self._removed: set[int] = set()
        self._sent_history: set[int] = set()
        """The removed peers whose last connection was refused with this node's hello."""
        self._on_bound, self._on_removed = on_bound, on_removed
        self._settings = settings
        self._refusals = Refusals(settings.name)
        self._insecure = insecure
        self._on_refused = on_refused
        self._listen = listen
        self._configured_addresses = dict(peers)
        # `set_peer` may add a second address for a peer. The address that last worked is tried first.
        self._peers = {peer: [address] for peer, address in peers.items()}
        self._accepted_peers: set[int] = set()
        self._tls = tls
        self._rng = rng or random.Random()
        self._receiver: Receiver | None = None
        self._server: asyncio.Server | None = None
        self._links: dict[int, Link] = {}
        self._unauthenticated: OrderedDict[Link, None] = OrderedDict()
        self._tasks: set[asyncio.Task[None]] = set()
        self._ticker: asyncio.TimerHandle | None = None
        self._tick_due = 0.0
        self._stopped = False

    @property
    def port(self) -> int:
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    @property
    def refused(self) -> Counter[Refusal]:
        """The number of connections that failed the handshake or broke the protocol, by reason."""
        return self._refusals.counts

    @property
    def unauthenticated(self) -> int:
        """The number of accepted connections that are not yet authenticated."""
        return len(self._unauthenticated)

    def recovery(self) -> int:
        """The recovery id in this node's hello (V9)."""
        return self._receiver.own_hello().recovery if self._receiver is not None else 0

    async def bind(self) -> None:
        """Bind the port ahead of `start`, because peers may already know it. Raises `ConfigError`."""
        name = self._settings.name
        if self._tls is None and not self._insecure and not is_loopback(self._listen.host):
            raise ConfigError(
                f"the {name} address {self._listen} is not loopback: configure TLS, or explicitly allow insecure "
                "connections"
            )
        loop = asyncio.get_running_loop()
        try:
            self._server = await loop.create_server(
                lambda: _Incoming(self._settings, self._tls, self._admit),
                await listen_addresses(self._listen.host),
                self._listen.port,
                start_serving=False,
            )
        except OSError as error:
            raise ConfigError(f"the {name} address {self._listen} cannot be bound: {error}") from error
        self._on_bound(bound_addresses(self._server.sockets))

    def set_peer(self, node_id: int, address: Address | None) -> None:
        """Add or update a peer. Both `address` and the configured address are tried: either may be outdated."""
        self._removed.discard(node_id)
        current_addresses = self._peers.get(node_id)
        addresses = [
            candidate
            for candidate in dict.fromkeys((address, self._configured_addresses.get(node_id)))
            if candidate is not None
        ]
        if current_addresses is None or set(current_addresses) != set(addresses):
            self._peers[node_id] = addresses
        if current_addresses is None and self._ticker is not None and not self._stopped:
            self._start_peer_tasks(node_id)

    def remove_peer(self, node_id: int) -> None:
        """Refuse new connections from the peer, and abort its current link after `REMOVAL_SECONDS`."""
        was_member = self._is_member(node_id)
        self._peers.pop(node_id, None)
        self._removed.add(node_id)
        if was_member:
            asyncio.get_running_loop().call_later(REMOVAL_SECONDS, self.disconnect, node_id)

    async def start(self, receiver: Receiver) -> None:
        if self._server is None:
            await self.bind()
        assert self._server is not None
        self._receiver = receiver
        await self._server.start_serving()
        self._schedule_tick()
        for peer in sorted(self._peers):
            self._start_peer_tasks(peer)

    def _start_peer_tasks(self, peer: int) -> None:
        if peer < self.identity.node_id:
            self._track(start_loop("flyq-peer-dial", self._dial_forever, peer))
            return
        if self._on_refused is not None:
            self._track(start_loop("flyq-peer-probe", self._probe_forever, peer))
        if self._announce:
            self._track(start_loop("flyq-peer-announce", self._announce_to, peer))

    async def stop(self) -> None:
        self._stopped = True
        if self._server is not None:
            await close_port(self._server)
        if self._ticker is not None:
            self._ticker.cancel()
        await asyncio.gather(*(link.close(0.5) for link in list(self._links.values())))
        for link in list(self._unauthenticated):
            link.abort()
        for task in list(self._tasks):
            task.cancel()
        if self._tasks:
            await asyncio.wait(list(self._tasks))
        if self._server is not None:
            await self._server.wait_closed()

    def send(self, peer: int, body: bytes) -> bool:
        return self.send_parts(peer, (body,))

    def send_parts(self, peer: int, parts: Sequence[Buffer], flush: bool = False) -> bool:
        """Like `send`, for a message in parts. They are not joined and must not be modified afterwards."""
        link = self._links.get(peer)
        return link is not None and link.send(parts, flush)

    def connected(self, peer: int) -> bool:
        return peer in self._links

    def link_states(self) -> dict[int, LinkState]:
        """Return the state of the link to each peer, connected or not."""
        return {peer: self._links[peer].state() if peer in self._links else LinkState() for peer in self._peers}

    def disconnect(self, peer: int) -> None:
        """Abort the link, if there is one. The receiver's `peer_lost` is called later."""
        link = self._links.get(peer)
        if link is not None:
            link.abort()

    def unsent(self, peer: int) -> int:
        link = self._links.get(peer)
        return link.unsent if link is not None else 0

    # -- connections ----------------------------------------------------------------------------------------

    def _admit(self, link: _Incoming) -> None:
        """Start authenticating a new connection, evicting the oldest unauthenticated one if no slot is free."""
        if self._stopped:
            link.abort()
            return
        while len(self._unauthenticated) >= MAX_UNAUTHENTICATED_PEERS:
            oldest, _ = self._unauthenticated.popitem(last=False)
            oldest.abort()
        self._unauthenticated[link] = None
        self._track(asyncio.create_task(self._run_accepted(link)))

    async def _run_accepted(self, link: Link) -> None:
        """Run an accepted connection from its handshake until it closes."""
        peer: int | None = None
        try:
            if self._tls is not None:
                peer = await verify_certificate(link, self.identity)
                if not self._local_hello().voters_changed and peer not in self._removed:
                    self._check_member(peer)
            link.trust()
            hello = await verify_hello(link, self.identity, peer)
            peer = hello.node_id
            try:
                self._check_member(peer)
                self._check_history(hello)
            except RefusedError:
                if (reply := self._refusal_reply(hello)) is not None:
                    link.send_hello(reply)
                    await link.close(0.5)
                raise
            try:
                await self._resolve_duplicate(peer, hello)
            except RefusedError as error:
                self._record_refusal(error, peer, "accepted")
                link.send_hello(msgspec.structs.replace(self._local_hello(), duplicate=True))
                await link.close(0.5)  # an abort would discard the hello
                return
            link.send_hello(self._local_hello())
            self._check_voters(hello)  # only after sending the hello, so that the peer also logs a mismatch
            # Without a certificate, the peer learns only from our hello whether it has reached the node that it wanted.
            # Until it confirms that, this connection must not replace its link or count as accepted.
            if self._tls is None and not await link.is_confirmed():
                return
            self._unauthenticated.pop(link, None)
            self._accepted_peers.add(peer)
            await self._run(link, peer, hello)
        except RefusedError as error:
            if not (link.received_nothing and link.closed.done()):  # a peer that sent nothing was only probing the port
                self._record_refusal(error, peer, "accepted")
        finally:
            self._unauthenticated.pop(link, None)
            link.abort()

    def _refusal_reply(self, hello: Hello) -> Hello | None:
        """Return the hello that tells a refused node why it must stop, if any.

        Even a removed node must learn that it is running a second cluster (V8, V9), so it gets both reasons in turn.
        """
        own, peer = self._local_hello(), hello.node_id
        is_outdated = (own.recovery, own.voters_changed) > (hello.recovery, hello.voters_changed)
        # The old quorum must not stop the survivor of a forced recovery.
        if peer in self._removed and own.recovery >= hello.recovery:
            if not is_outdated or peer in self._sent_history:
                self._sent_history.discard(peer)
                return msgspec.structs.replace(own, removed=True)
            self._sent_history.add(peer)
        return own if is_outdated else None

    async def _dial_forever(self, peer: int) -> None:
        backoff = MIN_BACKOFF
        first_ip_index = 0  # the index of the IP address to try first, if the peer's host name has several
        while not self._stopped and peer in self._peers:
            if (link := self._links.get(peer)) is not None:  # the peer connected to this node instead (`announce`)
                await asyncio.shield(link.closed)
            try:
                if await self._dial(peer, first_ip_index):
                    backoff = MIN_BACKOFF
            except RefusedError as error:
                first_ip_index += (
                    1  # an address that accepts connections but fails the handshake must not hide the others
                )
                self._record_refusal(error, peer, "dialed")
                if not error.transient:
                    backoff = REFUSED_BACKOFF if error.refusal is not Refusal.TLS else self._settings.max_backoff
            await asyncio.sleep(backoff * (0.5 + self._rng.random()))
            backoff = min(backoff * 2, self._settings.max_backoff)

    async def _announce_to(self, peer: int) -> None:
        failures = 0
        await asyncio.sleep(ANNOUNCE_SECONDS)
        while not self._stopped and peer in self._peers and (self._accept_unknown or peer not in self._accepted_peers):
            try:
                if (link := self._links.get(peer)) is not None:
                    await asyncio.shield(link.closed)
                else:
                    await self._dial(peer, failures)
            except RefusedError as error:
                failures += 1
                self._record_refusal(error, peer, "dialed")
            await asyncio.sleep(ANNOUNCE_SECONDS * (0.5 + self._rng.random()))

    async def _dial(self, peer: int, first_ip_index: int) -> bool:
        """Connect to `peer` and run the link until it closes. Returns False if the next attempt should back off."""
        link = Link(self._settings, self._tls.client if self._tls is not None else None, server=False)
        if not await self._connect(peer, link, first_ip_index):
            link.abort()
            return False
        try:
            if self._tls is not None and (actual_id := await verify_certificate(link, self.identity)) != peer:
                raise RefusedError(Refusal.IDENTITY, f"found node {actual_id} at the address of node {peer}")
            link.trust()
            link.send_hello(self._local_hello())
            hello = await verify_hello(link, self.identity, peer)
            self._check_member(peer)
            self._check_history(hello)
            self._check_voters(hello)
            await self._resolve_duplicate(peer, hello)
            await self._run(link, peer, hello)
            # A peer whose voters have changed may have sent its hello only to refuse this node.
            return not hello.voters_changed or self._local_hello().voters_changed
        except RemovedError:
            self._on_removed()
            raise
        except RefusedError:
            # Try the peer's other address first next time: this one may be outdated and now used by another process.
            self._peers.get(peer, []).reverse()
            raise
        finally:
            link.abort()

    async def _connect(self, peer: int, protocol: asyncio.BaseProtocol, first: int = 0) -> bool:
        """Open a TCP connection to one of the peer's addresses, and return whether that succeeded."""
        addresses, refusals = self._peers.get(peer, []), 0
        for address in tuple(addresses):
            try:
                await dial(lambda: protocol, *address, timeout=DIAL_TIMEOUT, first=first)
            except OSError as error:
                refusals += isinstance(error, ConnectionRefusedError)
            else:
                addresses.sort(key=address.__ne__)  # move the working address to the front
                return True
        if 0 < refusals == len(addresses) and self._on_refused is not None and peer not in self._links:
            self._on_refused(peer)
        return False

    def _is_member(self, peer: int) -> bool:
        return peer in self._peers or (self._accept_unknown and peer not in self._removed)

    def _check_member(self, peer: int) -> None:
        if not self._is_member(peer):
            raise RefusedError(Refusal.IDENTITY, f"node {peer} is not a member of this cluster")

    def _check_history(self, hello: Hello) -> None:
        """Report changed voters to the receiver, and refuse a peer on the other side of a forced recovery (V9)."""
        assert self._receiver is not None
        recovery = self.recovery()
        if hello.voters_changed:
            self._receiver.peer_history(hello)
        if hello.recovery != recovery:
            outdated = f"node {hello.node_id}" if hello.recovery < recovery else "this node"
            raise RefusedError(
                Refusal.RECOVERY,
                f"the cluster was recovered by force without {outdated}, which joins if its raft directory is empty",
                transient=True,
            )

    def _check_voters(self, hello: Hello) -> None:
        if hello.voters != self._voters and not hello.voters_changed and not self._local_hello().voters_changed:
            peer_voters, local_voters = (list(voters) or "of `cluster init`" for voters in (hello.voters, self._voters))
            raise RefusedError(
                Refusal.VOTERS,
                f"node {hello.node_id} has the voters {peer_voters}, but this node has the voters {local_voters}; "
                "finish `flyq admin cluster grow` for every broker, with the release that began it",
            )

    async def _probe_forever(self, peer: int) -> None:
        """Probe the port of a peer with a higher id while there is no link, to detect that it has exited (B5)."""
        backoff = MIN_BACKOFF
        while not self._stopped and peer in self._peers:
            if (link := self._links.get(peer)) is not None:
                await asyncio.shield(link.closed)
                backoff = MIN_BACKOFF
            else:
                await self._connect(peer, ProbeProtocol())
            await asyncio.sleep(backoff * (0.5 + self._rng.random()))
            backoff = min(backoff * 2, self._settings.max_backoff)

    async def _resolve_duplicate(self, peer: int, hello: Hello) -> None:
        """Resolve two processes with one node id: the process that connected first keeps its link if it responds."""
        existing = self._links.get(peer)
        if existing is None or existing.hello is None or existing.hello.process_id == hello.process_id:
            return
        if await existing.is_alive(CHALLENGE_TIMEOUT):
            raise RefusedError(
                Refusal.DUPLICATE,
                f"a second process connected with node id {peer}; two brokers must not share an id: stop one of them",
            )
        existing.abort()

    async def _run(self, link: Link, peer: int, hello: Hello) -> None:
        """Register an authenticated link and deliver its messages until it closes."""
        if self._stopped or link.closed.done() or not self._is_member(peer):
            return
        assert self._receiver is not None
        earlier = self._links.get(peer)
        self._links[peer] = link
        if earlier is not None:
            earlier.abort()
            self._receiver.peer_lost(peer)
        self._receiver.peer_connected(peer, hello)
        self.control.attach(peer, link, hello)
        link.open(partial(self._receiver.peer_message, peer), partial(self._on_protocol_error, peer))
        try:
            await asyncio.shield(link.closed)
        finally:
            if self._links.get(peer) is link:
                del self._links[peer]
                self.control.detach(peer)
                self._receiver.peer_lost(peer)

    def _local_hello(self) -> Hello:
        assert self._receiver is not None
        return msgspec.structs.replace(self._receiver.own_hello(), voters=self._voters)

    def _on_protocol_error(self, peer: int, error: FlyqError) -> None:
        self._record_refusal(RefusedError(Refusal.FRAME, error.message), peer, "connected")

    # -- maintenance ----------------------------------------------------------------------------------------

    def _schedule_tick(self) -> None:
        loop = asyncio.get_running_loop()
        self._tick_due = loop.time() + self._settings.heartbeat_interval / 2
        self._ticker = loop.call_at(self._tick_due, self._tick)

    def _tick(self) -> None:
        late = max(0.0, asyncio.get_running_loop().time() - self._tick_due)
        with reporting_failures("flyq-peer-keepalive"):
            recovery = self.recovery()
            for link in list(self._links.values()):
                if link.hello is not None and link.hello.recovery != recovery:  # this node has just adopted another
                    link.abort()
                    continue
                link.round_trips.busy_seconds += late
                link.keep_alive(check_timeout=late < STALL_SECONDS)
        self._schedule_tick()

    def _track(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            asyncio.get_running_loop().call_exception_handler(
                {"message": "a transport task failed", "exception": task.exception(), "task": task}
            )

    def _record_refusal(self, error: RefusedError, peer: int | None, context: str) -> None:
        if not self._stopped:
            self._refusals.record(error, peer, context, asyncio.get_running_loop().time())
