"""Producing over HTTP to a real broker."""

import asyncio
import gzip
import json
import threading
import time
import tracemalloc
from collections.abc import AsyncIterator
from io import BytesIO
from typing import Any
from unittest.mock import ANY

import aiohttp
import pytest
from msgspec.structs import replace

import flyq
from flyq.gateway import request_body
from flyq.gateway.request_body import MAX_BODY_BYTES
from flyq.gateway.rest.produce_input import MAX_RECORDS, parse_records
from flyq.model import limits
from flyq.model.errors import InvalidRequest, NotEnoughReplicas, NotLeader, RecordTooLarge, RequestTimedOut
from flyq.model.messages import core as m
from flyq.model.request import Reply
from flyq.model.settings.topic_config import TopicConfig


async def post(rig: Any, body: Any, topic: str = "t", headers: Any = None, **options: Any) -> tuple[int, Any]:
    body = json.dumps(body).encode() if isinstance(body, dict | list) else body
    url = f"http://127.0.0.1:{rig.port}/v1/topics/{topic}/records"
    headers = {"Content-Type": "application/json"} | (headers or {})
    data = BytesIO(body) if isinstance(body, bytes) else body
    async with aiohttp.request("POST", url, data=data, headers=headers, **options) as response:
        assert "Access-Control-Allow-Origin" not in response.headers
        return response.status, await response.json()


async def test_records_are_stored_exactly_and_can_be_copied(rig: Any) -> None:
    await rig.create("t")
    await rig.create("copy", retention_ms="-1")
    exact = b'{"n": 1.10,  "big": 123456789012345678901234567890, "e": 1e999}'
    assert await post(rig, b' {"value": %s , "key": 7, "headers": {"a": "b"}, "timestamp": 0}' % exact) == (
        200,
        {"topic": "t", "records": [{"partition": 0, "offset": 0, "outcome": "written"}], "warning": ANY},
    )
    await post(rig, [{"value": None, "key": {"base64": "/w=="}, "headers": [["a", None], ["a", ""]]}])
    lines = '{"value": "é"}\r\n\r\n{"value": "", "partition": 9, "offset": 3}\r\n'
    for encoding in ("utf-8-sig", "utf-16"):
        await post(rig, lines.encode(encoding))
    _, records = await rig.fetch("t")
    assert records[0].timestamp == 0
    assert [(r.key, r.value, list(r.headers)) for r in records] == [
        (b"7", exact, [("a", b"b")]),
        (b"\xff", None, [("a", None), ("a", b"")]),
        *[(None, "é".encode(), []), (None, b"", [])] * 2,
    ]
    await post(rig, (await rig.http("/v1/topics/t/records"))[1], "copy")
    assert (await rig.fetch("copy"))[1] == records
    assert (await post(rig, (await rig.http("/v1/topics/t/records?partial=1"))[1], "copy"))[0] == 200
    assert 'flyq_requests_total{api="produce",error="0"} 6' in (await rig.http("/metrics"))[1]


async def test_records_that_are_expired_on_arrival_cause_a_warning(rig: Any) -> None:
    await rig.create("t")
    await rig.create("forever", retention_ms="-1")
    await rig.create("compacted", cleanup_policy="compact")
    now = int(time.time())
    recent, old = ({"key": "k", "value": "v", "timestamp": at} for at in ((now - 60) * 1000, 5000))
    status, body = await post(rig, [recent, old])
    assert status == 200 and body["warning"].startswith("1 of 2 records")
    assert "record 1 has the timestamp 5000: raise retention.ms" in body["warning"]
    for topic, record in (("t", recent), ("forever", old), ("compacted", old)):
        assert (await post(rig, record, topic))[1].keys() == {"topic", "records"}


@pytest.mark.parametrize(
    ("record", "cause"),
    [
        ({"value": "v", "timestamp": 1_714_564_800}, "is in seconds"),
        ({"value": "v", "timestamp": 1_714_564_800_000, "offset": 7}, "raise retention.ms"),
        ({"key": "k"}, "missing required field `value`"),
    ],
)
async def test_a_record_that_would_lose_data_fails_its_request(rig: Any, record: dict[str, Any], cause: str) -> None:
    await rig.create("t")
    status, body = await post(rig, [{"value": "valid"}, record])
    assert status == 400 and cause in body["error"]["message"] and body["error"]["details"]["record"] == 1
    assert (await rig.fetch("t"))[1] == []


