"""One connection between two brokers: TLS, a hello in each direction, then messages and heartbeats (RF15).

No data is decrypted until the transport that owns the link has accepted the peer's certificate (R4). After that, only a
small hello frame is parsed until the transport has accepted the hello. Without TLS, the hello alone identifies the
peer. The send queue is bounded.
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
    KIND_HELLO,
    KIND_MESSAGE,
    KIND_PING,
    KIND_PONG,
    Frame,
    FrameReader,
    encode_frame,
    frame_head,
)
from flyq.net.peer.send_queue import Outgoing
from flyq.net.peer.transport import Hello, LinkSettings, decode_hello, encode_hello
from flyq.security.tls.identity import Identity
from flyq.security.tls.peer_tls import TlsPipe

T = TypeVar("T")

_CONTROL = 16 * 1024
"""Messages up to this size may use `LinkSettings.reserve`, so that acks get through when data fills the send queue."""


class Link(asyncio.BufferedProtocol):
    """Either end of a connection.

    The owner awaits `secured`, validates the identity, calls `trust`, exchanges hellos and then calls `open`.
    """

    def __init__(self, settings: LinkSettings, context: ssl.SSLContext | None, *, server: bool) -> None:
        self._loop = asyncio.get_running_loop()
        self._settings = settings
        self._pipe = TlsPipe(context, server=server) if context is not None else None
        self._shared = memoryview(shared_receive_buffer(self._loop))
        self._secured: asyncio.Future[None] = self._loop.create_future()
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader(MAX_RAFT_HELLO)
        self._out = Outgoing(self._loop, self._pipe)
        self._trusted = False
        self._over = False
        self._hello: asyncio.Future[Hello] = self._loop.create_future()
        self._heard: asyncio.Future[None] | None = None
        self._on_message: Callable[[Any], None] | None = None
        self._on_broken: Callable[[FlyqError], None] | None = None
        self._last_sent = self._last_received = self._loop.time()
        self.silent = True
        """Whether no bytes have been received yet."""
        self.hello: Hello | None = None
        self.closed: asyncio.Future[None] = self._loop.create_future()

    # -- event loop callbacks -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._out.begin(self._transport)
        if self._pipe is None:
            self._secured.set_result(None)
        else:
            self._pipe.start()
            self._to_network()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the loop's shared buffer for ciphertext, or the frame reader's buffer for plaintext."""
        return self._reader.get_buffer() if self._pipe is None else self._shared

    def buffer_updated(self, size: int) -> None:
        self._last_received = self._loop.time()
        self.silent = False
        if self._heard is not None and not self._heard.done():
            self._heard.set_result(None)
        if self._pipe is None:
            self._reader.received(size)
            self._deliver()
        else:
            self._decipher(self._pipe, self._shared[:size])
        if not self._trusted and self._secured.done():
            self._read_on(False)  # until the owner has validated the certificate

    def _decipher(self, pipe: TlsPipe, data: Buffer) -> None:
        try:
            pipe.feed(data)
            self._to_network()  # handshake messages
            if pipe.established and not self._secured.done():
                self._secured.set_result(None)
            self._take(pipe)
        except ssl.SSLError as error:
            self._not_secured(error)

    def pause_writing(self) -> None:
        self._out.pause()

    def resume_writing(self) -> None:
        self._out.resume()

    def eof_received(self) -> bool:
        """Close the connection. A link is never half-open."""
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._over = True
        self._out.clear()
        if not self.closed.done():
            self.closed.set_result(None)
        for future in (self._secured, self._hello):
            if not future.done():
                future.cancel()
        if self._heard is not None and not self._heard.done():
            self._heard.cancel()

    # -- setup ----------------------------------------------------------------------------------------------

    async def secured(self) -> Identity | None:
        """Wait for the handshake and return the identity in the peer's certificate, or None if there is none.

        Raises `OSError`, which includes `TimeoutError`.
        """
        await self._within_handshake_time(self._secured)
        return self._pipe.identity if self._pipe is not None else None

    def trust(self) -> None:
        """Start reading from the peer. Call this only after validating its certificate."""
        self._trusted = True
        self._read_on(True)
        self._go_on()

    def say_hello(self, hello: Hello) -> None:
        self._write(encode_frame(KIND_HELLO, encode_hello(hello, self._settings.protocol)))

    async def hear_hello(self) -> Hello:
        """Wait for the peer's hello. Raises `OSError`, or a `FlyqError` if the hello is invalid."""
        return await self._within_handshake_time(self._hello)

    async def _within_handshake_time(self, future: asyncio.Future[T]) -> T:
        try:
            async with asyncio.timeout(self._settings.handshake):
                return await asyncio.shield(future)
        except asyncio.CancelledError:
            if future.cancelled():
                raise ConnectionResetError("the connection was lost") from None
            raise

    def open(self, on_message: Callable[[Any], None], on_broken: Callable[[FlyqError], None]) -> None:
        """Start delivering messages, after the hello was accepted. `on_broken` is called on a protocol violation."""
        self._reader.limit = self._settings.max_frame
        self._reader.make_room(self._settings.room)
        self._on_message, self._on_broken = on_message, on_broken
        self._read_on(True)
        self._go_on()

    # -- open link ------------------------------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        return self._out.unsent

    def send(self, parts: Sequence[Buffer], flush: bool = False) -> bool:
        """Queue a message, or return False if it is dropped. The parts must not be modified afterwards."""
        size = sum(map(len, parts))
        if self._over:
            return False
        if unsent := self._out.unsent:
            room = self._settings.max_unsent - unsent
            if size > room + (self._settings.reserve if size <= _CONTROL else 0):
                return False
        self._last_sent = self._loop.time()
        head = frame_head(KIND_MESSAGE, size)
        self._out.put((head, *parts), len(head) + size, flush)
        return True

    def keep_alive(self, *, judge: bool) -> None:
        """Send a heartbeat if idle, or abort if the peer has been silent too long. Call this a few times a second.

        `judge=False` skips the silence check. Pass it after an event loop stall, when the peer's data may have arrived
        but not been read yet (RF10).
        """
        now = self._loop.time()
        if judge and now - self._last_received >= self._settings.dead:
            self.abort()
        elif now - self._last_sent >= self._settings.idle:
            self._write(encode_frame(KIND_PONG))

    async def is_alive(self, timeout: float) -> bool:
        """Ping the peer and return whether anything arrives within `timeout` seconds."""
        if self.closed.done():
            return False
        if self._heard is None or self._heard.done():
            self._heard = self._loop.create_future()
        self._write(encode_frame(KIND_PING))
        done, _ = await asyncio.wait([self._heard], timeout=timeout)
        return bool(done) and not self._heard.cancelled()

    async def close(self, timeout: float) -> None:
        """Send the queued data and close, or abort after `timeout` seconds."""
        if self._transport is not None and not self._over:
            self._out.drain()
            if self._pipe is not None and self._pipe.established:
                self._pipe.close()
                self._to_network()
            self._transport.close()
            await asyncio.wait([self.closed], timeout=timeout)
        self.abort()

    def abort(self) -> None:
        self._over = True
        if self._transport is not None:
            self._transport.abort()

    # -- frames ---------------------------------------------------------------------------------------------

    def _read_on(self, on: bool) -> None:
        """Resume or pause reading. Pausing limits the data buffered during validation to one read."""
        if self._transport is None or self._over or self._transport.is_closing():
            return
        if on:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _listens(self) -> bool:
        """Return whether the next frame may be parsed: the hello after `trust`, and later frames after `open`."""
        return self._trusted and not self._over and (self._on_message is not None or not self._hello.done())

    def _go_on(self) -> None:
        """Process the data that arrived while the owner was validating the peer."""
        self._deliver()
        if self._pipe is not None:
            try:
                self._take(self._pipe)
            except ssl.SSLError as error:
                self._not_secured(error)

    def _take(self, pipe: TlsPipe) -> None:
        """Decrypt and deliver received data for as long as frames may be parsed. Raises `ssl.SSLError`."""
        while self._listens():
            buffer = self._reader.get_buffer()
            size = pipe.read_into(buffer)
            self._reader.received(size)
            self._deliver()
            if size < len(buffer):
                break
        self._to_network()  # reading may have produced TLS protocol messages
        if pipe.ended and self._listens():  # otherwise frames that preceded the close still wait for `open`
            self.abort()

    def _deliver(self) -> None:
        """Handle each complete frame."""
        try:
            while self._listens():
                frame = self._reader.next()
                if frame is None:
                    return
                self._handle(frame)
        except FlyqError as error:
            self._break(error)

    def _handle(self, frame: Frame) -> None:
        if self._on_message is None:
            if frame.kind != KIND_HELLO:
                raise MalformedFrame("the first frame must be a hello")
            self.hello = decode_hello(frame.body, self._settings.protocol)
            self._hello.set_result(self.hello)
            self._read_on(False)  # until the owner has validated the hello
        elif frame.kind == KIND_MESSAGE:
            self._on_message(frame.body if self._settings.views else bytes(frame.body))
        elif frame.kind == KIND_PING:
            self._write(encode_frame(KIND_PONG))
        elif frame.kind == KIND_HELLO:
            raise InvalidRequest("unexpected second hello")

    def _break(self, error: FlyqError) -> None:
        if self._on_broken is not None:
            self._on_broken(error)
        elif not self._hello.done():
            self._hello.set_exception(error)
        self.abort()

    def _write(self, data: bytes) -> None:
        """Queue a frame. The frames of one loop iteration share a TLS record and a system call if they fit."""
        if not self._over:
            self._last_sent = self._loop.time()
            self._out.put((data,), len(data))

    def _to_network(self) -> None:
        """Send pending TLS protocol messages, such as handshake data and alerts."""
        data = self._pipe.to_network() if self._pipe is not None else b""
        if data and self._transport is not None and not self.closed.done():
            self._transport.write(data)

    def _not_secured(self, error: ssl.SSLError) -> None:
        """Handle a TLS error: send the alert and close the connection."""
        self._to_network()
        if not self._secured.done():
            self._secured.set_exception(error)
        if self._transport is not None:
            self._transport.close()
