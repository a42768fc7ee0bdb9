"""Measures offsets for `model.reports.lag_rows`, with the permissions of an HTTP request."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from aiohttp import web

from flyq.broker.monitoring.groups.lag import MAX_EMPTY_BATCHES
from flyq.gateway.dispatcher import RequestDispatcher
from flyq.model.errors import (
    CorruptBatch,
    CorruptLog,
    FlyqError,
    NotAuthorized,
    NotAvailable,
    OffsetOutOfRange,
    error_from_code,
)
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import core as m
from flyq.model.reports.group_lag import LagSearch
from flyq.model.reports.lag_rows import LogRanges, OffsetKey, OffsetLag
from flyq.protocol import apis
from flyq.records.decoding.slices import find_first_timestamp
from flyq.records.header import ALL_FORMATS

MAX_CONCURRENT_LOOKUPS = 16
"""The limit on concurrent lag lookups for one response. Each may load a record batch into memory."""


class LagLookups:
    def __init__(self, dispatch: RequestDispatcher, request: web.Request) -> None:
        self._dispatch = dispatch
        self._request = request
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)

    async def read(self, offsets: Sequence[OffsetKey]) -> dict[OffsetKey, OffsetLag | FlyqError]:
        """Read the next record of each offset."""
        return dict(zip(offsets, await asyncio.gather(*map(self._measure, offsets)), strict=True))

    async def log_ranges(self, keys: Sequence[tuple[int, int]]) -> LogRanges:
        """Look up both ends of each log. Partitions that fail are left out."""
        ranges, size = {}, MAX_PARTITIONS_PER_REQUEST // 2
        for first in range(0, len(keys), size):
            part = keys[first : first + size]
            queries = [m.OffsetQuery(*key, at) for key in part for at in (m.AT_EARLIEST, m.AT_LATEST)]
            message = m.ListOffsetsRequest(queries, read_uncommitted=True)
            found = (await self._dispatch(self._request, apis.LIST_OFFSETS, message))[0].partitions
            for key, start, end in zip(part, found[::2], found[1::2], strict=True):
                if not (start.error or end.error):
                    ranges[key] = start.offset, end.offset
        return ranges

    async def _measure(self, key: OffsetKey) -> OffsetLag | FlyqError:
        partition, search = key[:2], LagSearch(key[2])
        async with self._slots:
            error = await self._search(partition, search)
            is_uncounted = isinstance(error, CorruptLog | CorruptBatch | NotAuthorized) and search.lag is None
            if is_uncounted and (ranges := await self.log_ranges([partition])):
                search.unreadable(*ranges[partition])
        if search.lag is None:
            assert error is not None  # every other outcome counts the lag
            return error
        return OffsetLag(search.start, search.end, search.lag, search.timestamp_ms, search.undecided, error)

    async def _search(self, partition: tuple[int, int], search: LagSearch) -> FlyqError | None:
        """Run the search. Return the error if it fails."""
        for _ in range(MAX_EMPTY_BATCHES):
            query = m.FetchPartition(*partition, search.offset, 1)
            fetch = m.FetchRequest([query], 0, formats=ALL_FORMATS, read_uncommitted=search.read_uncommitted)
            found, data = await self._dispatch(self._request, apis.FETCH, fetch)
            result = found.partitions[0]
            if result.error == OffsetOutOfRange.code:
                details = result.details or {}
                search.out_of_range(int(details.get("start", 0)), int(details.get("end", 0)))
            elif result.error:
                return error_from_code(result.error, result.message, result.details)
            else:
                search.fetched(result)
                if not len(data) and search.offset < result.high_watermark:
                    return None
                try:
                    search.searched(result, *await find_first_timestamp(data, search.offset))
                except CorruptBatch as error:
                    return error.with_traceback(None)  # its frames hold the batch
            if search.done:
                return None
        return NotAvailable("too many empty batches after the committed offset")