async def test_a_copy_keeps_a_timestamp_in_seconds(rig: Any) -> None:
    await rig.create("t", retention_ms="-1")
    assert (await post(rig, {"value": "v", "timestamp": 1_714_564_800, "offset": 7}))[0] == 200


async def test_the_warning_uses_the_retention_in_the_broker_configuration(rig: Any) -> None:
    await rig.stop()
    rig.config = replace(rig.config, log=TopicConfig(retention_ms=30_000))
    await rig.start()
    await rig.create("t")
    _, body = await post(rig, {"value": "v", "timestamp": (int(time.time()) - 60) * 1000})
    assert "retention.ms=30000" in body["warning"]


async def test_keys_go_where_the_producer_puts_them(rig: Any) -> None:
    for name in ("sticky-key-hash", "kafka-murmur2"):
        await rig.create(name, 3, partitioner=name, max_message_bytes="1024")
        keys = [b"k%d" % number for number in range(100)]
        _, body = await post(rig, [{"key": key.decode(), "value": key.decode()} for key in keys], name)
        async with flyq.connect(f"127.0.0.1:{rig.port}") as client, client.producer() as producer:
            for key in keys:
                await producer.send(name, b"native " + key, key=key)
        logs = [await rig.values(name, partition) for partition in range(3)]
        for key, row in zip(keys, body["records"], strict=True):
            assert logs[row["partition"]][row["offset"]] == key
            assert b"native " + key in logs[row["partition"]]


@pytest.mark.slow
async def test_a_refused_request_writes_nothing(rig: Any) -> None:
    await rig.create("t", max_message_bytes="1024", validators="record-size:100")
    good = {"value": "v"}
    for body, status, text in [
        (b"", 400, "JSON"),
        (b"[" * 100_000, 400, "JSON"),
        (b'{"value": ["\xff"]}', 400, "UTF-8"),
        ([good, {"key": "k"}], 400, "record 1: Object missing required field `value`"),
        ([good, good | {"Key": "k"}], 400, "`Key`"),
        (good | {"cut": {"value": 9}}, 400, "truncated"),
        (good | {"timestamp": -5}, 400, "timestamp"),
        (good | {"headers": ["a"]}, 400, "headers"),
        ({"value": {"base64": "?"}}, 400, "base64"),
        ([good, good | {"partition": 1}], 404, "record 1"),
        ([good, {"value": "x" * 1024}], 413, "max.message.bytes"),
        ([good] * (MAX_RECORDS + 1), 413, "records"),
        (b" " * (MAX_BODY_BYTES + 1), 413, "bytes"),
        ([good, {"value": "x" * 101}], 422, "100"),
    ]:
        found, response = await post(rig, body)
        assert found == status and text in response["error"]["message"], response
    for name, value, status in [
        ("Content-Type", "text/plain", 415),
        ("Content-Type", "application/x-www-form-urlencoded", 415),
        ("Origin", "http://other.example", 403),
        ("Sec-Fetch-Site", "same-site", 403),
        ("Content-Encoding", "gzip", 400),
    ]:
        assert (await post(rig, good, headers={name: value}))[0] == status
    assert (await post(rig, gzip.compress(b" " * (MAX_BODY_BYTES + 1), 1), headers={"Content-Encoding": "gzip"}))[
        0
    ] == 413
    assert (await post(rig, good, "missing"))[0] == 404
    assert rig.broker.core.registry.budget.used == 0
    assert await rig.values("t") == []


async def test_curl_can_post_a_json_lines_file_as_a_form_but_a_browser_cannot(rig: Any) -> None:
    await rig.create("t")
    curl = {"Content-Type": "application/x-www-form-urlencoded", "User-Agent": "curl/8.5.0"}
    body = b'{"value": "}{ a+b%20"}{"value": {"n": 1.10}} {\n"value": "c"}\r\n'
    for browser, refusal in (
        ({"User-Agent": "Mozilla/5.0"}, 403),
        ({"Origin": f"http://127.0.0.1:{rig.port}"}, 415),
        ({"Referer": "http://a/"}, 403),
    ):
        assert (await post(rig, body, headers=curl | browser))[0] == refusal
    for wrong in (b'{"value": "a"}{"value":', b'{"value": "a"},{"value": "b"}', b'{"value": "a"}x'):
        status, response = await post(rig, wrong, headers=curl)
        assert (status, response["error"]["details"]) == (400, {"record": 1})
    assert (await post(rig, body, headers=curl))[0] == 200
    assert await rig.values("t") == [b"}{ a+b%20", b'{"n": 1.10}', b"c"]


