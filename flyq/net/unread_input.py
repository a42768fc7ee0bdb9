"""Delivers the input that a TLS connection had received, but its protocol had not read, when the connection was lost.

A paused socket keeps its data, and reports the end of the stream only after that data. The TLS transports of asyncio
and uvloop instead read ahead while they are paused, by up to 512 KiB, and can report the end without delivering that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from flyq.host.filesystem import Buffer


class UnreadInput(asyncio.Transport):
    """Replaces a lost transport. It delivers `data` while it is not paused, and then calls `connection_lost`.

    Writes are discarded.
    """

    def __init__(self, protocol: asyncio.BufferedProtocol, data: bytes, *, is_reading: bool) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._protocol: asyncio.BufferedProtocol | None = protocol
        self._data = memoryview(data)
        self._is_reading = is_reading
        self._next_step: asyncio.Handle | None = None
        self._schedule_step()

    def _schedule_step(self) -> None:
        if self._next_step is None:
            self._next_step = self._loop.call_soon(self._step)

    def _step(self) -> None:
        """Do what one read from a socket would."""
        self._next_step = None
        protocol = self._protocol
        if protocol is None or not self._is_reading:
            return
        if not self._data:
            self.close()
            return
        try:
            buffer = memoryview(protocol.get_buffer(len(self._data)))
            count = min(len(buffer), len(self._data))
            buffer[:count] = self._data[:count]
            self._data = self._data[count:]
            protocol.buffer_updated(count)
        except Exception:
            self.close()  # as the event loop's transports do
            raise
        self._schedule_step()

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._schedule_step()

    def write(self, data: Buffer) -> None:
        pass

    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return True

    def close(self) -> None:
        """Discard the rest of the input."""
        if self._protocol is not None:
            self._loop.call_soon(self._protocol.connection_lost, None)
            self._protocol = None

    def abort(self) -> None:
        self.close()
