"""Pages of records over HTTP match the log, however they are read."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flyq.gateway.rest import browsing, lookup, page_reader
from flyq.gateway.rest.browsing import Page, PageRequest, fill_page, filter_of
from flyq.gateway.rest.selection import MAX_PAGE_PARTITIONS
from flyq.model.errors import OffsetOutOfRange
from flyq.model.limits import MIB
from flyq.model.messages import core as m
from flyq.model.messages.lookup import SEARCH_COMPLETE, LookupResponse, LookupResult
from flyq.protocol import apis
from flyq.protocol.request import Reply, Request
from flyq.records.builder import encode_batch
from flyq.records.message import StoredRecord
from tests.support.brokers.gateway_records import START_MS, Log, batch, read, read_all


@pytest.mark.parametrize("backwards", [0, 1])
@pytest.mark.parametrize("limit", [1, 7, 100, 500])
async def test_pages_are_the_whole_log_in_order(server: Any, backwards: int, limit: int) -> None:
    Log(server, 3, 4, 5)
    found = await read_all(server, limit=limit, backwards=backwards)
    assert sorted(found) == [(p, offset) for p in range(3) for offset in range(20)]
    for partition in range(3):
        offsets = [offset for p, offset in found if p == partition]
        assert offsets == sorted(offsets, reverse=bool(backwards))


async def test_start_positions(server: Any) -> None:
    log = Log(server, 2, 4, 5)

    async def first(**query: Any) -> list[int]:
        return [record["offset"] for record in (await read(server, partition=1, limit=2, **query))["records"]]

    assert await first() == [0, 1]
    assert await first(**{"from": 7}) == [7, 8]
    assert await first(**{"from": 7}, backwards=1) == [6, 5]
    assert await first(backwards=1) == [19, 18]
    assert await first(**{"from": f"@{START_MS + 12}"}) == [12, 13]
    assert await first(**{"from": f"@{START_MS + 99}"}) == []
    assert await first(**{"from": 10**15}) == []
    log.low = 3
    assert await first(**{"from": 0}) == [3, 4]
    assert await read_all(server, partition=0, backwards=1) == [(0, offset) for offset in range(19, 2, -1)]


async def test_search_conditions(server: Any) -> None:
    Log(server, 2, 30, 5)
    assert await read_all(server, key="k77") == [(0, 77), (1, 77)]
    assert await read_all(server, value="p1-12", backwards=1) == [(1, n) for n in (*range(129, 119, -1), 12)]
    assert await read_all(server, header="nothing") == []


@pytest.mark.parametrize(
    "query",
    ["limit=0", "limit=501", "limit=x", "from=-1", "from=x", "from=@x", "partition=x", "partition=0,-1", "cursor=x",
     "cursor=9:1", "cursor=0:x", "cut=99999999", "from=" + "9" * 30, "cursor=3-:start", "cursor=0-:x", "cursor=-:",
     "cursor=0-:start,1:0", "partial=x"],
)  # fmt: skip
async def test_invalid_queries_are_named(server: Any, query: str) -> None:
    Log(server, 2, 1, 1)
    status, body = await server.get(f"/v1/topics/t/records?{query}")
    assert (status, json.loads(body)["error"]["name"]) == (400, "InvalidRequest")


@pytest.mark.parametrize(("extra", "expected"), [(0, 200), (2, 400)])
async def test_a_cursor_with_too_many_partitions_is_refused(server: Any, extra: int, expected: int) -> None:
    count = MAX_PAGE_PARTITIONS + extra
    Log(server, count, 1, 1)
    status, _ = await server.get("/v1/topics/t/records?cursor=" + ",".join(f"{n}:0" for n in range(count)))
    assert status == expected


@pytest.mark.parametrize(
    "path", ["records?partition=9", "records?partition=0,2", "lookup?field=key&value=a&partition=9"]
)
async def test_a_partition_that_is_not_there_is_unknown(server: Any, path: str) -> None:
    Log(server, 2, 1, 1)
    status, body = await server.get(f"/v1/topics/t/{path}")
    assert (status, json.loads(body)["error"]["name"]) == (404, "UnknownPartition")


async def test_an_offset_that_is_not_there_counts_as_the_nearest(server: Any) -> None:
    """The dashboard reads all partitions from one offset, whatever their length, and from 0 if they start later."""
    log = Log(server, 2, 1, 5)
    log.low = 2
    assert [record["offset"] for record in (await read(server, partition=0, **{"from": 0}))["records"]] == [2, 3, 4]
    behind = await read(server, **{"from": 99999})
    assert (behind["records"], behind["more"], behind["cursor"]) == ([], False, "0:5,1:5")
    assert behind["partitions"][0] == {"partition": 0, "low": 2, "high": 5}


@pytest.mark.parametrize(
    ("backwards", "low", "expected"),
    [(0, 6, [0, 1, 6, 7]), (0, 8, [0, 1]), (0, 20, [0, 1]), (1, 6, [7, 6]), (1, 7, [7, 6]), (1, 20, [7, 6])],
)
async def test_a_page_continues_when_retention_passes_it(server: Any, backwards: int, low: int, expected: Any) -> None:
    log = Log(server, 1, 8, 1)

    def respond(request: Request) -> Reply:
        if request.api is apis.FETCH:
            offset = request.message.partitions[0].offset
            if offset < log.low:
                return Reply(m.FetchResponse([m.FetchResult(error=OffsetOutOfRange.code, details={"start": low})]))
            if offset == log.low and backwards:
                return Reply(m.FetchResponse([m.FetchResult(log_start_offset=low)]))
            log.low = low
        return log.respond(request)

    server.respond = respond
    page = await read(server, backwards=backwards)
    assert [record["offset"] for record in page["records"]] == expected
    assert (page["more"], page["partitions"][0]["low"]) == (False, low)


async def test_an_offset_that_is_lost_for_another_reason_is_out_of_range(server: Any) -> None:
    log = Log(server, 1, 1, 5)

    def respond(request: Request) -> Reply:
        if request.api is apis.FETCH:
            return Reply(m.FetchResponse([m.FetchResult(error=OffsetOutOfRange.code, message="it is gone")]))
        return log.respond(request)

    server.respond = respond
    status, body = await server.get("/v1/topics/t/records")
    assert (status, json.loads(body)["error"]["name"]) == (416, "OffsetOutOfRange")


async def test_long_values_are_truncated_and_say_so(server: Any) -> None:
    log = Log(server, 1, 1, 1)
    log.batches[0] = [batch(0, ["é".encode() * 50])]
    [record] = (await read(server, cut=7))["records"]
    assert (record["value"], record["cut"]) == ("ééé", {"value": 100}), "not inside a character"


def test_a_page_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(browsing, "PAGE_BYTES", 1000)
    data = batch(0, [b"x" * 300] * 20)
    page, _ = fill_page(data, Page([], 0, 0), PageRequest(100, MIB), 20)
    assert 2 <= len(page.records) < 6
    assert page.next == len(page.records), "the next page goes on behind it"
    newest, _ = fill_page(data, Page([], 20, 0), PageRequest(100, MIB, backwards=True), 0)
    assert newest.records[0]["offset"] == 19
    assert len(newest.records) < 12
    assert newest.next == newest.records[-1]["offset"], "and there the next page ends"


@pytest.mark.parametrize("backwards", [0, 1])
async def test_a_response_is_bounded_over_all_partitions(server: Any, monkeypatch: pytest.MonkeyPatch, backwards: int):
    monkeypatch.setattr(page_reader, "RESPONSE_BYTES", 1000)
    Log(server, 5, 2, 5)
    assert 0 < len((await read(server, limit=500, backwards=backwards))["records"]) < 15
    assert sorted(await read_all(server, limit=500, backwards=backwards)) == [
        (p, n) for p in range(5) for n in range(10)
    ]


@pytest.mark.parametrize("codec", [0, 2])
def test_a_search_decodes_only_batches_with_a_framed_record(codec: int) -> None:
    asked = []

    class Decoding:
        def ahead_of(self, records, names):
            return records

        def field(self, record: StoredRecord, name: str) -> None:
            asked.append(record.value)

    request = PageRequest(9, MIB, filter_of({"value": "needle"}), decoding=Decoding())
    for values in ([b"a", None, b""], [b"b", None, b"\0\0\0\0\1"]):
        fill_page(encode_batch([1] * 3, None, values, codec=codec), Page([], 0, 0), request, 3)
    assert asked == values


def test_a_filter_sees_all_of_a_large_value() -> None:
    data = encode_batch([1], None, [bytes(3 * MIB - 3) + b"needle"], codec=2)
    (found,) = fill_page(data, Page([], 0, 0), PageRequest(1, 10, filter_of({"value": "needle"})), 1)[0].records
    assert (found["value"], found["cut"]) == ("\0" * 10, {"value": 3 * MIB + 3})


@pytest.mark.parametrize("order", ["oldest", "newest"])
async def test_a_lookup_page_is_bounded_and_continues(server: Any, monkeypatch: pytest.MonkeyPatch, order: str) -> None:
    monkeypatch.setattr(lookup, "_PAGE_BYTES", 500)
    log = Log(server, 1, 2, 5)

    def respond(request: Request) -> Reply:
        if request.api is not apis.LOOKUP:
            return log.respond(request)
        start, way = request.message.partitions[0].start, -1 if order == "newest" else 1
        offsets = list(range(10) if start < 0 else range(start, 10) if way > 0 else range(start))[::way]
        return Reply(LookupResponse([LookupResult(offsets=offsets, next=SEARCH_COMPLETE)]), log.batches[0][::way])

    server.respond, pages, cursor = respond, [], ""
    while cursor or not pages:
        _, body = await server.get(f"/v1/topics/t/lookup?field=key&prefix=1&order={order}&cursor={cursor}")
        pages.append([record["offset"] for record in json.loads(body)["records"]])
        cursor = json.loads(body)["cursor"]
    assert len(pages) > 1
    assert [offset for page in pages for offset in page] == sorted(range(10), reverse=order == "newest")


def test_a_page_of_the_newest_skips_nothing_that_it_had_no_room_for() -> None:
    """All that is looked for lies in one batch, more than a page may have."""
    data, wanted = batch(0, [b"x"] * 20), PageRequest(3, MIB, filter_of({"value": "x"}), backwards=True)
    page, seen = Page([], 20, 0), list[int]()
    while page.next > 0:
        page, _ = fill_page(data, Page([], page.next, 0), wanted, 0)
        seen += [record["offset"] for record in page.records]
    assert seen == list(range(19, -1, -1))


@given(st.binary(max_size=12), st.integers(0, 12))
def test_truncated_text_stays_text(value: bytes, cut: int) -> None:
    found = browsing.format_record(StoredRecord(1, 2, None, value), cut)["value"]
    if isinstance(found, str):
        assert value.startswith(found.encode())
    try:
        value.decode()
    except UnicodeDecodeError:
        return
    assert isinstance(found, str)


def test_filters() -> None:
    record = StoredRecord(1, 2, b"k", b"value", [("trace", b"1"), ("empty", None)])
    for query, matches in (
        ({}, True), ({"key": "k"}, True), ({"key": ""}, False), ({"value": "alu"}, True), ({"value": "no"}, False),
        ({"header": "trace"}, True), ({"header": "trace=1"}, True), ({"header": "trace=2"}, False),
        ({"header": "empty"}, True), ({"header": "empty="}, False), ({"header": "other"}, False),
    ):  # fmt: skip
        assert filter_of(query).matches(record) is matches, query


@pytest.mark.parametrize(("byte", "codec", "cut"), [(b"x", 2, False), (b"\0", 0, False), (b"\0", 2, True)])
def test_a_lookup_truncates_only_a_compressed_record_that_exceeds_a_page(byte: bytes, codec: int, cut: bool) -> None:
    (found,), _ = lookup._decode_matches([0], encode_batch([1], None, [byte * 2 * MIB], codec=codec), 1)
    assert (len(found["value"]), "cut" in found) == (MIB if cut else 2 * MIB, cut)
