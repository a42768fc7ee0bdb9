"""Accept TLS connections, limiting the number and rate of handshakes to protect established clients.

A connection occupies a handshake slot from the moment it is accepted. Once it has sent a ClientHello, it waits in a
queue for its handshake. When all slots are taken, the oldest connection whose grace period has ended is closed
(evicted). While there is none, or the queue is long, new connections stay in the kernel's backlog. A client that has
left gets no handshake, and `net/backlog.py` decides when to refuse clients.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from ssl import SSLContext
from typing import NamedTuple

from flyq.host.clock import thread_time
from flyq.host.concurrency.tasks import start_loop
from flyq.host.descriptors import descriptor_budget
from flyq.model.limits import HANDSHAKE_TIMEOUT_MS, HANDSHAKES_PER_SECOND, KIB
from flyq.net.backlog import BacklogPolicy
from flyq.net.handshake_share import HandshakeShare
from flyq.net.listen import listen_addresses
from flyq.net.rejected_certificates import report_rejection
from flyq.net.tcp_state import has_closed, silent_seconds

_log = logging.getLogger("flyq.net")

BURST_SECONDS = 0.5
"""After an idle period, the rate limiter allows a burst of as many events as it normally allows in this time."""
MAX_QUEUED_HANDSHAKES = 32
"""No connections are accepted while this many are queued for their handshake."""
HELLO_GRACE_SECONDS = 1.0
"""How long a new connection is safe from eviction."""
HANDSHAKE_GRACE_SECONDS = 5.0
"""The same, from its ClientHello. If slow clients were evicted sooner, a storm of them would complete no handshake."""
PLAINTEXT_LOG_SECONDS = 60.0
"""A port logs at most one client without TLS in this time, because such clients retry endlessly."""
_SLOT_POLL_SECONDS = 0.02
_DROPS_PER_TURN = 32
"""Connections that are closed without a handshake in one event loop iteration."""
_ACCEPT_RETRY_SECONDS = 0.1
"""The wait after a failed accept, which usually means that file descriptors have run out."""
_HANDSHAKE_RECORD = b"\x16\x03"
"""The start of a ClientHello record. One more version byte and a two-byte length follow (RFC 8446, 5.1)."""
_RECORD_HEADER = 5
_MAX_RECORD = 16 * KIB


class HandshakeOptions(NamedTuple):
    """One connection's TLS context and protocol factory. A handshake takes `cost` seconds of event loop time.

    If the handshake rejects the client's certificate, `on_rejection` is called with its address and the reason.
    """

    context: SSLContext
    protocol: Callable[[], asyncio.BaseProtocol]
    cost: float = 0.0
    on_rejection: Callable[[str, str], None] | None = None


OptionsFactory = Callable[[], HandshakeOptions]


class HandshakeRateLimiter:
    """Spaces events out while allowing a short burst. Times are seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._due = 0.0

    def take(self, now: float, gap: float) -> float:
        """Record an event that should follow the previous one by `gap` seconds, and return how long it must wait."""
        self._due = max(self._due, now - BURST_SECONDS) + gap
        return max(0.0, self._due - now)


