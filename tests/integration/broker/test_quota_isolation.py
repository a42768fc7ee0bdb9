"""A quota slows only what it measures, and its clients speed up once it is raised or removed.

The quotas are so low that one batch takes minutes to repay, so anything that waited for it would time out.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

import flyq
from flyq.model.limits import GIB, KIB, MIB
from tests.support.kafka.listener import kafka_broker

LARGE = bytes(600 * KIB)
READS, WRITES = "bytes_out_per_second", "bytes_in_per_second"


@pytest.fixture
async def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[object]:
    for name in ("net.client.PROBE_SECONDS", "net.throttle.POLL_SECONDS", "client.cluster.throttling._RECHECK_SECONDS"):
        monkeypatch.setattr(f"flyq.{name}", 0.05)
    async with kafka_broker(tmp_path) as broker:
        yield broker


@pytest.fixture
async def client(broker) -> AsyncIterator[flyq.Client]:
    async with flyq.connect(broker.address) as client:
        await client.admin.create_topics({"in": {"num_partitions": 3}, "out": {"num_partitions": 2}})
        async with client.producer() as producer:
            for partition in range(3):
                await producer.send_and_wait("in", LARGE, partition=partition)
        yield client


async def committed(client: flyq.Client) -> int:
    return sum(each.offset for each in (await client.admin.group_offsets("g")).values())


@pytest.mark.slow
@pytest.mark.parametrize("end", [({}, [READS]), ({READS: GIB}, [])], ids=["removed", "raised"])
async def test_a_throttled_reader_commits_and_writes(client, end) -> None:
    await client.admin.alter_quota("default", {READS: KIB})
    consumer = client.consumer("in", group_id="g", auto_offset_reset="earliest")
    async with asyncio.timeout(25), consumer, client.producer() as producer:
        await consumer.getone()
        await producer.send_and_wait("out", LARGE)
        await consumer.commit()
        assert await committed(client) == 1 and not await consumer.getmany(timeout_ms=100)
        await client.admin.alter_quota("default", *end)
        for _ in range(2):
            await consumer.getone()


@pytest.mark.slow
@pytest.mark.parametrize("acks", [0, "all"])
async def test_a_throttled_writer_reads_and_commits(broker, client, acks) -> None:
    await client.admin.alter_quota("default", {WRITES: KIB})
    output = flyq.TopicPartition("out", 0)
    async with (
        asyncio.timeout(25),
        flyq.connect(broker.address) as own,
        own.producer(acks=acks, raise_errors=False) as producer,  # otherwise a commit waits for its sends
    ):
        await producer.send_and_wait("out", LARGE, partition=0)
        for _ in range(30):
            await producer.send("out", LARGE, partition=0)
        async with own.consumer("in", group_id="g", auto_offset_reset="earliest") as consumer:
            for _ in range(3):
                await consumer.getone()
            await consumer.commit()
        async with client.consumer(partitions=[output], auto_offset_reset="earliest") as reader:
            await reader.getone()  # with acks=0, nothing else waits for the flush
        assert await committed(own) == 3 and (await own.admin.list_offsets({output: "latest"}))[output].offset == 1
        await own.admin.alter_quota("default", remove=[WRITES])
        await producer.flush()


async def test_a_throttled_writer_sends_its_oldest_batches_first(broker, client) -> None:
    await client.admin.alter_quota("default", {WRITES: MIB})
    async with flyq.connect(broker.address) as own, own.producer() as producer:
        await producer.send_and_wait("out", b"")
        sent = [await producer.send("out", LARGE, partition=partition) for partition in (0, 0, 1, *[0] * 10)]
        await sent[2]
        assert not sent[-1].done
        await own.admin.alter_quota("default", remove=[WRITES])


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "statuses"), [(READS, [429, 200, 200]), (WRITES, [200, 429, 200])])
async def test_http_refuses_only_what_the_quota_measures(broker, client, limit, statuses) -> None:
    async with aiohttp.ClientSession(f"http://{broker.address}") as http:

        async def status(method: str, path: str, **options: object) -> int:
            async with http.request(method, f"/v1/topics/{path}", **options) as response:
                await response.read()
                return response.status

        await client.admin.alter_quota("default", {limit: KIB})
        for expected in ([200] * 3, statuses):
            read = await status("GET", "in/records")
            written = await status("POST", "out/records", json={"value": "x" * 300_000})
            assert [read, written, await status("GET", "in")] == expected
