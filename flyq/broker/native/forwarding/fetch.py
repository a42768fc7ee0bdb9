"""Fetches from partitions that other brokers lead.

All partitions are read first. If there is too little data, each leader gets a long poll whose response omits the
records. The first leader with data or an error ends the wait, and all partitions are read again. An idle consumer
therefore uses no memory for records, and an idle partition never delays a response. Because reads never wait for data,
the number in flight to one leader can be limited without idle consumers blocking the others.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from msgspec.structs import replace

from flyq.broker.native.forwarding.codec import encode_forwarded
from flyq.broker.native.forwarding.split import (
    PartialResponse,
    PositionsByBroker,
    error_response,
    merge,
    select_partitions,
    split_by_sizes,
)
from flyq.broker.services.fetch.handler import MAX_MIN_BYTES, MAX_WAIT_MS, SKIP_SLOW_WAIT_MS
from flyq.broker.services.fetch.limits import partition_limit
from flyq.broker.services.fetch.source import EXHAUSTED_THRESHOLD_BYTES
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy
from flyq.model.limits import MAX_FETCH_BYTES, MIB
from flyq.model.messages import core as m
from flyq.protocol import apis
from flyq.protocol.request import Reply, Request

READ_BYTES = 2 * MIB
"""The size limit of one forwarded read. A single batch may exceed it."""
READS_PER_LEADER = 4
"""The limit on forwarded reads in flight to one broker, over all clients. Further reads wait."""
READ_TIMEOUT_SECONDS = 5.0
WAIT_GRACE_SECONDS = 1.0

RunLocal = Callable[[Request, Sequence[int]], Awaitable[PartialResponse]]
RunRemote = Callable[[Request, int, Sequence[int], bytes, Sequence[Buffer], float], Awaitable[PartialResponse]]
"""Runs a request for some of its partitions on another broker, as `RunLocal` does locally. Neither raises `FlyqError`.

