"""Flow control for writes to a TLS connection.

The event loop encrypts each write immediately, into a buffer that `get_write_buffer_size` does not count. A peer that
does not read could thus make this process buffer unlimited data, so data that the socket cannot accept is queued and
counted here.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from flyq.host.filesystem import Buffer
from flyq.model.limits import KIB

CHUNK_BYTES = 64 * KIB
"""The largest single write to the wrapped transport. It equals the event loop's default write buffer limit. The loop
may hold about twice this many encrypted bytes."""


def wrap_if_tls(transport: asyncio.Transport) -> PacedTls | None:
    """Wrap a TLS transport unless it is already wrapped. Returns None for a plaintext transport."""
    if isinstance(transport, PacedTls):
        return transport
    return None if transport.get_extra_info("sslcontext") is None else PacedTls(transport)


class PacedTls(asyncio.Transport):
    """Wraps a TLS transport. Its protocol must forward `pause_writing` and `resume_writing` to `pause` and `resume`."""

    def __init__(self, transport: asyncio.Transport) -> None:
        super().__init__()
        self._transport = transport
        self._waiting: deque[memoryview] = deque()
        self._size = 0
        self.is_full = False
        """Whether the transport has requested a pause in writing."""
        self._closing = self._closed = False
        # The event loops do not promise to provide this after the connection is lost.
        self._ssl_object: ssl.SSLObject = transport.get_extra_info("ssl_object")
        self._unread = b""
        transport.set_write_buffer_limits(high=CHUNK_BYTES)

    def write(self, data: Buffer) -> None:
        """Send `data` when there is room. It must not be modified until then."""
        if not self._waiting and not self.is_full and len(data) <= CHUNK_BYTES:
            self._transport.write(data)
            return
        self._waiting.append(memoryview(data))
        self._size += len(data)
        self._flush()

    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        for data in list_of_data:
            self.write(data)

    def pause(self) -> None:
        self.is_full = True

    def resume(self) -> None:
        self.is_full = False
        self._flush()

    def _flush(self) -> None:
        waiting = self._waiting
        while waiting and not self.is_full:
            data = waiting[0]
            if len(data) <= CHUNK_BYTES:
                waiting.popleft()
            else:
                waiting[0], data = data[CHUNK_BYTES:], data[:CHUNK_BYTES]
            self._size -= len(data)
            self._transport.write(data)
        if self._closing and not waiting and not self._closed:
            self._closed = True  # after a second `close`, asyncio's TLS transport can no longer be aborted
            self._transport.close()

    def get_write_buffer_size(self) -> int:
        """Return the unsent bytes, including an estimate for the buffer that the event loop does not count."""
        buffered = self._transport.get_write_buffer_size()
        return self._size + buffered + (CHUNK_BYTES if buffered else 0)

    def close(self) -> None:
        self._closing = True
        self._flush()

    def abort(self) -> None:
        self._waiting.clear()
        self._size = 0
        self._closed = True
        self._transport.abort()

    def is_closing(self) -> bool:
        return self._closing or self._transport.is_closing()

    @property
    def is_closed_locally(self) -> bool:
        """Whether `close` or `abort` was called."""
        return self._closing or self._closed

    def unread_input(self) -> bytes:
        """Return the data that the event loop has received but not delivered. Call this only after the stream ends."""
        pieces = [self._unread]
        with suppress(ssl.SSLError):  # no further record is complete and valid
            while piece := self._ssl_object.read(CHUNK_BYTES):
                pieces.append(piece)
        self._unread = b"".join(pieces)
        return self._unread

    def pause_reading(self) -> None:
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._transport.resume_reading()

    def is_reading(self) -> bool:
        return self._transport.is_reading()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._transport.set_protocol(protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._transport.get_extra_info(name, default)
