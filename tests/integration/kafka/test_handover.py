"""A group changes its protocol in a rolling deploy (O11). `make kafka-compat` repeats that with Kafka's clients."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import flyq
from flyq.app.broker import Broker
from flyq.kafka.errors import Code
from flyq.kafka.tables import group_offsets as o
from flyq.kafka.tables import groups as g
from flyq.metadata.image.consumer_protocol import encode_assignment, encode_subscription
from flyq.model.errors import InvalidRequest
from flyq.model.messages.broker import DescribeBrokerRequest
from flyq.protocol import apis
from tests.support import commands
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.listener import RawClient, kafka_broker, raw_client

pytestmark = pytest.mark.slow

JOIN = g.JoinGroupRequest(
    "g", 600_000, 60_000, "", None, "consumer", [g.JoinProtocol("range", encode_subscription(["t"]))]
)
CONSUMER_JOIN = g.ConsumerGroupHeartbeatRequest("g", "m", 0, None, None, 60_000, ["t"], topic_partitions=[])


@pytest.fixture
async def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Broker]:
    monkeypatch.setattr("flyq.groups.handover.DELAY_SECONDS", 0.0)
    monkeypatch.setattr("flyq.groups.handover.WAITING_SECONDS", 600.0)
    monkeypatch.setattr("flyq.groups.handover.WARNING_SECONDS", 600.0)
    async with kafka_broker(tmp_path) as broker:
        yield broker


@pytest.fixture
def events() -> list[Any]:
    return []


@pytest.fixture
async def client(broker: Broker, events: list[Any]) -> AsyncIterator[flyq.Client]:
    """Its timeout is so long that a `start` that waited for it would fail the test."""
    async with flyq.connect(broker.address, client_id="new", on_state=events.append, request_timeout_ms=600_000) as new:
        await new.admin.create_topics({"t": {"num_partitions": 1}})
        yield new


@pytest.fixture
async def raw(broker: Broker, client: flyq.Client) -> AsyncIterator[RawClient]:
    async with raw_client(broker.kafka_address) as raw:
        yield raw


async def classic_member(raw: RawClient, join: g.JoinGroupRequest = JOIN) -> str:
    member = (await raw.call(join, 3)).member_id
    assignment = g.MemberAssignment(member, encode_assignment({"t": [0]}))
    assert not (await raw.call(g.SyncGroupRequest(join.group_id, 1, member, assignments=[assignment]))).error_code
    return member


async def send(client: flyq.Client, count: int) -> None:
    async with client.producer() as producer:
        for _ in range(count):
            await producer.send("t", b"value")


async def request_counts(client: flyq.Client) -> dict[str, int]:
    """Return the value of `flyq_requests_total` by its labels."""
    connection = await client._require_open_cluster().any_connection()
    _, text = await connection.start_call(apis.DESCRIBE_BROKER, DescribeBrokerRequest(metrics=True))
    lines = (line for line in bytes(text).decode().splitlines() if line.startswith("flyq_requests_total{"))
    return {labels: int(float(value)) for labels, value in (line.rsplit(" ", 1) for line in lines)}


async def until_heartbeats(client: flyq.Client, count: int) -> None:
    async with asyncio.timeout(TIMEOUT):
        while True:
            counts = await request_counts(client)
            if sum(number for labels, number in counts.items() if '"group_heartbeat"' in labels) >= count:
                return
            await asyncio.sleep(0.1)


async def test_flyqs_consumer_starts_and_continues_at_the_last_commit(
    client: flyq.Client, raw: RawClient, events: list[Any]
) -> None:
    member = await classic_member(raw)
    await send(client, 5)
    async with asyncio.timeout(TIMEOUT), client.consumer("t", group_id="g") as consumer:
        first = asyncio.ensure_future(anext(aiter(consumer)))
        await until_heartbeats(client, 3)
        commit = o.OffsetCommitRequest("g", 1, member, topics=[o.CommitTopic("t", [o.CommitPartition(0, 3)])])
        assert not (await raw.call(commit)).topics[0].partitions[0].error_code
        assert not first.done()
        await raw.call(g.LeaveGroupRequest("g", members=[g.LeavingMember(member)]))
        assert (await first).offset == 3
    [trouble] = [event for event in events if event.facts.get("error") == "BrokerBusy"]
    assert trouble.kind == "group_trouble"
    assert trouble.message.startswith("group g: waiting until the members that use Kafka's classic protocol")


async def test_without_a_commit_nothing_written_during_the_wait_is_skipped(client: flyq.Client, raw: RawClient) -> None:
    member = await classic_member(raw)
    await send(client, 2)
    async with asyncio.timeout(TIMEOUT), client.consumer("t", group_id="g", auto_offset_reset="latest") as consumer:
        await send(client, 2)
        await raw.call(g.LeaveGroupRequest("g", members=[g.LeavingMember(member)]))
        assert (await anext(aiter(consumer))).offset == 2


async def test_a_closed_consumer_leaves_no_trace(client: flyq.Client, raw: RawClient) -> None:
    member = await classic_member(raw)
    await send(client, 2)
    before = await client.admin.describe_groups(["g"])
    async with client.consumer("t", group_id="g"):
        await until_heartbeats(client, 1)
        [waiting] = (await client.admin._groups.waiting_clients([before[b"g"].coordinator])).values()
        assert [client_id for client_id, _ in waiting.clients] == ["new"]
    assert await client.admin.describe_groups(["g"]) == before
    assert not before[b"g"].offsets
    assert not await client.admin._groups.waiting_clients([before[b"g"].coordinator])
    assert not (await raw.call(g.HeartbeatRequest("g", 1, member))).error_code


async def test_a_group_of_connect_workers_refuses_flyqs_consumer(client: flyq.Client, raw: RawClient) -> None:
    await classic_member(raw, replace(JOIN, protocol_type="connect"))
    with pytest.raises(InvalidRequest, match="classic protocol"):
        async with asyncio.timeout(TIMEOUT), client.consumer("t", group_id="g") as consumer:
            await anext(aiter(consumer))


async def test_kafka_clients_wait_without_counting_as_errors(
    client: flyq.Client, raw: RawClient, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "flyq.broker")
    await classic_member(raw)
    assert not (await raw.call(replace(CONSUMER_JOIN, group_id="h"))).error_code
    for request in (CONSUMER_JOIN, replace(JOIN, group_id="h")) * 2:
        assert (await raw.call(request)).error_code == Code.COORDINATOR_LOAD_IN_PROGRESS
    assert not [labels for labels in await request_counts(client) if 'error="0"' not in labels]
    warnings = [message for message in caplog.messages if "waiting" in message]
    assert [message.partition(" at ")[0] for message in warnings] == [f"group {name}: client 'raw'" for name in "gh"]


async def test_describe_and_doctor_show_the_wait(broker: Broker, raw: RawClient) -> None:
    async def run(*arguments: str) -> tuple[bytes, bytes]:
        with commands.start(*arguments, "-b", broker.address) as process:
            return await asyncio.to_thread(process.communicate, timeout=commands.START_SECONDS)

    for group in "gh":
        await classic_member(raw, replace(JOIN, group_id=group))
    await raw.call(CONSUMER_JOIN)
    host = "{}:{}".format(*raw.writer.get_extra_info("sockname"))
    text = f"1 client is waiting until the members that use the other protocol have left: 'raw' at {host}"
    (document, _), (_, warning), (findings, _) = await asyncio.gather(
        run("admin", "groups", "describe", "g", "h", "--format", "json"),
        run("admin", "groups", "describe", "g"),
        run("doctor", "--format", "json"),
    )
    waiting = {"count": 1, "clients": [{"client_id": "raw", "host": host}]}
    assert [group.get("waiting") for group in json.loads(document)["groups"]] == [waiting, None]
    assert f"flyq: warning: g: {text}\n" in warning.decode()
    rows = [row for row in json.loads(findings)["findings"] if row["code"] == "group-waiting"]
    assert [(row["severity"], row["what"], row["seen"]) for row in rows] == [("warning", "group g", text)]
