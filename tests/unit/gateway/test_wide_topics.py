"""Records over HTTP from topics with many partitions, and from topics with partitions that cannot be read."""

from __future__ import annotations

import json
from typing import Any

import pytest

from flyq.gateway.rest import lookup, records
from flyq.gateway.rest.selection import MAX_PAGE_PARTITIONS, Selection
from flyq.model.errors import FlyqError, NotAuthorized, NotAvailable, NotLeader
from flyq.model.limits import MAX_PARTITIONS_PER_TOPIC
from flyq.model.messages.lookup import LookupResponse, LookupResult
from flyq.protocol import apis
from flyq.protocol.apis import Api
from flyq.protocol.request import Reply, Request
from flyq.records.builder import encode_batch
from tests.support.brokers.gateway_records import START_MS, Log, read, read_all

WIDE = MAX_PAGE_PARTITIONS + 2


@pytest.mark.parametrize(
    ("query", "offsets"),
    [
        ({}, [0, 1]),
        ({"backwards": 1}, [1, 0]),
        ({"from": 1}, [1]),
        ({"from": f"@{START_MS + 1}"}, [1]),
        ({"from": "end"}, []),
    ],
)
async def test_the_cursor_alone_leads_through_a_wide_topic(server: Any, query: Any, offsets: list[int]) -> None:
    Log(server, WIDE, 1, 2)
    pages = [await read(server, limit=100, **query)]
    while pages[-1]["more"]:
        pages.append(await read(server, limit=100, backwards=query.get("backwards", 0), cursor=pages[-1]["cursor"]))
    found = [(record["partition"], record["offset"]) for page in pages for record in page["records"]]
    assert sorted(found, key=lambda it: it[0]) == [(p, offset) for p in range(WIDE) for offset in offsets]
    assert {len(page["partitions"]) for page in pages} == {64, 2}
    assert list(pages[0]) == ["topic", "partitions", "records", "cursor", "more"]
    assert (await read(server, partial=1))["partition_count"] == WIDE

    status, body = await server.get(f"/v1/topics/t/records?cursor={pages[-1]['cursor']}")
    assert status == 400 and b"to follow new records" in body


async def test_a_search_reaches_the_last_partition(server: Any) -> None:
    Log(server, WIDE, 1, 1)
    assert await read_all(server, value=f"p{WIDE - 1}-") == [(WIDE - 1, 0)]


def test_the_cursor_of_the_widest_topic_is_short_and_keeps_a_relative_time() -> None:
    selection = Selection.of({"from": "@1h"}, "t", MAX_PARTITIONS_PER_TOPIC, START_MS)
    seen = list(selection.partitions)
    while selection.next_partition != MAX_PARTITIONS_PER_TOPIC:
        offsets = dict.fromkeys(selection.partitions, 2**63 - 1)
        assert len(selection.cursor(offsets, finished=False)) < 2_000
        selection = Selection.of({"cursor": selection.cursor(offsets, finished=True)}, "t", MAX_PARTITIONS_PER_TOPIC, 0)
        seen += selection.partitions
    assert (seen, selection.timestamp) == (list(range(MAX_PARTITIONS_PER_TOPIC)), START_MS - 3_600_000)


async def test_too_many_selected_partitions_are_refused(server: Any) -> None:
    Log(server, WIDE, 1, 1)
    assert (await server.get("/v1/topics/t/records?partition=" + ",".join(map(str, range(WIDE)))))[0] == 400


