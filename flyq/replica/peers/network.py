"""The peer network: one connection per broker pair, carrying replication frames and calls.

Invariants: messages on a connection arrive in order. Nothing is parsed before the peer's certificate is validated (R4)
or, without TLS (loopback or `insecure`), before its first message (the hello) names a broker of this cluster. Send
queues and calls in both directions are bounded per peer. A response is sent only on the connection of its request.

The broker with the higher id connects. While disconnected, the broker with the lower id also makes test connections to
the peer's port, so that both detect refused connections (B5).
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.errors import (
    BrokerBusy,
    BrokerShuttingDown,
    BrokerUnreachable,
    FlyqError,
    InvalidRequest,
    RequestTimedOut,
)
from flyq.model.limits import MAX_PEER_UNSENT
from flyq.net.peer.round_trips import LinkState
from flyq.net.peer.tls import Address, TlsTransport
from flyq.net.peer.transport import PROCESS_ID_SIZE, Hello, LinkSettings, Receiver, Refusal
from flyq.protocol.codec import decode_error, encode_error
from flyq.replica.core.frame_codec import decode_frame, encode_frame
from flyq.replica.core.messages import PeerFrame
from flyq.replica.peers.calls import InFlightCalls, Quota, Response
from flyq.replica.peers.wire import MAX_PEER_MESSAGE, PeerKind, PeerMessage, decode_message, encode_message
from flyq.security.tls.identity import Identity
from flyq.security.tls.peer_tls import PeerTls

_log = logging.getLogger("flyq.replica.peers")

PEER_PROTOCOL = 1001
"""The protocol number sent in the hello (a connection's first message). 1001 means version 1 of the peer messages.

Raft uses other numbers, so a connection to the wrong port is rejected.
"""
PEER = LinkSettings(
    name="peer",
    protocol=PEER_PROTOCOL,
    max_frame=MAX_PEER_MESSAGE + 1,
    max_unsent=MAX_PEER_UNSENT,
    control_reserve=4 * 1024 * 1024,
    max_backoff=0.25,
    receive_buffer=256 * 1024,
    zero_copy=True,
    delivery_seconds=0.005,
)
STOP_SECONDS = 0.5
"""How long `stop` waits for the incoming calls that it cancelled to send their error responses."""


class PeerReceiver(Protocol):
    """The broker's callbacks for network events. They run on the event loop and must not block.

    A `FlyqError` from any method but `peer_call` means that the peer violated the protocol, and closes its connection.
    """

    def peer_connected(self, peer: int) -> None:
        """Handle a new connection. For each peer, this alternates with `peer_lost`."""

    def peer_lost(self, peer: int) -> None:
        """Handle a broken connection."""

    def peer_refused(self, peer: int) -> None:
        """Handle a refused attempt to connect to a disconnected peer (B5). Called for every attempt."""

    def peer_frame(self, peer: int, frame: PeerFrame) -> None:
        """Handle a replication frame. `frame.sender` is known to equal `peer`."""

    def peer_call(
        self, peer: int, method: int, body: bytes, payload: memoryview
    ) -> Awaitable[tuple[bytes, Sequence[Buffer]]]:
        """Serve a call and return the response's body and payload. Calls start in the order in which they were sent.

        A `FlyqError`, raised synchronously or by the awaitable, is sent to the calling broker.
        """
        ...


class PeerTransport(Protocol):
    """The message transport: `TlsTransport`, its `ControlChannel`, or a fake in tests."""

    @property
    def port(self) -> int: ...

    async def bind(self) -> None: ...

    async def start(self, receiver: Receiver) -> None: ...

    async def stop(self) -> None: ...

    def send_parts(self, peer: int, parts: Sequence[Buffer], flush: bool = False) -> bool: ...

    def unsent(self, peer: int) -> int: ...

    def connected(self, peer: int) -> bool: ...

    def disconnect(self, peer: int) -> None: ...


class PeerNetwork:
    """Exchanges replication frames and calls with the other brokers.

    `peers` maps broker ids to peer addresses. Port 0 in `listen` picks a free port. Buffers must not be modified
    after they are passed in for sending. With `announce`, this broker also connects to peers with higher ids, which may
    not know its current address. `recovery` returns Raft's recovery id, which peers must share (V9).
    """

    def __init__(
        self,
        me: int,
        cluster_id: str,
        listen: Address,
        peers: Mapping[int, Address],
        tls: PeerTls | None,
        *,
        insecure: bool = False,
        announce: bool = False,
        incarnation: int = 0,
        recovery: Callable[[], int] = lambda: 0,
        settings: LinkSettings = PEER,
        transport: PeerTransport | None = None,
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
        rng: random.Random | None = None,
    ) -> None:
        self.me = me
        self._recovery = recovery
        self._hello = Hello(cluster_id, me, incarnation, random_bytes(PROCESS_ID_SIZE))
        self._tls_transport: TlsTransport | None = None
        if transport is None:
            transport = self._tls_transport = TlsTransport(
                Identity(cluster_id, me),
                listen,
                peers,
                tls,
                settings=settings,
                rng=rng,
                insecure=insecure,
                on_refused=self.peer_refused,
                announce=announce,
            )
        self._transport = transport
        self._receiver: PeerReceiver | None = None
        self._calls = InFlightCalls(lambda: asyncio.get_running_loop().create_future())
        self._incoming_quotas: dict[int, Quota] = {}
        self._connection_ids: dict[int, int] = {}  # per peer, a number that changes on every connect and disconnect
        self._tasks: set[asyncio.Future[Any]] = set()
        self._stopped = False

    @property
    def port(self) -> int:
        """The port that was bound."""
        return self._transport.port

    @property
    def refused(self) -> Counter[Refusal]:
        """The number of refused connections, by reason."""
        return self._tls_transport.refused if self._tls_transport is not None else Counter()

    async def bind(self) -> None:
        """Bind the port ahead of `start`. Raises `ConfigError`."""
        await self._transport.bind()

    async def start(self, receiver: PeerReceiver) -> None:
        """Start listening and connecting to peers. Raises `ConfigError` when the address cannot be bound."""
        self._receiver = receiver
        await self._transport.start(self)

    async def stop(self) -> None:
        """Close all connections. Idempotent.

        Incoming calls are cancelled and fail with `BrokerShuttingDown`. Outgoing calls fail with `OutcomeUnknown`.
        """
        self._stopped = True
        if self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(list(self._tasks), timeout=STOP_SECONDS)
        await self._transport.stop()

    def set_peer(self, peer: int, address: Address | None) -> None:
        """See `TlsTransport.set_peer`."""
        if self._tls_transport is not None:
            self._tls_transport.set_peer(peer, address)

    def remove_peer(self, peer: int) -> None:
        """See `TlsTransport.remove_peer`."""
        if self._tls_transport is not None:
            self._tls_transport.remove_peer(peer)

    def link_states(self) -> dict[int, LinkState]:
        """See `TlsTransport.link_states`."""
        return self._tls_transport.link_states() if self._tls_transport is not None else {}

    def connected(self, peer: int) -> bool:
        return self._transport.connected(peer)

    def unsent(self, peer: int) -> int:
        """Return the number of bytes queued for `peer`."""
        return self._transport.unsent(peer)

    def send_frame(self, peer: int, frame: PeerFrame) -> bool:
        """Queue a frame, or return False if the peer is disconnected or its queue is full. Raises `FrameTooLarge`."""
        head, payload = encode_frame(frame)
        # Flush at once: the frame already batches everything from this loop iteration.
        return self._transport.send_parts(peer, encode_message(PeerKind.FRAME, 0, 0, head, payload), flush=True)

    async def call(
        self, peer: int, method: int, body: bytes, payload: Sequence[Buffer] = (), *, timeout: float
    ) -> Response:
        """Call a method on `peer` and return the response's body and payload. `timeout` is in seconds.

        Raises:
            BrokerUnreachable, BrokerBusy, FrameTooLarge: The call was not sent.
            OutcomeUnknown: The connection broke before the response. The call may have taken effect.
            RequestTimedOut: No response came in time. The call may have taken effect.
            FlyqError: The peer responded with this error.
        """
        if self._stopped or not self._transport.connected(peer):
            raise BrokerUnreachable(f"broker {self.me} has no connection to broker {peer}; nothing was sent")
        size = len(body) + sum(map(len, payload))
        correlation, response = self._calls.begin(peer, size)
        try:
            if not self._transport.send_parts(peer, encode_message(PeerKind.CALL, correlation, method, body, payload)):
                if not self._transport.connected(peer):
                    raise BrokerUnreachable(f"broker {peer} just disconnected; nothing was sent")
                raise BrokerBusy(f"the send queue for broker {peer} is full; retry with backoff")
            async with asyncio.timeout(timeout):
                return await response
        except TimeoutError:
            raise RequestTimedOut(
                f"broker {peer} did not respond within {timeout:g} s; the request may have taken effect"
            ) from None
        finally:
            self._calls.end(correlation)

    # -- transport callbacks ------------------------------------------------------------------------------------

    def own_hello(self) -> Hello:
        """See `transport.Receiver`."""
        recovery = self._recovery()
        return msgspec.structs.replace(self._hello, voters_changed=recovery > 0, recovery=recovery)

    def peer_history(self, hello: Hello) -> None:
        """Only Raft acts on a peer's history."""

    def peer_connected(self, peer: int, hello: Hello) -> None:
        """See `transport.Receiver`."""
        self._connection_ids[peer] = self._connection_ids.get(peer, 0) + 1
        self._started_receiver.peer_connected(peer)

    def peer_lost(self, peer: int) -> None:
        """See `transport.Receiver`."""
        self._connection_ids[peer] += 1
        self._calls.lost(peer)
        self._started_receiver.peer_lost(peer)

    def peer_refused(self, peer: int) -> None:
        """Report that `peer` refused a connection attempt."""
        if not self._stopped:
            self._started_receiver.peer_refused(peer)

    def peer_message(self, peer: int, body: bytes | memoryview) -> None:
        """See `transport.Receiver`."""
        message = decode_message(body)
        if message.kind is PeerKind.FRAME:
            frame = decode_frame(message.head, message.payload)
            if frame.sender != peer:
                raise InvalidRequest(f"a frame with sender id {frame.sender} came from broker {peer}")
            self._started_receiver.peer_frame(peer, frame)
        elif message.kind is PeerKind.CALL:
            self._serve(peer, message)
        elif message.kind is PeerKind.RESPONSE:
            self._calls.complete(peer, message.correlation, (message.head, message.payload))
        else:
            self._calls.complete(peer, message.correlation, decode_error(message.head))

    @property
    def _started_receiver(self) -> PeerReceiver:
        assert self._receiver is not None
        return self._receiver

    # -- incoming calls -----------------------------------------------------------------------------------------

    def _serve(self, peer: int, message: PeerMessage) -> None:
        connection_id, size = self._connection_ids[peer], len(message.head) + len(message.payload)
        if self._stopped:
            self._respond(peer, connection_id, message, BrokerShuttingDown())
            return
        quota = self._incoming_quotas.setdefault(peer, Quota())
        if not quota.take(size):
            self._respond(
                peer,
                connection_id,
                message,
                BrokerBusy("too many requests from the calling broker are in flight; nothing was changed"),
            )
            return
        try:
            call = self._started_receiver.peer_call(peer, message.method, message.head, message.payload)
        except Exception as error:
            quota.release(size)
            self._respond(peer, connection_id, message, error)
            return
        task = asyncio.ensure_future(call)
        self._tasks.add(task)
        task.add_done_callback(
            partial(self._on_call_done, peer, connection_id, message._replace(payload=_EMPTY_PAYLOAD), quota, size)
        )

    def _on_call_done(
        self, peer: int, connection_id: int, message: PeerMessage, quota: Quota, size: int, task: asyncio.Future[Any]
    ) -> None:
        self._tasks.discard(task)
        quota.release(size)
        if task.cancelled():
            self._respond(peer, connection_id, message, BrokerShuttingDown())
        elif (error := task.exception()) is not None:
            self._respond(peer, connection_id, message, error)
        else:
            self._respond(peer, connection_id, message, task.result())

    def _respond(
        self,
        peer: int,
        connection_id: int,
        message: PeerMessage,
        result: tuple[bytes, Sequence[Buffer]] | BaseException,
    ) -> None:
        """Send a response or error on the connection that the call came from. Disconnect if neither can be queued."""
        correlation, method = message.correlation, message.method
        if self._connection_ids[peer] != connection_id:
            return
        if not isinstance(result, BaseException):
            try:
                parts = encode_message(PeerKind.RESPONSE, correlation, method, *result)
            except FlyqError as error:
                result = error
            else:
                if self._transport.send_parts(peer, parts):
                    return
                result = RequestTimedOut(
                    "the response did not fit in the send queue; the request may have taken effect"
                )
        if not isinstance(result, FlyqError):
            _log.error("call %d from broker %d failed", method, peer, exc_info=result)
            result = FlyqError(f"{type(result).__name__}: see the log of broker {self.me} for details")
        parts = encode_message(PeerKind.ERROR, correlation, method, encode_error(result))
        if not self._transport.send_parts(peer, parts):
            self._transport.disconnect(peer)  # the peer is not reading; its calls fail with `OutcomeUnknown`


_EMPTY_PAYLOAD = memoryview(b"")