class HandshakeLimits:
    """One port's allowance of descriptors and CPU time for handshakes, to be shared by `ports` ports."""

    def __init__(self, ports: int = 1) -> None:
        self.slots_per_port = max(1, descriptor_budget().handshakes // max(1, ports))
        self.rate_limiter = HandshakeRateLimiter()
        self.share = HandshakeShare()


class TlsAcceptor:
    """Created by `start_tls_acceptor`. `done`, `failed`, `evicted` and `refused` count handshakes by outcome.

    A handshake whose client has left counts as failed.
    """

    def __init__(
        self, listening: Sequence[socket.socket], get_options: OptionsFactory, limits: HandshakeLimits | None = None
    ) -> None:
        limits = limits or HandshakeLimits()
        self.done = 0
        self.failed = 0
        self.evicted = 0
        self.refused = 0
        self._loop = asyncio.get_running_loop()
        self._get_options = get_options
        self.sockets = tuple(listening)
        self.port = int(listening[0].getsockname()[1])
        self._handshakes: dict[asyncio.Task[None], float] = {}
        """The handshakes that hold a slot, oldest first, each with the end of its grace period."""
        self._max_handshakes = limits.slots_per_port
        self._queue_lock = asyncio.Lock()
        """Admits handshakes one at a time, in order."""
        self._queued = 0
        self._rate_limiter = limits.rate_limiter
        self._share = limits.share
        self._queue_advanced = asyncio.Event()
        self._next_plaintext_log = self._loop.time()
        self._accepting = [self._start_accepting(sock) for sock in listening]

    def close(self) -> None:
        """Stop accepting, and abort the handshakes in progress. Idempotent."""
        for task in (*self._accepting, *self._handshakes):
            task.cancel()

    def _start_accepting(self, listening: socket.socket) -> asyncio.Task[None]:
        task = start_loop("flyq-accept", self._accept, listening)
        # Close the socket only after the event loop has stopped watching it.
        task.add_done_callback(lambda _: listening.close())
        return task

    async def _accept(self, listening: socket.socket) -> None:
        rate_limiter, policy = HandshakeRateLimiter(), BacklogPolicy()
        while True:
            while self._queued >= MAX_QUEUED_HANDSHAKES:
                self._queue_advanced.clear()
                await self._queue_advanced.wait()
            if self._is_full() and self._evictable() is None:
                await asyncio.sleep(_SLOT_POLL_SECONDS)
                continue
            try:
                accepted = self._next_to_serve(listening, policy)
            except BlockingIOError:
                policy.on_empty()
                await self._wait_readable(listening)
                continue
            except OSError as error:
                _log.warning("cannot accept a connection: %s", error.strerror or error)
                await asyncio.sleep(_ACCEPT_RETRY_SECONDS)
                continue
            if accepted is None:
                await asyncio.sleep(0)
                continue
            self._start_handshake(accepted)
            await asyncio.sleep(rate_limiter.take(self._loop.time(), 1 / HANDSHAKES_PER_SECOND))

    def _next_to_serve(self, listening: socket.socket, policy: BacklogPolicy) -> socket.socket | None:
        """Accept connections until one is to be served, and close the others. Return None after `_DROPS_PER_TURN`.

        Raises `BlockingIOError` if the backlog is empty.
        """
        for _ in range(_DROPS_PER_TURN):
            accepted = listening.accept()[0]
            has_left = has_closed(accepted.fileno())
            must_refuse = policy.must_refuse(self._loop.time(), silent_seconds(accepted), has_left)
            if has_left:
                self.failed += 1
            elif must_refuse:
                self.refused += 1
            else:
                accepted.setblocking(False)
                return accepted
            accepted.close()  # without a TLS alert, which Kafka's Java client would treat as fatal
        return None

    def _is_full(self) -> bool:
        return len(self._handshakes) >= self._max_handshakes

    def _evictable(self) -> asyncio.Task[None] | None:
        now = self._loop.time()
        return next((task for task, grace_ends in self._handshakes.items() if grace_ends <= now), None)

    def _start_handshake(self, accepted: socket.socket) -> None:
        if self._is_full() and (oldest := self._evictable()) is not None:
            del self._handshakes[oldest]
            oldest.cancel()
            self.evicted += 1
        task = self._loop.create_task(self._handshake(accepted), name="flyq-handshake")
        self._handshakes[task] = self._loop.time() + HELLO_GRACE_SECONDS
        task.add_done_callback(lambda done: self._handshakes.pop(done, None))

    async def _handshake(self, accepted: socket.socket) -> None:
        try:
            context, protocol, _, on_rejection = await self._wait_for_admission(accepted)
            if on_rejection is not None:
                report_rejection(context, partial(on_rejection, _address_of(accepted)))
            await self._loop.connect_accepted_socket(
                protocol, accepted, ssl=context, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_MS / 1000
            )
        except OSError as error:  # includes TLS errors and timeouts
            self.failed += 1
            _log.debug("a TLS handshake failed: %s", error)
        else:
            self.done += 1

    async def _wait_for_admission(self, accepted: socket.socket) -> HandshakeOptions:
        """Wait for the ClientHello, then in the handshake queue. Closes the socket on a timeout or any other error."""
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_MS / 1000):
                await self._wait_for_client_hello(accepted)
            if (task := asyncio.current_task()) in self._handshakes:
                self._handshakes[task] = self._loop.time() + HANDSHAKE_GRACE_SECONDS
            options = self._get_options()
            await self._wait_in_queue(accepted, options.cost)
        except BaseException:
            accepted.close()
            raise
        return options

    async def _wait_in_queue(self, accepted: socket.socket, cost: float) -> None:
        """Wait in the handshake queue. Handshakes start one at a time, so that other events run between them."""
        self._queued += 1
        try:
            async with self._queue_lock:
                if has_closed(accepted.fileno()):
                    raise ConnectionAbortedError("the client has left")
                now = self._loop.time()
                await asyncio.sleep(self._rate_limiter.take(now, self._share.gap(now, thread_time(), cost)))
        finally:
            self._queued -= 1
            self._queue_advanced.set()

    async def _wait_for_client_hello(self, accepted: socket.socket) -> None:
        """Wait for the whole first TLS record, or just a header's worth of bytes if the client does not send TLS.

        Until then, the connection occupies a handshake slot but has no TLS state and is not in the handshake queue.
        """
        await self._wait_for_bytes(accepted, _RECORD_HEADER)
        start = accepted.recv(_RECORD_HEADER, socket.MSG_PEEK)
        if start.startswith(_HANDSHAKE_RECORD):
            size = int.from_bytes(start[3:], "big")
            await self._wait_for_bytes(accepted, _RECORD_HEADER + min(size, _MAX_RECORD))
        elif len(start) == _RECORD_HEADER:
            self._log_plaintext(accepted)
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    def _log_plaintext(self, accepted: socket.socket) -> None:
        """Log a client that does not use TLS. A Kafka client reports only that the connection was closed."""
        if (now := self._loop.time()) >= self._next_plaintext_log:
            self._next_plaintext_log = now + PLAINTEXT_LOG_SECONDS
            _log.info(
                "connection from %s closed: port %d requires TLS, but the client does not use it",
                _address_of(accepted),
                self.port,
            )

    async def _wait_for_bytes(self, accepted: socket.socket, size: int) -> None:
        """Wait until `size` bytes can be read or the stream has ended."""
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
        await self._wait_readable(accepted)

    async def _wait_readable(self, sock: socket.socket) -> None:
        readable = asyncio.Event()
        self._loop.add_reader(sock, readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(sock)


def _address_of(accepted: socket.socket) -> str:
    """Return the client's `host:port`, or an empty string if it has reset the connection."""
    with suppress(OSError):
        host, port = accepted.getpeername()[:2]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return ""


async def start_tls_acceptor(
    host: str, port: int, backlog: int, get_options: OptionsFactory, limits: HandshakeLimits | None = None
) -> TlsAcceptor:
    """Listen on the same port on all addresses of `host`. Port 0 picks a free one. Raises `OSError`."""
    listening: list[socket.socket] = []
    try:
        for address in await listen_addresses(host):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            bind_port = port or (listening[0].getsockname()[1] if listening else 0)
            sock = socket.create_server((address, bind_port), family=family, backlog=backlog)
            sock.setblocking(False)
            listening.append(sock)
    except BaseException:
        for sock in listening:
            sock.close()
        raise
    return TlsAcceptor(listening, get_options, limits)
