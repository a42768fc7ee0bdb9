"""`GET /v1/dead-letters/{name}`: a topic's newest waiting letters, read with the permissions of the caller."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from functools import partial

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, number
from flyq.gateway.responses import json_response
from flyq.gateway.rest.decoding import Decoding, Schemas, run_decoding
from flyq.gateway.rest.held_back import held_back
from flyq.gateway.rest.letter_list import ListedLetter, newest_waiting, summarize
from flyq.gateway.rest.unavailable import Unavailable
from flyq.gateway.upgrade import peer_of
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.model.dead_letters import DEAD_LETTER_GROUP, Settled, decode_settled
from flyq.model.errors import error_from_code
from flyq.model.limits import KIB, MIB
from flyq.model.log_start import overtaking_start
from flyq.model.messages import core as m
from flyq.model.messages.offset import OffsetFetchRequest
from flyq.protocol import apis
from flyq.records.header import ALL_FORMATS

MAX_LISTED = 500
MAX_SCANNED = 5_000
_SCAN_BYTES = 32 * MIB
_SCAN_SECONDS = 2.0
_READ_BYTES = 256 * KIB
_MAX_CONCURRENT = 2
_OFFSETS_TIMEOUT_MS = 3_000


async def settled_letters(dispatch: RequestDispatcher, request: web.Request, topic_id: int) -> Mapping[int, Settled]:
    """Return the state of each partition of a dead-letter topic. Raises `FlyqError`."""
    found, _ = await dispatch(
        request, apis.OFFSET_FETCH, OffsetFetchRequest(DEAD_LETTER_GROUP, None, _OFFSETS_TIMEOUT_MS)
    )
    states: dict[int, Settled] = defaultdict(Settled)
    for entry in found.partitions:
        if entry.topic_id == topic_id:
            if entry.error:
                raise error_from_code(entry.error, entry.message, entry.details)
            states[entry.partition] = decode_settled(entry.offset, entry.metadata)
    return states


class RestDeadLetters:
    """Handles requests to list waiting letters."""

    def __init__(self, dispatch: RequestDispatcher, wall_ms: Callable[[], int], schemas: Schemas) -> None:
        self._schemas = schemas
        self._dispatch = dispatch
        self._wall_ms = wall_ms
        self._queue = ClientQueue("listings of dead letters", _MAX_CONCURRENT)

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/v1/dead-letters/{name}", self.letters)]

    async def letters(self, request: web.Request) -> web.Response:
        """Count the waiting letters by name and error, and list the newest. Accepts `?limit=` and filters."""
        limit = number(request.query.get("limit", "100"), "limit", 1, MAX_LISTED)
        topic = await self._dispatch.topic(request)
        scan = _Scan(
            self._dispatch, request, topic.topic_id, await settled_letters(self._dispatch, request, topic.topic_id)
        )
        await scan.find_ranges(len(topic.partitions))
        available = (it for it in range(len(topic.partitions)) if it not in scan.unavailable)
        held = await held_back(self._dispatch, request, topic.topic_id, available)
        decoding = self._schemas.decoding_for(request)
        async with self._queue.turn(peer_of(request)):
            await scan.read(decoding)
        name, error_type = request.query.get("name"), request.query.get("error_type")
        summary = summarize(scan.letters, name, error_type, limit, self._wall_ms())
        if decoding is not None:
            decoding.name_schemas(summary["letters"], topic.name)
        return json_response(
            {
                "topic": topic.name,
                **summary,
                "more": bool(scan.unread),
                **scan.unavailable.fields(),
                **held,
            }
        )


class _Scan:
    """Reads the partitions backwards, in turn, until a limit is reached."""

    def __init__(
        self, dispatch: RequestDispatcher, request: web.Request, topic_id: int, settled: Mapping[int, Settled]
    ) -> None:
        self.letters: list[ListedLetter] = []
        self.unread: deque[tuple[int, range]] = deque()
        self.unavailable = Unavailable(partial=True)
        self._dispatch = dispatch
        self._request = request
        self._topic_id = topic_id
        self._settled = settled

    async def find_ranges(self, partitions: int) -> None:
        async def offsets(at: int) -> list[m.OffsetResult]:
            message = m.ListOffsetsRequest([m.OffsetQuery(self._topic_id, each, at) for each in range(partitions)])
            return (await self._dispatch(self._request, apis.LIST_OFFSETS, message))[0].partitions

        for start, end in zip(*await asyncio.gather(offsets(m.AT_EARLIEST), offsets(m.AT_LATEST)), strict=True):
            first = max(start.offset, self._settled[start.partition].offset)
            if self._succeeded(start) and self._succeeded(end) and first < end.offset:
                self.unread.append((start.partition, range(first, end.offset)))

    async def read(self, decoding: Decoding | None) -> None:
        loop = asyncio.get_running_loop()
        deadline, size = loop.time() + _SCAN_SECONDS, 0
        while self.unread and len(self.letters) < MAX_SCANNED and size < _SCAN_BYTES and loop.time() < deadline:
            limit = min(MAX_SCANNED // len(self.unread) + 1, MAX_SCANNED - len(self.letters))
            partition, offsets = self.unread.popleft()
            query = m.FetchPartition(self._topic_id, partition, offsets.stop, _READ_BYTES)
            fetch = m.FetchRequest([query], 0, backwards=True, formats=ALL_FORMATS)
            response, data = await self._dispatch(self._request, apis.FETCH, fetch)
            if overtaking_start(response.partitions[0], offsets.stop, backwards=True) is not None:
                continue
            if not self._succeeded(response.partitions[0]) or not len(data):
                continue
            found, end = await run_decoding(
                decoding, partial(newest_waiting, data, partition, offsets, self._settled[partition], limit, decoding)
            )
            self.letters += found
            size += len(data)
            if end > offsets.start:
                self.unread.append((partition, range(offsets.start, end)))

    def _succeeded(self, result: m.PartitionResult) -> bool:
        return self.unavailable.succeeded(result.partition, result)
