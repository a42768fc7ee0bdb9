"""Changes of metadata that mean work on folders: queued, joined where that changes nothing, carried out in order."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from flyq.metadata.image.delta import Delta, joined
from flyq.model.errors import FlyqError, StorageFailed

_log = logging.getLogger("flyq.replica")

CREATED_AT_ONCE = 64
"""Partitions whose folders are made together: they share what is written durably, and fail together."""


class Changes:
    """`carry_out` does one; `on_done` is told after each."""

    def __init__(
        self,
        carry_out: Callable[[Delta], Awaitable[None]],
        on_done: Callable[[], None],
        on_fatal: Callable[[FlyqError], None],
    ) -> None:
        self._carry_out = carry_out
        self._on_done = on_done
        self._on_fatal = on_fatal
        self._queue: asyncio.Queue[Delta] = asyncio.Queue()

    def put(self, delta: Delta) -> None:
        """Carry it out, after those before it."""
        self._queue.put_nowait(delta)

    async def all_done(self) -> None:
        """Return when all that was put is carried out."""
        await self._queue.join()

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            deltas = [await self._queue.get()]
            while not self._queue.empty():
                deltas.append(self._queue.get_nowait())
            for delta in joined(deltas, CREATED_AT_ONCE):
                await self._one(delta)
                self._on_done()
            for _ in deltas:
                self._queue.task_done()
            self._on_done()

    async def _one(self, delta: Delta) -> None:
        try:
            await self._carry_out(delta)
        except StorageFailed as error:
            self._on_fatal(error)
        except FlyqError as error:
            _log.error("a change of metadata could not be carried out: %s", error.message)
        except Exception:  # a bug must not stop the changes that come after
            _log.exception("a change of metadata could not be carried out")
