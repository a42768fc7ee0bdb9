"""Waiting until metadata is applied here as far as somebody was told."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from typing import Any

from flyq.model.errors import FlyqError, RequestTimedOut
from flyq.raft.interfaces import Consensus


class AppliedWait:
    """Subscribes to `node`; make it before the node's `start`."""

    def __init__(self, node: Consensus) -> None:
        self._node = node
        self._numbers = itertools.count()
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._ended: FlyqError | None = None
        node.subscribe(self._applied, self._passed)

    async def until(self, index: int, deadline: float) -> None:
        """Returns when everything up to `index` is applied. Raises `RequestTimedOut`, or what `give_up` was told."""
        if self._node.applied_index() >= index:
            return
        if self._ended is not None:
            raise self._ended
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (index, next(self._numbers), future))
        try:
            async with asyncio.timeout_at(deadline):
                await future
        except TimeoutError:
            raise RequestTimedOut("the change is accepted, but not applied on this broker yet") from None

    def give_up(self, error: FlyqError) -> None:
        """Nothing more will be applied here."""
        self._ended = error
        waiting, self._waiting = self._waiting, []
        for _, _, future in waiting:
            if not future.done():
                future.set_exception(error)

    def _applied(self, index: int, _: Any) -> None:
        self._passed(index)

    def _passed(self, index: int) -> None:
        while self._waiting and (self._waiting[0][0] <= index or self._waiting[0][2].done()):
            future = heapq.heappop(self._waiting)[2]
            if not future.done():
                future.set_result(None)
