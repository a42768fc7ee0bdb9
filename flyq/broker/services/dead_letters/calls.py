"""The requests that the broker makes for a user. They pass the dispatcher, and are forwarded to partition leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError, OutcomeUnknown, UnknownPartition, UnknownTopicId, error_from_code
from flyq.model.messages import core as m
from flyq.model.request import Peer, Reply, ServiceHandler, ServiceRequest
from flyq.records.header import ALL_FORMATS

RETRY_SECONDS = 15.0
"""How long a request is repeated, which covers an election."""
TIMEOUT_MS = 10_000
_PAUSE_SECONDS = 0.1
_UNSETTLED_ERRORS = OutcomeUnknown, UnknownPartition, UnknownTopicId
"""A leader may not know a new topic yet."""

R = TypeVar("R", bound=m.Message)


class Calls:
    """Every request must be safe to repeat. Methods raise its error, or that of its first failed partition."""

    def __init__(self, route: ServiceHandler, peer: Peer) -> None:
        self._route, self.peer = route, peer

    async def __call__(self, message: m.Message, response: type[R], batches: Callable[[], Buffer] = bytes) -> R:
        """`batches` returns a new payload for each attempt, because a leader changes it."""
        found = (await self._retrying(message, batches)).message
        assert isinstance(found, response)
        return found

    async def offsets(self, topic_id: int, partition: int, *, uncommitted: bool = False) -> range:
        """Return the offsets that a partition has."""
        queries = [m.OffsetQuery(topic_id, partition, at) for at in (m.AT_EARLIEST, m.AT_LATEST)]
        start, end = (await self(m.ListOffsetsRequest(queries, uncommitted), m.ListOffsetsResponse)).partitions
        return range(start.offset, end.offset)

    async def fetch(self, query: m.FetchPartition, *, backwards: bool = False, wait_ms: int = 0) -> Buffer:
        """Return committed batches."""
        request = m.FetchRequest([query], wait_ms, backwards=backwards, formats=ALL_FORMATS, monitoring=True)
        parts = (await self._retrying(request, bytes)).payload
        return parts[0] if len(parts) == 1 else b"".join(parts)

    async def _retrying(self, message: m.Message, batches: Callable[[], Buffer]) -> Reply[Any]:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + RETRY_SECONDS
        while True:
            try:
                return await self._attempt(message, batches())
            except FlyqError as error:
                if not (error.retriable or isinstance(error, _UNSETTLED_ERRORS)) or loop.time() >= deadline:
                    raise
            await asyncio.sleep(_PAUSE_SECONDS)

    async def _attempt(self, message: m.Message, batches: Buffer) -> Reply[Any]:
        result = self._route(ServiceRequest(self.peer, message, memoryview(batches), metered=True))
        reply = result if result is None or isinstance(result, Reply) else await result
        assert reply is not None
        for item in getattr(reply.message, "partitions", ()):
            if item.error:
                raise error_from_code(item.error, item.message, item.details)
        return reply
