"""Accept TLS connections, limiting the number and rate of handshakes to protect established clients.

A connection occupies a handshake slot from the moment it is accepted; when all slots are taken, the connection that
has held its slot longest is closed (evicted). Once a connection has sent a ClientHello, it waits in a queue for its
handshake. While that queue is long, new connections stay in the kernel's backlog.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from ssl import SSLContext
from typing import NamedTuple

from flyq.host.descriptors import descriptor_budget
from flyq.host.tasks import start_loop
from flyq.model.limits import HANDSHAKE_TIMEOUT_MS, HANDSHAKES_PER_SECOND, KIB, MAX_HANDSHAKE_LOOP_FRACTION
from flyq.net.listen import listen_addresses

_log = logging.getLogger("flyq.net")

BURST_SECONDS = 0.5
"""After an idle period, the rate limiter allows a burst of as many events as it normally allows in this time."""
MAX_QUEUED_HANDSHAKES = 32
"""No connections are accepted while this many are queued for their handshake."""
_ACCEPT_RETRY_SECONDS = 0.1
"""The wait after a failed accept, which usually means that file descriptors have run out."""
_HANDSHAKE_RECORD = b"\x16\x03"
"""The start of a ClientHello record. One more version byte and a two-byte length follow (RFC 8446, 5.1)."""
_RECORD_HEADER = 5
_MAX_RECORD = 16 * KIB


class HandshakeOptions(NamedTuple):
    """One connection's TLS context and protocol factory. A handshake takes `cost` seconds of event loop time."""

    context: SSLContext
    protocol: Callable[[], asyncio.BaseProtocol]
    cost: float = 0.0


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


class TlsAcceptor:
    """Created by `start_tls_acceptor`. `done`, `failed` and `evicted` count handshakes by outcome."""

    def __init__(
        self, listening: Sequence[socket.socket], get_options: OptionsFactory, limits: HandshakeLimits | None = None
    ) -> None:
        limits = limits or HandshakeLimits()
        self.done = 0
        self.failed = 0
        self.evicted = 0
        self._loop = asyncio.get_running_loop()
        self._get_options = get_options
        self.port = int(listening[0].getsockname()[1])
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._max_handshakes = limits.slots_per_port
        self._queue_lock = asyncio.Lock()
        """Admits handshakes one at a time, in order."""
        self._queued = 0
        self._rate_limiter = limits.rate_limiter
        self._queue_advanced = asyncio.Event()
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
        rate_limiter = HandshakeRateLimiter()
        while True:
            while self._queued >= MAX_QUEUED_HANDSHAKES:
                self._queue_advanced.clear()
                await self._queue_advanced.wait()
            try:
                accepted, _ = await self._loop.sock_accept(listening)
            except OSError as error:
                _log.warning("cannot accept a connection: %s", error.strerror or error)
                await asyncio.sleep(_ACCEPT_RETRY_SECONDS)
                continue
            self._start_handshake(accepted)
            await asyncio.sleep(rate_limiter.take(self._loop.time(), 1 / HANDSHAKES_PER_SECOND))

    def _start_handshake(self, accepted: socket.socket) -> None:
        if len(self._handshakes) >= self._max_handshakes:
            oldest = next(iter(self._handshakes))
            del self._handshakes[oldest]
            oldest.cancel()
            self.evicted += 1
        task = self._loop.create_task(self._handshake(accepted), name="flyq-handshake")
        self._handshakes[task] = None
        task.add_done_callback(lambda done: self._handshakes.pop(done, None))

    async def _handshake(self, accepted: socket.socket) -> None:
        try:
            context, protocol = await self._wait_for_admission(accepted)
            await self._loop.connect_accepted_socket(
                protocol, accepted, ssl=context, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_MS / 1000
            )
        except OSError as error:  # includes TLS errors and timeouts
            self.failed += 1
            _log.debug("a TLS handshake failed: %s", error)
        else:
            self.done += 1

    async def _wait_for_admission(
        self, accepted: socket.socket
    ) -> tuple[SSLContext, Callable[[], asyncio.BaseProtocol]]:
        """Wait for the ClientHello, then in the handshake queue. Closes the socket on a timeout or any other error."""
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_MS / 1000):
                await self._wait_for_client_hello(accepted)
            options = self._get_options()
            await self._wait_in_queue(options.cost)
        except BaseException:
            accepted.close()
            raise
        return options.context, options.protocol

    async def _wait_in_queue(self, cost: float) -> None:
        """Wait in the handshake queue. Handshakes start one at a time, so that other events run between them."""
        self._queued += 1
        try:
            async with self._queue_lock:
                await asyncio.sleep(self._rate_limiter.take(self._loop.time(), cost / MAX_HANDSHAKE_LOOP_FRACTION))
        finally:
            self._queued -= 1
            self._queue_advanced.set()

    async def _wait_for_client_hello(self, accepted: socket.socket) -> None:
        """Wait for the whole first TLS record, or just a header's worth of bytes if the client does not send TLS.

        Until then, the connection occupies a handshake slot but has no TLS state and is not in the handshake queue.
        """
        await self._wait_readable(accepted, _RECORD_HEADER)
        start = accepted.recv(_RECORD_HEADER, socket.MSG_PEEK)
        if start.startswith(_HANDSHAKE_RECORD):
            size = int.from_bytes(start[3:], "big")
            await self._wait_readable(accepted, _RECORD_HEADER + min(size, _MAX_RECORD))
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    async def _wait_readable(self, accepted: socket.socket, size: int) -> None:
        """Wait until `size` bytes can be read or the stream has ended."""
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
        readable = asyncio.Event()
        self._loop.add_reader(accepted, readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(accepted)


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
