"""Merges the pages of several partitions by timestamp, and decides how far each must be read. No I/O.

Records keep their offset order within a partition. A record is therefore merged at the latest timestamp that its page
has reached, and of equal times, that of the earlier page comes first. For a page that runs backwards, all times are
negated.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate, islice
from math import inf
from typing import Any, NamedTuple

from flyq.gateway.rest import browsing
from flyq.gateway.rest.browsing import Page, PageRequest, fill_page, json_size
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError


class Read(NamedTuple):
    """Batches for the page at position `page`, which ends at the offset `end`."""

    page: int
    data: Buffer
    end: int


class Cutoff:
    """The place in the merged order at which the records that are known so far fill the response."""

    def __init__(self, pages: Sequence[Page], request: PageRequest) -> None:
        self._request = request
        self._first: list[tuple[int, int]] = []
        """The (time, page) of the records that would be returned."""
        for index, page in enumerate(pages):
            self.add(index, page)

    def add(self, index: int, page: Page, known: int = 0) -> None:
        """Take the records of a page into account, except for the first `known`."""
        if len(page.records) > known:
            times = islice(accumulate(_times(page, self._request), max), known, None)
            self._first = sorted([*self._first, *((time, index) for time in times)])[: self._request.limit]

    def time_for(self, index: int) -> float:
        """Return the latest time of a record after which `needs_more` still holds for this page."""
        if len(self._first) < self._request.limit:
            return inf
        time, last_index = self._first[-1]
        return time if index <= last_index else time - 1

    def needs_more(self, index: int, page: Page) -> bool:
        """Return whether the response, or its cursor, depends on the page's next record."""
        if page.is_full(self._request):
            return False
        if len(self._first) < self._request.limit or not page.records:
            return True
        return (max(_times(page, self._request)), index) <= self._first[-1]


def fill_pages(reads: Sequence[Read], pages: Sequence[Page], request: PageRequest) -> list[Page | FlyqError]:
    """Extend the pages with the first of `reads`, and return the new page or the error for each of those.

    Stops early, but never before the first, to limit the decoded bytes. Call this as `fill_page` must be called.
    """
    cutoff, decoded, formatted = Cutoff(pages, request), 0, 0
    outcomes: list[Page | FlyqError] = []
    for index, data, end in reads:
        before = pages[index]
        try:
            page, size = fill_page(data, before, request, end, cutoff.time_for(index))
        except FlyqError as error:
            return [*outcomes, error]
        outcomes.append(page)
        cutoff.add(index, page, len(before.records))
        decoded, formatted = decoded + size, formatted + page.size - before.size
        if decoded >= browsing.DECODED_BYTES or formatted >= browsing.PAGE_BYTES:
            break
    return outcomes


def merge(pages: Sequence[Page], request: PageRequest) -> list[tuple[int, dict[str, Any]]]:
    """Return the records of the response, each with the position of its page."""
    lists = (
        [(time, index, record) for time, record in zip(_times(page, request), page.records, strict=True)]
        for index, page in enumerate(pages)
    )
    merged = heapq.merge(*lists, key=lambda item: item[0])
    return [(index, record) for _, index, record in islice(merged, request.limit)]


def next_offset(page: Page, count: int, start: int, request: PageRequest) -> int:
    """Return where a partition continues after the first `count` records of a page that began at `start`."""
    if count == len(page.records):
        return page.next
    return page.records[count - 1]["offset"] + (not request.backwards) if count else start


def truncated(pages: Sequence[Page], starts: Sequence[int], request: PageRequest, max_bytes: int) -> list[Page]:
    """Drop the records that come last in the merged order, until the rest fits into `max_bytes` or is one record."""
    counts: Counter[int] = Counter()
    sizes: Counter[int] = Counter()
    total = 0
    for index, record in merge(pages, request):
        size = json_size(record)
        if total and total + size > max_bytes:
            break
        total += size
        counts[index] += 1
        sizes[index] += size
    return [
        page._replace(
            records=page.records[: counts[index]],
            next=next_offset(page, counts[index], start, request),
            size=sizes[index],
        )
        for index, (page, start) in enumerate(zip(pages, starts, strict=True))
    ]


def _times(page: Page, request: PageRequest) -> list[int]:
    direction = request.direction
    return [direction * record["timestamp"] for record in page.records]
