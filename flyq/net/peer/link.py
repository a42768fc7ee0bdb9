"""One connection between two brokers: TLS, a hello in each direction, then messages and heartbeats (RF15).

The link's owner is the peer transport that created it. No data is decrypted until the owner has accepted the peer's
certificate (R4). After that, only a small hello frame is parsed until the owner has accepted the hello. Without TLS,
the hello alone identifies the peer. The send queue is bounded.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError, InvalidRequest, MalformedFrame
from flyq.model.limits import MAX_RAFT_HELLO
from flyq.net.connection import shared_receive_buffer
from flyq.net.peer.frame import (
    CONTROL_OFFER,
    KIND_CONTROL,
    KIND_HELLO,
    KIND_MESSAGE,
    KIND_PING,
    KIND_PONG,
    Frame,
    FrameReader,
    encode_frame,
    frame_head,
)
from flyq.net.peer.round_trips import LinkState, RoundTrips
from flyq.net.peer.send_queue import SendQueue
from flyq.net.peer.transport import Hello, LinkSettings, decode_hello, encode_hello
from flyq.security.tls.identity import Identity
from flyq.security.tls.peer_tls import TlsPipe

T = TypeVar("T")

_MAX_CONTROL_BYTES = 16 * 1024
"""Messages up to this size may exceed the send queue's limit by `control_reserve` bytes, so that acks get through when
data fills the queue."""


class Link(asyncio.BufferedProtocol):
    """Either end of a connection.

    The owner awaits `secured`, validates the identity, calls `trust`, exchanges hellos and then calls `open`.
    """

    def __init__(self, settings: LinkSettings, context: ssl.SSLContext | None, *, server: bool) -> None:
        self._loop = asyncio.get_running_loop()
        self._settings = settings
        self._pipe = TlsPipe(context, server=server) if context is not None else None
        self._receive_buffer = shared_receive_buffer(self._loop)
        self._secured: asyncio.Future[None] = self._loop.create_future()
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader(MAX_RAFT_HELLO)
        self._send_queue = SendQueue(self._loop, self._pipe)
        self._trusted = False
        self._closing = False
        self._delivery_seconds = 0.0  # since the link last yielded to the event loop
        self._yielding = False
        self._hello: asyncio.Future[Hello] = self._loop.create_future()
        self._ping_waiter: asyncio.Future[None] | None = None
        self._on_message: Callable[[Any], None] | None = None
        self._on_protocol_error: Callable[[FlyqError], None] | None = None
        self._on_control_offer: Callable[[], None] | None = None  # cleared when the peer's offer arrives
        self._on_control: Callable[[bytes], None] | None = None
        self._last_received = self._loop.time()
        self.round_trips = RoundTrips(self._last_received)
        self.received_nothing = True
        """Whether no bytes have been received yet."""
        self.hello: Hello | None = None
        self.closed: asyncio.Future[None] = self._loop.create_future()

    # -- event loop callbacks -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._send_queue.begin(self._transport)
        if self._pipe is None:
            self._secured.set_result(None)
        else:
            self._pipe.start()
            self._flush_tls()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the loop's shared buffer for ciphertext, or the frame reader's buffer for plaintext."""
        return self._reader.get_buffer() if self._pipe is None else self._receive_buffer

    def buffer_updated(self, size: int) -> None:
        self._last_received = self._loop.time()
        self.received_nothing = False
        if self._ping_waiter is not None and not self._ping_waiter.done():
            self._ping_waiter.set_result(None)
        if self._pipe is None:
            self._reader.received(size)
            self._deliver()
        else:
            self._receive_ciphertext(self._pipe, self._receive_buffer[:size])
        if self._on_message is None and self._secured.done() and not self._can_parse():
            # Pause reading until the owner has validated the certificate or the hello.
            self._set_reading(False)

    def _receive_ciphertext(self, pipe: TlsPipe, data: Buffer) -> None:
        try:
            pipe.feed(data)
            self._flush_tls()  # send any handshake messages
            if pipe.established and not self._secured.done():
                self._secured.set_result(None)
            self._decrypt_frames(pipe)
        except ssl.SSLError as error:
            self._tls_error(error)

    def pause_writing(self) -> None:
        self._send_queue.pause()

    def resume_writing(self) -> None:
        self._send_queue.resume()

    def eof_received(self) -> bool:
        """Close the connection. A link is never half-open."""
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._closing = True
        self._send_queue.clear()
        if not self.closed.done():
            self.closed.set_result(None)
        for future in (self._secured, self._hello):
            if not future.done():
                future.cancel()
        if self._ping_waiter is not None and not self._ping_waiter.done():
            self._ping_waiter.cancel()

    # -- setup ----------------------------------------------------------------------------------------------

    async def secured(self) -> Identity | None:
        """Wait for the TLS handshake and return the identity in the peer's certificate, or None if there is none.

        Raises `OSError`, which includes `TimeoutError`.
        """
        await self._within_handshake_time(self._secured)
        return self._pipe.identity if self._pipe is not None else None

    def trust(self) -> None:
        """Start reading from the peer. Call this only after validating its certificate."""
        self._trusted = True
        self._set_reading(True)
        self._process_buffered()

    def send_hello(self, hello: Hello) -> None:
        self._write(encode_frame(KIND_HELLO, encode_hello(hello, self._settings.protocol)))

    async def receive_hello(self) -> Hello:
        """Wait for the peer's hello. Raises `OSError`, or a `FlyqError` if the hello is invalid."""
        return await self._within_handshake_time(self._hello)

    async def is_confirmed(self) -> bool:
        """Return whether a plaintext peer has accepted our hello, which it shows by sending anything after its own."""
        if not self._reader.is_empty:
            return True
        self._set_reading(True)
        return await self.is_alive(self._settings.handshake_timeout)

    async def _within_handshake_time(self, future: asyncio.Future[T]) -> T:
        try:
            async with asyncio.timeout(self._settings.handshake_timeout):
                return await asyncio.shield(future)
        except asyncio.CancelledError:
            if future.cancelled():
                raise ConnectionResetError("the connection was lost") from None
            raise

    def offer_control(self, on_offer: Callable[[], None], on_message: Callable[[bytes], None]) -> None:
        """Offer the control channel (B10), just before `open`. `on_offer` is called if the peer offers it too."""
        self._on_control_offer, self._on_control = on_offer, on_message
        self._write(encode_frame(KIND_PING, CONTROL_OFFER))

    def open(self, on_message: Callable[[Any], None], on_protocol_error: Callable[[FlyqError], None]) -> None:
        """Start delivering messages. Call this only after accepting the peer's hello."""
        self._reader.limit = self._settings.max_frame
        self._reader.grow_buffer(self._settings.receive_buffer)
        self._on_message, self._on_protocol_error = on_message, on_protocol_error
        self._set_reading(True)
        self._process_buffered()

    # -- open link ------------------------------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        return self._send_queue.unsent

    def send(self, parts: Sequence[Buffer], flush: bool = False, kind: int = KIND_MESSAGE) -> bool:
        """Queue a message and return True, or drop it and return False if the queue is full or the link is closing.

        The parts must not be modified afterwards.
        """
        size = sum(map(len, parts))
        if self._closing:
            return False
        if unsent := self._send_queue.unsent:
            free = self._settings.max_unsent - unsent
            if size > free + (self._settings.control_reserve if size <= _MAX_CONTROL_BYTES else 0):
                return False
        head = frame_head(kind, size)
        self._send_queue.put((head, *parts), len(head) + size, flush)
        return True

    def keep_alive(self, *, check_timeout: bool) -> None:
        """Send a ping, or abort if the peer has been silent too long. Call this a few times a second.

        `check_timeout=False` skips the silence check. Pass it after an event loop stall, when the peer's data may have
        arrived but not been read yet (RF10).
        """
        now = self._loop.time()
        if check_timeout and now - self._last_received >= self._settings.dead_timeout:
            self.abort()
        else:
            self._write(encode_frame(KIND_PING, self.round_trips.ping(now)))

    def state(self) -> LinkState:
        return self.round_trips.state(self._last_received, self._loop.time())

    async def is_alive(self, timeout: float) -> bool:
        """Ping the peer and return whether anything arrives within `timeout` seconds."""
        if self.closed.done():
            return False
        if self._ping_waiter is None or self._ping_waiter.done():
            self._ping_waiter = self._loop.create_future()
        self._write(encode_frame(KIND_PING))
        done, _ = await asyncio.wait([self._ping_waiter], timeout=timeout)
        return bool(done) and not self._ping_waiter.cancelled()

    async def close(self, timeout: float) -> None:
        """Send the queued data and close, or abort after `timeout` seconds."""
        if self._transport is not None and not self._closing:
            self._send_queue.drain()
            if self._pipe is not None and self._pipe.established:
                self._pipe.close()
                self._flush_tls()
            self._transport.close()
            await asyncio.wait([self.closed], timeout=timeout)
        self.abort()

    def abort(self) -> None:
        self._closing = True
        # asyncio raises if a transport is aborted after it has sent its buffer and closed.
        if self._transport is not None and not self.closed.done():
            self._transport.abort()

    # -- frames ---------------------------------------------------------------------------------------------

    def _set_reading(self, enabled: bool) -> None:
        """Resume or pause reading. Pausing limits the data buffered during validation to one read."""
        if self._transport is None or self._closing or self._transport.is_closing():
            return
        if enabled:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _can_parse(self) -> bool:
        """Return whether the next frame may be parsed: the hello after `trust`, and later frames after `open`."""
        if self._closing or self._yielding:
            return False
        return self._trusted and (self._on_message is not None or not self._hello.done())

    def _process_buffered(self) -> None:
        """Process the data that arrived while the owner was validating the peer, or before the link yielded."""
        self._deliver()
        if self._pipe is not None:
            try:
                self._decrypt_frames(self._pipe)
            except ssl.SSLError as error:
                self._tls_error(error)

    def _decrypt_frames(self, pipe: TlsPipe) -> None:
        """Decrypt and deliver received data for as long as frames may be parsed. Raises `ssl.SSLError`."""
        while self._can_parse():
            buffer = self._reader.get_buffer()
            size = pipe.read_into(buffer)
            self._reader.received(size)
            self._deliver()
            if size < len(buffer):
                break
        self._flush_tls()  # reading may have produced TLS protocol messages
        # If the peer ends the TLS session before `open`, delay the abort so that buffered frames are still delivered.
        if pipe.ended and self._can_parse():
            self.abort()

    def _deliver(self) -> None:
        """Handle each complete frame."""
        try:
            while self._can_parse():
                frame = self._reader.next()
                if frame is None:
                    return
                self._handle(frame)
        except FlyqError as error:
            self._protocol_error(error)

    def _handle(self, frame: Frame) -> None:
        if self._on_message is None:
            if frame.kind != KIND_HELLO:
                raise MalformedFrame("the first frame must be a hello")
            self.hello = decode_hello(frame.body, self._settings.protocol)
            self._hello.set_result(self.hello)
            # Pause reading until the owner has validated the hello.
            self._set_reading(False)
        elif frame.kind == KIND_MESSAGE:
            started = self._loop.time()
            self._on_message(frame.body if self._settings.zero_copy else bytes(frame.body))
            seconds = self._loop.time() - started
            self.round_trips.busy_seconds += seconds
            self._delivery_seconds += seconds
            if self._delivery_seconds >= self._settings.delivery_seconds:
                # A follower that catches up on small batches could otherwise block the loop for most of a second.
                self._delivery_seconds, self._yielding = 0.0, True
                self._set_reading(False)
                self._loop.call_soon(self._resume_delivery)
        elif frame.kind == KIND_CONTROL:
            if self._on_control is None or self._on_control_offer is not None:
                raise MalformedFrame("a control message arrived before both sides had offered the control channel")
            self._on_control(bytes(frame.body))
        elif frame.kind == KIND_PING and self._on_control_offer is not None and frame.body == CONTROL_OFFER:
            on_offer, self._on_control_offer = self._on_control_offer, None
            on_offer()
        elif frame.kind == KIND_PING:
            self._write(encode_frame(KIND_PONG, self.round_trips.pong(frame.body)))
        elif frame.kind == KIND_PONG:
            self.round_trips.record_pong(frame.body, self._loop.time())
        elif frame.kind == KIND_HELLO:
            raise InvalidRequest("unexpected second hello")

    def _resume_delivery(self) -> None:
        self._yielding = False
        try:
            self._process_buffered()
        except Exception:
            self.abort()  # as the transport does if `buffer_updated` raises
            raise
        if not self._yielding:
            self._set_reading(True)

    def _protocol_error(self, error: FlyqError) -> None:
        if self._on_protocol_error is not None:
            self._on_protocol_error(error)
        elif not self._hello.done():
            self._hello.set_exception(error)
        self.abort()

    def _write(self, data: bytes) -> None:
        """Queue a frame. The frames of one loop iteration share a TLS record and a system call if they fit."""
        if not self._closing:
            self._send_queue.put((data,), len(data))

    def _flush_tls(self) -> None:
        """Send pending TLS protocol messages, such as handshake data and alerts."""
        data = self._pipe.to_network() if self._pipe is not None else b""
        if data and self._transport is not None and not self.closed.done():
            self._transport.write(data)

    def _tls_error(self, error: ssl.SSLError) -> None:
        """Handle a TLS error: send the alert and close the connection."""
        self._flush_tls()
        if not self._secured.done():
            self._secured.set_exception(error)
        if self._transport is not None:
            self._transport.close()