The arguments are the request, the broker id, the partitions' positions in the request's list, the encoded message to
forward, its payload, and the timeout in seconds.
"""


class ForwardedFetches:
    """The state shared by all forwarded fetches. `response_size_limit` returns how large a response may now be."""

    def __init__(
        self, broker_id: int, run_local: RunLocal, run_remote: RunRemote, response_size_limit: Callable[[], int]
    ) -> None:
        self.broker_id = broker_id
        self.run_local = run_local
        self.run_remote = run_remote
        self.response_size_limit = response_size_limit
        self.fetch_ids = itertools.count(1)
        self.stopped: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.abandoned_polls: set[asyncio.Task[PartialResponse]] = set()
        """Long polls on other brokers that no fetch awaits any more, kept here so they are not garbage-collected."""
        self._read_queues: dict[int, ClientQueue] = {}

    def read_queue(self, broker: int) -> ClientQueue:
        """Return the queue in which a read from `broker` must hold a slot while in flight."""
        return self._read_queues.setdefault(broker, ClientQueue("forwarded fetches", READS_PER_LEADER))

    def stop(self) -> None:
        """End all waits, because the broker is stopping."""
        if not self.stopped.done():
            self.stopped.set_result(None)


class ForwardedFetch:
    """One client fetch that involves other brokers."""

    def __init__(
        self, shared: ForwardedFetches, request: Request[m.FetchRequest], positions_by_broker: PositionsByBroker
    ) -> None:
        self._shared = shared
        self._request = request
        self._message = replace(request.message, rack="")  # this client cannot follow a redirect
        self._positions_by_broker = positions_by_broker
        self._loop = asyncio.get_running_loop()
        self._poll_ids: dict[int, int] = {}
        """By broker, the id of this fetch's long poll that may still be pending there."""

    async def run(self) -> Reply[m.FetchResponse]:
        """Run the fetch. Partition errors are returned in the reply."""
        message = self._message
        deadline = self._loop.time() + min(message.max_wait_ms, MAX_WAIT_MS) / 1000
        responses = await self._read()
        may_wait = message.max_wait_ms and not message.backwards
        if may_wait and not self._can_respond(responses) and await self._wait(deadline):
            responses = await self._read()
        response, payload = merge(apis.FETCH, len(message.partitions), responses)
        return _apply_size_limits(message, response, payload)

    def _can_respond(self, responses: list[tuple[list[int], PartialResponse]]) -> bool:
        results = [result for _, response in responses for result in response.results]
        total = sum(result.size for result in results)
        min_bytes = min(self._message.min_bytes, MAX_MIN_BYTES)
        return any(result.error for result in results) or (total > 0 and total >= min_bytes)

    # -- reading ------------------------------------------------------------------------------------------

    async def _read(self) -> list[tuple[list[int], PartialResponse]]:
        max_bytes = min(self._message.max_bytes, MAX_FETCH_BYTES, self._shared.response_size_limit())
        bytes_per_broker = max_bytes // len(self._positions_by_broker)
        reads = [
            self._read_from_broker(broker, positions, bytes_per_broker)
            for broker, positions in self._positions_by_broker.items()
        ]
        return list(zip(self._positions_by_broker.values(), await asyncio.gather(*reads), strict=True))

    async def _read_from_broker(self, broker: int, positions: list[int], bytes_per_broker: int) -> PartialResponse:
        shared, request = self._shared, self._request
        # If the client polls, a leader whose disk is slow responds without records instead of delaying the others.
        wait_ms = SKIP_SLOW_WAIT_MS if self._message.max_wait_ms else 0
        read = replace(self._message, max_wait_ms=wait_ms, min_bytes=0, max_bytes=bytes_per_broker)
        if broker == shared.broker_id:
            return await shared.run_local(replace(request, message=read), positions)
        if shared.response_size_limit() <= EXHAUSTED_THRESHOLD_BYTES:
            busy = BrokerBusy("response memory is exhausted by slow clients; retry with backoff")
            return error_response(request.api, self._message, positions, busy)
        message = select_partitions(replace(read, max_bytes=min(bytes_per_broker, READ_BYTES)), positions)
        body = encode_forwarded(request, message, cancel_fetch_id=self._poll_ids.pop(broker, 0))
        try:
            async with shared.read_queue(broker).turn(request.peer):
                return await shared.run_remote(request, broker, positions, body, (), READ_TIMEOUT_SECONDS)
        except BrokerBusy as error:
            return error_response(request.api, self._message, positions, error)

    # -- waiting ------------------------------------------------------------------------------------------

    async def _wait(self, deadline: float) -> bool:
        """Wait until a leader has data or an error, or until the deadline. Return False if the broker is stopping."""
        remaining_seconds = deadline - self._loop.time()
        if remaining_seconds <= 0:
            return True
        message = replace(self._message, max_wait_ms=max(1, int(remaining_seconds * 1000)))
        tasks = [
            self._start_long_poll(broker, positions, message, remaining_seconds)
            for broker, positions in self._positions_by_broker.items()
        ]
        stopped = self._shared.stopped
        futures: list[asyncio.Future[Any]] = [*tasks, stopped]
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        for task, broker in zip(tasks, self._positions_by_broker, strict=True):
            if task.done():
                self._poll_ids.pop(broker, None)
            elif broker == self._shared.broker_id:
                task.cancel()
            else:  # the next read from that broker carries `cancel_fetch_id`, which ends this long poll
                self._shared.abandoned_polls.add(task)
                task.add_done_callback(self._shared.abandoned_polls.discard)
        return not stopped.done()

    def _start_long_poll(
        self, broker: int, positions: list[int], message: m.FetchRequest, remaining_seconds: float
    ) -> asyncio.Task[PartialResponse]:
        shared, request = self._shared, self._request
        if broker == shared.broker_id:
            return asyncio.ensure_future(_as_coroutine(shared.run_local(replace(request, message=message), positions)))
        fetch_id = self._poll_ids[broker] = next(shared.fetch_ids)
        body = encode_forwarded(request, select_partitions(message, positions), fetch_id=fetch_id, wait_only=True)
        call = shared.run_remote(request, broker, positions, body, (), remaining_seconds + WAIT_GRACE_SECONDS)
        return asyncio.ensure_future(_as_coroutine(call))


def _apply_size_limits(
    request: m.FetchRequest, response: m.FetchResponse, payload: Sequence[Buffer]
) -> Reply[m.FetchResponse]:
    """Apply the size limits to the merged response.

    Each leader may return an oversized first batch, but only the first batch of the whole response may be oversized.
    """
    results, kept_buffers, total = [], [], 0
    buffers = split_by_sizes(payload, [result.size for result in response.partitions])
    for fetch_partition, result, result_buffers in zip(request.partitions, response.partitions, buffers, strict=True):
        if total and result.size > max(
            0, min(partition_limit(fetch_partition, result.size), request.max_bytes - total)
        ):
            results.append(replace(result, size=0))
            continue
        results.append(result)
        kept_buffers += result_buffers
        total += result.size
    return Reply(m.FetchResponse(results), kept_buffers)


async def _as_coroutine(awaitable: Awaitable[PartialResponse]) -> PartialResponse:
    return await awaitable
