"""The routes that change a group."""

from __future__ import annotations

import time

import aiohttp
import pytest
from yarl import URL

import flyq
from tests.support.kafka.listener import kafka_broker

pytestmark = pytest.mark.slow
GROUP, PATH = b"a/b \xff", "a%2Fb%20%FF"
TP = flyq.TopicPartition("t", 0)


@pytest.fixture
async def broker(tmp_path):
    async with kafka_broker(tmp_path / "data") as broker:
        yield broker


@pytest.fixture
async def client(broker):
    async with flyq.connect(broker.address) as client:
        yield client


@pytest.fixture
async def call(broker, client):
    """Ten records, one hour apart and the last one now, of which the group has committed five."""
    await client.admin.create_topics({"t": {"num_partitions": 2}})
    async with client.producer() as producer:
        for hours in reversed(range(10)):
            await producer.send("t", b"v", partition=0, timestamp=int(time.time() - 3600 * hours) * 1000)
    await client.admin.reset_group_offsets(GROUP, {TP: 5})
    async with aiohttp.ClientSession() as http:

        async def call(action, method="POST", **body):
            url = URL(f"http://{broker.address}/v1/groups/{PATH}/{action}".rstrip("/"), encoded=True)
            async with http.request(method, url, json=body if method == "POST" else None) as response:
                return response.status, await response.json()

        yield call


def to(target, partition=0, **more):
    return [{"topic": "t", "partition": partition, "to": target, **more}]


async def test_a_reset_stores_what_its_dry_run_reported(call, client):
    before = 5
    for offsets, expected in (
        (to("earliest"), 0),
        (to("150m"), 7),
        (to(3, forward=True), 7),
        (to(3), 3),
        (to("2999-01-01T00:00Z"), 10),
        (to("latest"), 10),
    ):
        for dry_run in (True, False):
            status, response = await call("reset", offsets=offsets, dry_run=dry_run)
            assert status == 200, response
            assert [(row["before"], row["offset"]) for row in response["offsets"]] == [(before, expected)]
            assert (await client.admin.group_offsets(GROUP))[TP].offset == (before if dry_run else expected)
        before = expected
    assert (await call("reset", offsets=to("earliest", 1), dry_run=True))[1]["offsets"][0]["before"] is None


async def test_pause_and_resume(call):
    assert (await call("pause", reason="x", dry_run=True))[0] == 200
    assert "pauses" not in (await call("", "GET"))[1]
    _, pause = await call("pause", reason="provider down", topics={"t": [1]}, duration_ms=600_000)
    assert (pause["state"], pause["scope"], pause["until_ms"] - pause["since_ms"]) == ("paused", "t-1", 600_000)
    assert (await call("", "GET"))[1]["pauses"] == [pause]
    assert [(await call("resume"))[1]["changed"] for _ in range(2)] == [True, False]


async def test_bad_requests_name_their_cause_and_change_nothing(call, client):
    for action, body, status, text in (
        ("pause", {}, 400, "needs a reason"),
        ("pause", {"reason": "x", "topic": "t"}, 400, "unknown field `topic`"),
        ("pause", {"reason": "x", "topics": {"absent": []}}, 404, "absent"),
        *((f"{action}?dry_run=1", {}, 400, "in the body") for action in ("pause", "resume", "cancel")),
        ("reset?dry_run=1", {"offsets": to(1)}, 400, "in the body"),
        ("reset", {"offsets": to(11)}, 416, "0 to 10, not 11"),
        ("reset", {"offsets": to("3")}, 400, "as a number"),
        ("reset", {"offsets": to("soon")}, 400, "soon"),
        ("reset", {"offsets": to(1) + to(2)}, 400, "twice"),
        ("reset", {"offsets": to(1) + to(0, 2)}, 404, "partition"),
        ("cancel", {"topic": "t", "partition": 0, "offset": 7}, 404, "no worker has joined"),
    ):
        found, response = await call(action, **body)
        assert found == status and text in response["error"]["message"], response
    assert (await call("resume", "GET"))[0] == 405
    assert (await client.admin.group_offsets(GROUP))[TP].offset == 5
