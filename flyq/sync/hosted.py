"""Lets other threads use an asyncio client through blocking objects, on the event loop that the client already has."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from flyq.client import api
from flyq.client.settings import ClientSettings
from flyq.model.errors import ClientClosed, UsageError
from flyq.sync.boundary import Background
from flyq.sync.callbacks import Callbacks
from flyq.sync.connection import Connection


class _HostedLoop(Background):
    """The running loop. It belongs to the application, which logs there, so no log record is diverted."""

    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop(), Callbacks(), lambda _: False)

    def check_process(self) -> None:
        if self.stopped and not self.forked:
            raise ClientClosed("the client is closed")
        super().check_process()

    def check_may_wait(self) -> None:
        self.check_process()
        if asyncio._get_running_loop() is self.loop:
            raise UsageError("this call must wait for the event loop, but runs in it")

    async def stop(self, seconds: float) -> None:
        """Give the queued callbacks `seconds` to finish."""
        finished = asyncio.Event()
        self.callbacks.submit(lambda: self.call_soon(finished.set), is_callback=False)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds if self.callbacks.pending else 0):
                    await finished.wait()
        finally:
            self.stopped = True
            self.callbacks.stop()


class HostedClient:
    """A `ProducerOwner` for a started asyncio client. Whoever started that client also closes it."""

    def __init__(self, background: Background, client: api.Client) -> None:
        self._connection = Connection(background, lambda: client)
        self._closed = False

    @property
    def settings(self) -> ClientSettings:
        return self._connection.inner.settings


@asynccontextmanager
async def hosting(client: api.Client) -> AsyncIterator[HostedClient]:
    """Serve blocking calls in the running loop until the block ends."""
    background = _HostedLoop()
    background.callbacks.thread.start()
    hosted = HostedClient(background, client)
    try:
        yield hosted
    finally:
        hosted._closed = True
        await background.stop(hosted._connection.close_timeout)
