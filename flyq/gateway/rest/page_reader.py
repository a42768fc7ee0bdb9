"""Fetches and decodes the partitions of one page of records, as far as their merge needs them.

It works in rounds. Each fetches from several partitions, and then changes to a worker thread once to decode them all.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from flyq.gateway.rest.browsing import Page, PageRequest
from flyq.gateway.rest.decoding import run_decoding
from flyq.gateway.rest.page_merge import Cutoff, Read, fill_pages, truncated
from flyq.gateway.rest.unavailable import Unavailable
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError, error_from_code
from flyq.model.limits import KIB, MIB
from flyq.model.log_start import overtaking_start
from flyq.model.messages.core import FetchPartition, FetchResult

RESPONSE_BYTES = 8 * MIB
"""The size limit of the records' JSON, over all partitions. The first record is returned even if it is larger."""
_CONCURRENT_FETCHES = 2
_ROUND_BYTES = 2 * MIB
"""A round starts no further fetch once it holds this much."""
_MIN_FETCH_BYTES, _MAX_FETCH_BYTES = 4 * KIB, 256 * KIB
_ASSUMED_RECORD_BYTES = KIB
_FETCH_GROWTH = 4

Fetch = Callable[[FetchPartition], Awaitable[tuple[FetchResult, Buffer]]]


class ReadRange(NamedTuple):
    """A partition, its log start offset (`low`), its readable end (`high`), and the offset to start reading at."""

    topic_id: int
    partition: int
    low: int
    high: int
    start: int


class PageReader:
    """Reads one `Page` for each of `ranges`. A partition that fails is added to `unavailable`, and has no records.

    If retention passes a read, its entry in `ranges` gets the new log start offset, and it continues there.
    """

    def __init__(self, fetch: Fetch, ranges: list[ReadRange], request: PageRequest, unavailable: Unavailable) -> None:
        self.pages = [Page([], read_range.start, 0) for read_range in ranges]
        self._fetch = fetch
        self._ranges = ranges
        self._request = request
        self._unavailable = unavailable
        self._reads: list[Read] = []
        """The batches that are fetched but not decoded yet, at most one read for each page."""
        self._held_bytes = 0
        self._stopped: set[int] = set()
        """The pages that have failed, have got no batches, or have lost records to the size limit."""
        share = request.limit * _ASSUMED_RECORD_BYTES // max(len(ranges), 1)
        first_size = _MAX_FETCH_BYTES if request.filter.is_set else max(share, _MIN_FETCH_BYTES)
        self._fetch_bytes = [min(first_size, _MAX_FETCH_BYTES)] * len(ranges)

    async def run(self, seconds: float) -> bool:
        """Fill `pages`. Return whether the time limit stopped the reading. Raises what `Unavailable.add` does."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds

        async def fetch_waiting(waiting: deque[int]) -> None:
            while waiting and loop.time() < deadline and self._held_bytes < _ROUND_BYTES:
                index = waiting.popleft()
                try:
                    await self._fetch_next(index)
                except FlyqError as error:
                    self._fail(index, error)

        while unfinished := self._unfinished():
            if loop.time() >= deadline:
                return True
            self._reads = [read for read in self._reads if read.page in unfinished]
            self._held_bytes = sum(len(read.data) for read in self._reads)
            fetched = {read.page for read in self._reads}
            waiting = deque(index for index in unfinished if index not in fetched)
            if len(waiting) == 1:
                await fetch_waiting(waiting)
            else:
                await asyncio.gather(*(fetch_waiting(waiting) for _ in range(_CONCURRENT_FETCHES)))
            if self._reads:
                await self._decode()
        return False

    def _unfinished(self) -> list[int]:
        # The cutoff is computed anew, because a partition that fails takes its records with it.
        cutoff = Cutoff(self.pages, self._request)
        return [
            index
            for index, page in enumerate(self.pages)
            if index not in self._stopped and page.next != self._end(index) and cutoff.needs_more(index, page)
        ]

    def _end(self, index: int) -> int:
        return self._ranges[index].low if self._request.backwards else self._ranges[index].high

    async def _fetch_next(self, index: int) -> None:
        page, read_range, size = self.pages[index], self._ranges[index], self._fetch_bytes[index]
        self._fetch_bytes[index] = min(_FETCH_GROWTH * size, _MAX_FETCH_BYTES)
        result, data = await self._fetch(FetchPartition(read_range.topic_id, read_range.partition, page.next, size))
        if (low := overtaking_start(result, page.next, backwards=self._request.backwards)) is not None:
            self._ranges[index] = read_range._replace(low=low, high=max(low, read_range.high))
            self.pages[index] = page._replace(next=low)
        elif result.error:
            raise error_from_code(result.error, result.message, result.details)
        elif len(data):
            self._reads.append(Read(index, data, self._end(index)))
            self._held_bytes += len(data)
        else:
            self._stopped.add(index)

    async def _decode(self) -> None:
        reads = self._reads
        outcomes: list[Page | FlyqError]
        try:
            outcomes = await run_decoding(self._request.decoding, partial(fill_pages, reads, self.pages, self._request))
        except FlyqError as error:
            outcomes = [error] * len(reads)
        self._reads = reads[len(outcomes) :]
        for read, outcome in zip(reads, outcomes, strict=False):
            if isinstance(outcome, FlyqError):
                self._fail(read.page, outcome)
            else:
                self.pages[read.page] = outcome
        if sum(page.size for page in self.pages) > RESPONSE_BYTES:
            kept = truncated(self.pages, [it.start for it in self._ranges], self._request, RESPONSE_BYTES)
            self._stopped.update(index for index, page in enumerate(kept) if page.size < self.pages[index].size)
            self.pages = kept

    def _fail(self, index: int, error: FlyqError) -> None:
        self._unavailable.add(self._ranges[index].partition, error)
        self.pages[index] = Page([], self._ranges[index].start, 0)
        self._stopped.add(index)