async def test_a_page_says_that_its_time_ran_out(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    Log(server, 2, 1, 1)
    for seconds, timed_out in ((0, True), (3_600, False)):
        monkeypatch.setattr(records, "_PAGE_SECONDS", seconds)
        page = await read(server, partial=1)
        assert (page["timed_out"], page["more"]) == (timed_out, timed_out)


def fail_partition_1(server: Any, api: Api[Any, Any], error: type[FlyqError]) -> None:
    log = Log(server, 3, 1, 1)

    def respond(request: Request[Any]) -> Reply:
        if request.api is apis.LOOKUP:
            parts, batch = request.message.partitions, log.batches[0][0]
            results = [LookupResult(offsets=[0], size=len(batch)) for _ in parts]
            reply = Reply(LookupResponse(results), [batch] * len(parts))
        else:
            reply = log.respond(request)
        if request.api is api:
            for query, result in zip(request.message.partitions, reply.message.partitions, strict=True):
                if query.partition == 1:
                    result.error, result.message = error.code, "the reason; nothing was sent"
        return reply

    server.respond = respond


FAILURES = pytest.mark.parametrize(
    ("api", "path"),
    [(apis.LIST_OFFSETS, "records?"), (apis.FETCH, "records?"), (apis.LOOKUP, "lookup?field=key&value=k0&")],
    ids=["offsets", "fetch", "lookup"],
)


@FAILURES
async def test_an_unavailable_partition_is_skipped_only_on_request(server: Any, api: Api[Any, Any], path: str) -> None:
    fail_partition_1(server, api, NotAvailable)
    assert (await server.get(f"/v1/topics/t/{path}"))[0] == 503
    pages = [json.loads((await server.get(f"/v1/topics/t/{path}partial=1"))[1])]
    while pages[-1].get("more", pages[-1]["cursor"]):
        pages.append(json.loads((await server.get(f"/v1/topics/t/{path}partial=1&cursor={pages[-1]['cursor']}"))[1]))
    assert sorted(record["partition"] for page in pages for record in page["records"]) == [0, 2]
    assert [row for page in pages for row in page["unavailable"]] == [{"partition": 1, "reason": "the reason"}]


async def test_a_cursor_survives_while_all_its_partitions_are_unavailable(server: Any) -> None:
    """An empty cursor would make the next request start again."""
    fail_partition_1(server, apis.LIST_OFFSETS, NotAvailable)
    page = json.loads((await server.get("/v1/topics/t/records?partial=1&cursor=1:1"))[1])
    assert (page["cursor"], page["more"], len(page["unavailable"])) == ("1:1", False, 1)


@FAILURES
async def test_a_refusal_is_never_a_partial_result(server: Any, api: Api[Any, Any], path: str) -> None:
    fail_partition_1(server, api, NotAuthorized)
    assert (await server.get(f"/v1/topics/t/{path}partial=1"))[0] == 403


async def test_a_long_lookup_ends_its_page_with_a_cursor(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookup, "_PAGE_SECONDS", 0)
    log = Log(server, 3, 1, 1)

    def respond(request: Request[Any]) -> Any:
        if request.api is not apis.LOOKUP:
            return log.respond(request)
        parts = request.message.partitions
        if len(parts) > 1:  # the leader of the last one has changed
            return Reply(LookupResponse([LookupResult(), LookupResult(next=9), LookupResult(error=NotLeader.code)]))
        return Reply(LookupResponse([LookupResult(next=5)]))

    server.respond = respond
    page = json.loads((await server.get("/v1/topics/t/lookup?field=key&value=k&order=oldest"))[1])
    assert page == {"records": [], "cursor": "t1:9,2:0"}
    page = json.loads((await server.get("/v1/topics/t/lookup?field=key&value=k&order=oldest&cursor=t2:0"))[1])
    assert page["cursor"] == "t2:5"
    assert (await server.get("/v1/topics/t/lookup?field=key&value=k&cursor=2:0"))[0] == 400


async def test_a_lookup_does_not_hold_a_large_record_of_each_partition(server: Any, monkeypatch) -> None:
    monkeypatch.setattr(lookup, "_PAGE_BYTES", 2_000)
    log, held, put = Log(server, 20, 1, 1), [], lookup.LookupMerge.put

    def measured(merge, *arguments):
        put(merge, *arguments)
        held.append(merge.held_bytes)

    def respond(request: Request[Any]) -> Any:
        if request.api is not apis.LOOKUP:
            return log.respond(request)
        batches = [encode_batch([START_MS + it.partition], None, [b"x" * 900]) for it in request.message.partitions]
        return Reply(LookupResponse([LookupResult(offsets=[0], size=len(batch)) for batch in batches]), batches)

    monkeypatch.setattr(lookup.LookupMerge, "put", measured)
    server.respond, found, cursor = respond, [], ""
    while cursor or not found:
        page = json.loads((await server.get(f"/v1/topics/t/lookup?field=key&value=k&cursor={cursor}"))[1])
        found, cursor = found + [record["partition"] for record in page["records"]], page["cursor"]
    assert found == list(range(19, -1, -1)) and max(held) < 4_500


async def test_a_reader_is_not_told_that_nothing_was_done(server: Any) -> None:
    def respond(request: Request[Any]) -> Any:
        raise NotAvailable("the cluster's metadata cannot be changed now: no controller is available; nothing was done")

    server.respond = respond
    assert json.loads((await server.get("/v1/topics/t"))[1])["error"]["message"] == "no controller is available"
