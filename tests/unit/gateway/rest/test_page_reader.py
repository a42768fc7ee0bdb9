"""A page that is read only as far as its merge needs equals the merge of the whole partitions."""

from __future__ import annotations

import asyncio
import heapq
from itertools import islice
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flyq.gateway.rest import browsing
from flyq.gateway.rest.browsing import PageRequest, filter_of
from flyq.gateway.rest.page_merge import merge, next_offset
from flyq.gateway.rest.page_reader import PageReader, ReadRange
from flyq.gateway.rest.unavailable import Unavailable
from flyq.model.errors import NotAvailable
from flyq.model.limits import MIB
from flyq.model.messages.core import FetchPartition, FetchResult
from flyq.records.builder import encode_batch
from flyq.records.header import parse_header
from flyq.records.reader import read_records

Batch = list[tuple[int, bytes]]
"""The timestamp and key of each record."""


class Topic:
    """Partitions that return one batch per fetch. Every second offset has been removed, as by compaction."""

    def __init__(self, partitions: list[list[Batch]], request: PageRequest) -> None:
        self.request = request
        self.fetches = 0
        self.fails_after: dict[int, int] = {}
        """The number of fetches that a partition serves before it fails."""
        self.logs: list[list[bytes]] = []
        self.ranges: list[ReadRange] = []
        for partition, batches in enumerate(partitions):
            log, end = [], 0
            for batch in batches:
                times, keys = zip(*batch, strict=True)
                deltas = range(0, 2 * len(batch), 2)
                data = encode_batch(
                    times, keys, keys, base_offset=end, offset_deltas=deltas, last_offset_delta=deltas.stop - 1
                )
                log.append(bytes(data))
                end += deltas.stop
            self.logs.append(log)
            self.ranges.append(ReadRange(1, partition, 0, end, end if request.backwards else 0))

    async def fetch(self, part: FetchPartition) -> tuple[FetchResult, bytes]:
        self.fetches += 1
        if part.partition in self.fails_after:
            self.fails_after[part.partition] -= 1
            if self.fails_after[part.partition] < 0:
                return FetchResult(error=NotAvailable.code, message="down"), b""
        wanted = part.offset - self.request.backwards
        data = next(data for data in self.logs[part.partition] if wanted < parse_header(data).next_offset)
        return FetchResult(size=len(data)), data

    async def next_page(self, unavailable: Unavailable | None = None) -> list[tuple[int, int]]:
        """Return the partition and offset of each record, and move `ranges` past them."""
        reader = PageReader(self.fetch, self.ranges, self.request, unavailable or Unavailable(partial=False))
        assert not await reader.run(3_600)
        chosen = [(index, record["offset"]) for index, record in merge(reader.pages, self.request)]
        for index, page in enumerate(reader.pages):
            count = sum(partition == index for partition, _ in chosen)
            start = next_offset(page, count, self.ranges[index].start, self.request)
            self.ranges[index] = self.ranges[index]._replace(start=start)
        return chosen

    def merged(self) -> list[tuple[int, int]]:
        direction = self.request.direction
        lists = [
            [
                (direction * record.timestamp, partition, record.offset)
                for record in read_records(b"".join(log))
                if not self.request.filter.is_set or record.key == b"a"
            ][::direction]
            for partition, log in enumerate(self.logs)
        ]
        return [(partition, offset) for _, partition, offset in heapq.merge(*lists, key=lambda item: item[0])]


BATCHES = st.lists(st.tuples(st.integers(1, 6), st.sampled_from([b"a", b"b"])), min_size=1, max_size=5)
PARTITIONS = st.lists(st.lists(BATCHES, max_size=3), min_size=1, max_size=4)
FILTERS = st.sampled_from([filter_of({}), filter_of({"key": "a"})])
REQUESTS = st.builds(
    PageRequest,
    st.integers(1, 9),
    st.just(MIB),
    FILTERS,
    st.booleans(),
)


@pytest.mark.slow
@given(PARTITIONS, REQUESTS)
def test_pages_equal_the_full_merge(partitions: list[list[Batch]], request: PageRequest) -> None:
    async def check() -> None:
        topic = Topic(partitions, request)
        expected = iter(topic.merged())
        while len(page := await topic.next_page()) == request.limit:
            assert page == list(islice(expected, request.limit))
        assert page == list(expected)
        assert [it.start for it in topic.ranges] == [it.low if request.backwards else it.high for it in topic.ranges]

    asyncio.run(check())


async def test_only_records_near_the_cutoff_are_formatted(monkeypatch: pytest.MonkeyPatch) -> None:
    formatted, format_record = [], browsing.format_record

    def counted(*arguments: Any) -> dict[str, Any]:
        formatted.append(arguments)
        return format_record(*arguments)

    monkeypatch.setattr(browsing, "format_record", counted)
    topic = Topic([[[(100 * partition + n, b"k") for n in range(50)]] for partition in range(20)], PageRequest(10, MIB))
    assert await topic.next_page() == topic.merged()[:10]
    assert (len(formatted), topic.fetches) == (10 + 19, 20)


async def test_equal_timestamps_at_the_cutoff_do_not_take_a_fetch_each() -> None:
    topic = Topic([[[(1, b"k")] * 40], [[(2, b"k")] * 10, [(2, b"k")] * 100]], PageRequest(50, MIB))
    assert await topic.next_page() == topic.merged()[:50]
    assert topic.fetches == 3


async def test_others_fill_the_place_of_a_partition_that_fails_midway() -> None:
    topic = Topic([[[(1, b"k")] * 3, [(2, b"k")]], [[(n, b"k")] for n in range(5, 15)]], PageRequest(4, MIB))
    topic.fails_after[0] = 1
    unavailable = Unavailable(partial=True)
    assert await topic.next_page(unavailable) == [(1, 0), (1, 2), (1, 4), (1, 6)]
    assert 0 in unavailable
