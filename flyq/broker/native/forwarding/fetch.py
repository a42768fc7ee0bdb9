"""Fetches from partitions that other brokers lead.

All partitions are read first. If there is too little data, each leader gets a long poll whose response omits the
records. The first leader with data or an error ends the wait, and all partitions are read again. An idle consumer
therefore holds no records in memory, reads per leader are bounded, and an idle partition never delays a response.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from msgspec.structs import replace

from flyq.broker.native.forwarding.codec import encode_forwarded
from flyq.broker.native.forwarding.split import PartialResponse, Pieces, by_size, cut, failed, merge
from flyq.broker.services.fetch import MAX_MIN_BYTES, MAX_WAIT_MS
from flyq.broker.services.fetch_limits import partition_limit
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy
from flyq.model.limits import KIB, MAX_FETCH_BYTES, MIB
from flyq.model.messages import core as m
from flyq.protocol import apis
from flyq.protocol.request import Reply, Request

READ_BYTES = 2 * MIB
"""The size limit of one forwarded read. A single batch may exceed it."""
READS_PER_LEADER = 4
"""The limit on forwarded reads in flight to one broker, over all clients. Further reads wait."""
READ_SECONDS = 5.0
WAIT_GRACE_SECONDS = 1.0
_PRESSED = 64 * KIB

Here = Callable[[Request, Sequence[int]], Awaitable[PartialResponse]]
There = Callable[[Request, int, Sequence[int], bytes, Sequence[Buffer], float], Awaitable[PartialResponse]]
"""Runs part of a request on another broker, as `Here` does locally. Neither raises `FlyqError`.

The arguments are the request, the broker, the partitions' positions in the request, the body, payload and timeout.
"""


class ForwardedFetches:
    """The state shared by all forwarded fetches. `allowance` returns the current size limit for a response."""

    def __init__(self, me: int, here: Here, there: There, allowance: Callable[[], int]) -> None:
        self.me = me
        self.here = here
        self.there = there
        self.allowance = allowance
        self.numbers = itertools.count(1)
        self.stopped: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.left_behind: set[asyncio.Task[PartialResponse]] = set()
        """Abandoned long polls on other brokers. Their tasks are referenced here until they finish."""
        self._gates: dict[int, asyncio.Semaphore] = {}

    def gate(self, broker: int) -> asyncio.Semaphore:
        """Return the semaphore that a read from `broker` must hold while in flight."""
        return self._gates.setdefault(broker, asyncio.Semaphore(READS_PER_LEADER))

    def stop(self) -> None:
        """End all waits, because the broker is stopping."""
        if not self.stopped.done():
            self.stopped.set_result(None)


class ForwardedFetch:
    """One client fetch that involves other brokers."""

    def __init__(self, owner: ForwardedFetches, request: Request[m.FetchRequest], pieces: Pieces) -> None:
        self._owner = owner
        self._request = request
        self._message = request.message
        self._pieces = pieces
        self._loop = asyncio.get_running_loop()
        self._waits: dict[int, int] = {}
        """By broker, the id of this fetch's long poll that may still be pending there."""

    async def run(self) -> Reply[m.FetchResponse]:
        """Run the fetch. Partition errors are returned in the reply."""
        message = self._message
        deadline = self._loop.time() + min(message.max_wait_ms, MAX_WAIT_MS) / 1000
        answers = await self._read()
        waits = message.max_wait_ms and not message.backwards
        if waits and not self._is_enough(answers) and await self._wait(deadline):
            answers = await self._read()
        response, payload = merge(apis.FETCH, len(message.partitions), answers)
        return _within_limits(message, response, payload)

    def _is_enough(self, answers: list[tuple[list[int], PartialResponse]]) -> bool:
        results = [result for _, answer in answers for result in answer.results]
        total = sum(result.size for result in results)
        least = min(self._message.min_bytes, MAX_MIN_BYTES)
        return any(result.error for result in results) or (total > 0 and total >= least)

    # -- reading ------------------------------------------------------------------------------------------

    async def _read(self) -> list[tuple[list[int], PartialResponse]]:
        room = min(self._message.max_bytes, MAX_FETCH_BYTES, self._owner.allowance())
        share = room // len(self._pieces)
        asked = [self._read_one(broker, places, share) for broker, places in self._pieces.items()]
        return list(zip(self._pieces.values(), await asyncio.gather(*asked), strict=True))

    async def _read_one(self, broker: int, places: list[int], share: int) -> PartialResponse:
        owner, request = self._owner, self._request
        if broker == owner.me:
            return await owner.here(replace(request, message=self._changed(0, share)), places)
        if owner.allowance() <= _PRESSED:
            busy = BrokerBusy("response memory is exhausted by slow clients; retry with backoff")
            return failed(request.api, self._message, places, busy)
        message = cut(self._changed(0, min(share, READ_BYTES)), places)
        body = encode_forwarded(request, message, instead_of=self._waits.pop(broker, 0))
        async with owner.gate(broker):
            return await owner.there(request, broker, places, body, (), READ_SECONDS)

    def _changed(self, max_wait_ms: int, max_bytes: int) -> m.FetchRequest:
        return replace(self._message, max_wait_ms=max_wait_ms, max_bytes=max_bytes)

    # -- waiting ------------------------------------------------------------------------------------------

    async def _wait(self, deadline: float) -> bool:
        """Wait until a leader has data or an error, or until the deadline. Return False if the broker is stopping."""
        left = deadline - self._loop.time()
        if left <= 0:
            return True
        message = self._changed(max(1, int(left * 1000)), self._message.max_bytes)
        tasks = [self._wait_one(broker, places, message, left) for broker, places in self._pieces.items()]
        stopped = self._owner.stopped
        waiting: list[asyncio.Future[Any]] = [*tasks, stopped]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        for task, broker in zip(tasks, self._pieces, strict=True):
            if task.done():
                self._waits.pop(broker, None)
            elif broker == self._owner.me:
                task.cancel()
            else:  # the next read cancels the wait on that broker, which then responds
                self._owner.left_behind.add(task)
                task.add_done_callback(self._owner.left_behind.discard)
        return not stopped.done()

    def _wait_one(
        self, broker: int, places: list[int], message: m.FetchRequest, left: float
    ) -> asyncio.Task[PartialResponse]:
        owner, request = self._owner, self._request
        if broker == owner.me:
            return asyncio.ensure_future(_as_task(owner.here(replace(request, message=message), places)))
        number = self._waits[broker] = next(owner.numbers)
        body = encode_forwarded(request, cut(message, places), number=number, wait_only=True)
        asked = owner.there(request, broker, places, body, (), left + WAIT_GRACE_SECONDS)
        return asyncio.ensure_future(_as_task(asked))


def _within_limits(
    request: m.FetchRequest, response: m.FetchResponse, payload: Sequence[Buffer]
) -> Reply[m.FetchResponse]:
    """Apply the size limits to the merged response.

    Each leader may return an oversized first batch, but only the first batch of the whole response may be oversized.
    """
    results, kept, total = [], [], 0
    buffers = by_size(payload, [result.size for result in response.partitions])
    for wanted, result, own in zip(request.partitions, response.partitions, buffers, strict=True):
        if total and result.size > max(0, min(partition_limit(wanted, result.size), request.max_bytes - total)):
            results.append(replace(result, size=0))
            continue
        results.append(result)
        kept += own
        total += result.size
    return Reply(m.FetchResponse(results), kept)


async def _as_task(answer: Awaitable[PartialResponse]) -> PartialResponse:
    return await answer
