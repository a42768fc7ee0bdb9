"""The asyncio protocol around an assembler of frames, shared by client and server connections."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Protocol, cast
from weakref import WeakKeyDictionary

from flyq.host.filesystem import Buffer
from flyq.model.limits import WRITE_BUFFER_HIGH
from flyq.net.paced_tls import PacedTls, wrap_if_tls
from flyq.protocol.frame import pack_frame
from flyq.protocol.splitting import RECEIVE_BUFFER

_receive_buffers: WeakKeyDictionary[asyncio.AbstractEventLoop, memoryview] = WeakKeyDictionary()


def shared_receive_buffer(loop: asyncio.AbstractEventLoop) -> memoryview:
    """Return the buffer into which all connections of a loop receive small frames.

    Sharing is safe because the loop fills and drains the buffer without running anything else in between.
    """
    buffer = _receive_buffers.get(loop)
    if buffer is None:
        buffer = _receive_buffers[loop] = memoryview(bytearray(RECEIVE_BUFFER))
    return buffer


_JOIN_BELOW = 64 * 1024
"""Buffers below this size are joined before sending, because the copy costs less than a separate system call."""
_JOINED_BYTES = 512 * 1024
"""Once the joined buffers reach this size, they are sent and a new group begins."""


def _join_small(buffers: Sequence[Buffer]) -> Iterator[Buffer]:
    group: list[Buffer] = []
    size = 0
    for buffer in buffers:
        large = len(buffer) >= _JOIN_BELOW
        if group and (large or size >= _JOINED_BYTES):
            yield b"".join(group)
            group, size = [], 0
        if large:
            yield buffer
        else:
            group.append(buffer)
            size += len(buffer)
    if group:
        yield b"".join(group)


class Assembler(Protocol):
    """See `ResponseAssembler` and `FrameAssembler`."""

    @property
    def is_idle(self) -> bool: ...

    def get_buffer(self) -> memoryview: ...

    def close(self) -> None: ...


class FrameConnection(asyncio.BufferedProtocol):
    """Owns the transport and sends frames. Subclasses consume the received frames from `self._assembler`.

    The class has no `__slots__`, because compiled classes could not inherit from it then.
    """

    def __init__(self, assembler: Assembler) -> None:
        self._assembler = assembler
        self._transport: asyncio.Transport | None = None
        self._tls_transport: PacedTls | None = None
        """On a TLS connection, the transport wrapper that adds flow control for writes. None without TLS."""
        self._loop = asyncio.get_running_loop()
        self._uses_writelines = False
        self.is_closed = False
        self.closed: asyncio.Future[None] = self._loop.create_future()
        self._writing_paused = False
        self.last_received = self._loop.time()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Attach the transport. Called by the event loop, or by the code that upgraded an HTTP connection."""
        stream = cast(asyncio.Transport, transport)
        self._tls_transport = wrap_if_tls(stream)
        self._transport = self._tls_transport or stream
        if self._tls_transport is not None:
            self._uses_writelines = True
            return
        stream.set_write_buffer_limits(high=WRITE_BUFFER_HIGH)
        # uvloop sends a list of buffers with one system call; asyncio before 3.12 would copy them together first
        self._uses_writelines = type(transport).__module__.startswith("uvloop")

    @property
    def has_partial_frame(self) -> bool:
        """Whether a frame has begun to arrive, but is not complete."""
        return not self._assembler.is_idle

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._assembler.get_buffer()

    def send_frame(
        self,
        kind: int,
        api_key: int,
        version: int,
        correlation_id: int,
        metadata: bytes,
        payload: Sequence[Buffer] = (),
    ) -> None:
        """Queue a frame for sending; a closed connection drops it."""
        transport = self._transport
        if transport is None or self.is_closed:
            return
        if not payload:
            transport.write(pack_frame(kind, api_key, version, correlation_id, metadata))
            return
        size = sum(map(len, payload))
        head = pack_frame(kind, api_key, version, correlation_id, metadata, size)
        self.send_buffers([head, *payload])

    def send_buffers(self, buffers: Sequence[Buffer]) -> None:
        """Queue buffers for sending. Large ones are not copied."""
        transport = self._transport
        if transport is None:
            return
        if self._uses_writelines:
            transport.writelines(buffers)
        else:
            for buffer in _join_small(buffers):
                if transport.is_closing():
                    return  # the socket has failed, and asyncio would log every further write
                transport.write(buffer)

    @property
    def unsent(self) -> int:
        """The number of bytes that are queued for sending."""
        return self._transport.get_write_buffer_size() if self._transport is not None else 0

    def pause_writing(self) -> None:
        self._writing_paused = True
        if self._tls_transport is not None:
            self._tls_transport.pause()

    def resume_writing(self) -> None:
        """Resume writing. Sending the queued data may pause it again at once."""
        self._writing_paused = False
        if self._tls_transport is not None:
            self._tls_transport.resume()

    def close(self) -> None:
        """Send the queued data, then close."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        # uvloop's TLS transport keeps references to this protocol, in a cycle that the garbage collector cannot see.
        self._transport = self._tls_transport = None
        self._assembler.close()
        if not self.closed.done():
            self.closed.set_result(None)