@pytest.mark.slow
async def test_large_bodies_in_every_transfer_form(rig: Any) -> None:
    await rig.create("t")
    records = [{"value": "GET /v1/binary " * 4}] * MAX_RECORDS
    forms = [{}, {"chunked": True}, {"compress": "gzip"}, {"expect100": True}]
    responses = await asyncio.gather(*(post(rig, records, **form) for form in forms))
    assert sorted(row["offset"] for _, body in responses for row in body["records"]) == list(range(4 * MAX_RECORDS))
    assert rig.broker.core.registry.budget.used == 0


async def test_partial_and_unknown_outcomes(rig: Any) -> None:
    await rig.create("t", 2, cleanup_policy="compact")
    status, body = await post(rig, [{"value": "a", "partition": 1}, {"value": "b", "key": "k", "partition": 0}])
    assert (status, [row["outcome"] for row in body["records"]]) == (409, ["not written", "written"])
    assert (await rig.values("t", 0), await rig.values("t", 1)) == ([b"b"], [])
    replies: list[Reply] = []
    registry = rig.broker.core.registry
    handler = registry.handler

    def handle(request: Any) -> Any:
        # A retry would find no reply.
        return replies.pop() if isinstance(request.message, m.ProduceRequest) else handler(request)

    registry.handler = handle
    for error, expected in [
        (RequestTimedOut(), (409, False, "unknown")),
        (NotLeader("moved", {"outcome": "unknown"}), (409, False, "unknown")),
        (NotEnoughReplicas(), (503, True, "not written")),
    ]:
        payload_released = asyncio.get_running_loop().create_future()
        replies.append(Reply(m.ProduceResponse([m.ProduceResult(**m.error_fields(error))]), (), payload_released))
        status, body = await post(rig, {"value": "v"})
        assert (status, body["error"]["retriable"], body["records"][0]["outcome"]) == expected
        assert registry.budget.used > 0
        payload_released.set_result(None)
    await rig.http("/livez")
    assert registry.budget.used == 0


async def test_stalled_bodies_and_exhausted_memory(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def stalled() -> AsyncIterator[bytes]:
        yield b'{"value": "v"}'
        await asyncio.Event().wait()

    await rig.create("t")
    budget = rig.broker.core.registry.budget
    with monkeypatch.context() as patch:
        patch.setattr(limits, "STALL_TIMEOUT_MS", 50)
        patch.setattr(request_body, "STALL_TIMEOUT_MS", 50)
        assert (await post(rig, stalled(), headers={"Content-Length": "100"}))[0] == 408
        budget.take(budget.limit)
        assert (await post(rig, {"value": "x" * 500_000}))[0] == 503
        budget.release(budget.limit)
    assert (budget.used, budget.waiting) == (0, 0)
    assert await rig.values("t") == []


@pytest.mark.slow
def test_excess_records_are_not_allocated() -> None:
    body = b"[" + b"1," * 2_000_000 + b"1]"
    tracemalloc.start()
    try:
        with pytest.raises(RecordTooLarge):
            parse_records(body, 0)
        assert tracemalloc.get_traced_memory()[1] < 4 * len(body)
    finally:
        tracemalloc.stop()


async def test_a_write_does_not_wait_for_the_threads_of_rest_reads(rig: Any) -> None:
    await rig.create("t")
    released = threading.Event()
    readers = [asyncio.get_running_loop().run_in_executor(None, released.wait) for _ in range(32)]
    try:
        async with asyncio.timeout(20):
            assert (await post(rig, json.dumps({"value": "x" * 10_000})))[0] == 200
    finally:
        released.set()
        await asyncio.gather(*readers)


def test_a_repeated_header_name_is_not_dropped() -> None:
    with pytest.raises(InvalidRequest, match="record 0: headers repeat a name"):
        parse_records(b'{"value": 1, "headers": {"h": "1", "h": "2"}}', 0)
