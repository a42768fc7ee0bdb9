"""The FIFO send queue of an inter-broker connection.

Large buffers are never joined or copied, so they must not change until sent. The asyncio transport copies any data that
the socket does not accept, so the queue writes one chunk at a time and stops as soon as the socket is full.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final

from flyq.host.filesystem import Buffer
from flyq.security.tls.peer_tls import TlsPipe

_SMALL_BYTES: Final = 32 * 1024
"""Buffers up to this size are joined with their neighbours, because a system call costs more than the copy."""
_MAX_JOINED_BYTES: Final = 128 * 1024
_CHUNK_BYTES: Final = 256 * 1024
"""A large buffer is written in slices of at most this size."""
_MAX_FLUSH_BYTES: Final = 1024 * 1024
"""A flush yields to the event loop after writing this many bytes."""


class SendQueue:
    """The send queue of one connection. `pipe`, if given, encrypts the data."""

    def __init__(self, loop: asyncio.AbstractEventLoop, pipe: TlsPipe | None) -> None:
        self._loop = loop
        self._pipe = pipe
        self._transport: asyncio.Transport | None = None
        self._parts: deque[Buffer] = deque()
        self._size = 0
        self._paused = False
        self._flush_scheduled = False

    def begin(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(high=0)  # pause as soon as the socket is full

    @property
    def unsent(self) -> int:
        return self._size + (self._transport.get_write_buffer_size() if self._transport is not None else 0)

    def put(self, parts: Iterable[Buffer], size: int, flush: bool = False) -> None:
        """Queue buffers totalling `size` bytes. Without `flush`, they wait for the end of this loop iteration."""
        self._parts.extend(parts)
        self._size += size
        if self._flush_scheduled or self._paused:
            return
        # Even with `flush`, a large write is deferred, so that it does not delay the caller.
        if flush and self._size <= _MAX_JOINED_BYTES:
            self._flush()
        else:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def pause(self) -> None:
        self._paused = True

    def resume(self) -> None:
        self._paused = False
        if not self._flush_scheduled:
            self._flush()

    def drain(self) -> None:
        """Pass all queued data to the transport, ignoring flow control, even if the transport must copy it."""
        while self._parts and self._transport is not None:
            self._write(self._transport)

    def clear(self) -> None:
        self._parts.clear()
        self._size = 0
        self._transport = None

    def _flush(self) -> None:
        self._flush_scheduled = False
        allowance = _MAX_FLUSH_BYTES
        transport = self._transport
        while self._parts and not self._paused and transport is not None and not transport.is_closing():
            if allowance <= 0:
                self._flush_scheduled = True
                self._loop.call_soon(self._flush)
                return
            allowance -= self._write(transport)

    def _write(self, transport: asyncio.Transport) -> int:
        chunk = self._next_chunk()
        size = len(chunk)
        self._size -= size
        if self._pipe is not None:
            self._pipe.send(chunk)
            chunk = self._pipe.to_network()
        transport.write(chunk)
        return size

    def _next_chunk(self) -> Buffer:
        """Dequeue the next chunk, joining small buffers and slicing large ones."""
        parts = self._parts
        first = parts[0]
        if len(first) > _SMALL_BYTES:
            if len(first) <= _CHUNK_BYTES:
                return memoryview(parts.popleft())
            view = memoryview(first)
            parts[0] = view[_CHUNK_BYTES:]
            return view[:_CHUNK_BYTES]
        joined, size = [parts.popleft()], len(first)
        while parts and len(parts[0]) <= _SMALL_BYTES and size + len(parts[0]) <= _MAX_JOINED_BYTES:
            size += len(parts[0])
            joined.append(parts.popleft())
        return b"".join(joined) if len(joined) > 1 else first
