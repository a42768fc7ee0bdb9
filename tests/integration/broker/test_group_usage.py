"""A broker tells harmless lag from a failure, also after a restart."""

import asyncio
import json
import time
from contextlib import AsyncExitStack, closing
from datetime import timedelta

import pytest
from confluent_kafka import Consumer, TopicPartition

import flyq
from flyq.broker.monitoring.groups.usage import RetiredGroupsFile
from flyq.host.os_filesystem import OsFileSystem
from tests.support.brokers.pages import page
from tests.support.kafka.listener import kafka_broker
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr("flyq.broker.monitoring.history.TREND_MS", 50)
    monkeypatch.setattr("flyq.broker.monitoring.groups.lag.CACHE_SECONDS", 0)
    monkeypatch.setattr("flyq.groups.usage.RESTART_MS", 0)
    monkeypatch.setattr("flyq.broker.monitoring.groups.missed_records.COMMIT_WAIT_MS", 0)


async def problems(broker, code):
    health = json.loads(await page(broker.address, "/v1/cluster/health?lag=1"))
    return {row["subject"]["name"] for row in health["reasons"] if row["code"] == code}


async def test_only_a_stopped_service_is_late_and_misses_records(tmp_path):
    file = tmp_path / "data/retired-groups"
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
        async with client.producer() as producer:
            for _ in range(5):
                await producer.send("t", b"v", timestamp=int(time.time() - 3_600) * 1000)
        for group, count in (("look", 1), ("service", 2)):
            async with client.consumer("t", group_id=group, auto_offset_reset="earliest") as consumer:
                for _ in range(count):
                    await consumer.getone()
                await consumer.commit()
                assert await problems(broker, "consumer-lag") == set()  # the records have only just arrived
        assert await problems(broker, "consumer-lag") == {"service"}
        await until(file.exists)
    intact = file.read_bytes()
    file.write_bytes(intact[:-1])
    async with kafka_broker(tmp_path) as broker:
        assert await problems(broker, "consumer-lag") == {"look", "service"}
    file.write_bytes(intact)
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await page(broker.address, "/v1/cluster/health?lag=1", "was used only once")
        async with client.consumer("t", group_id="service", enable_auto_commit=False):
            assert await problems(broker, "consumer-lag") == {"service"}  # a restart does not make records new
        await client.admin.alter_topics({"t": {"set": {"retention.ms": 1}}})
        assert await until(lambda: problems(broker, "records-missed"), pause=0.1) == {"service"}
        await page(broker.address, "/metrics", 'flyq_consumer_group_missed_records{group="look",topic="t"} 4')


async def test_a_restart_hides_no_dead_application_and_forgets_no_dropped_topic(tmp_path):
    async def read(stack, group, topic):
        consumer = await stack.enter_async_context(client.consumer(topic, group_id=group, auto_offset_reset="earliest"))
        await consumer.getone()
        await consumer.commit()

    async def is_stored():
        file = RetiredGroupsFile(OsFileSystem(), str(tmp_path / "data"), None)
        await file.load()
        return (b"moved", "t") in file.dropped

    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t", "u"])
        async with client.producer() as producer:
            for topic in "tttu":
                await producer.send(topic, b"v")
        for group, runs in (("shared", ["ut"]), ("moved", ["t", "u"])):
            for topics in runs:
                async with AsyncExitStack() as stack:
                    for topic in topics:
                        await read(stack, group, topic)
        await until(is_stored)
    async with (
        kafka_broker(tmp_path) as broker,
        flyq.connect(broker.address) as client,
        client.consumer("u", group_id="shared"),
        client.consumer("u", group_id="moved"),
    ):
        await client.admin.alter_topics({"t": {"set": {"retention.ms": 1}}})
        assert await until(lambda: problems(broker, "records-missed"), pause=0.1) == {"shared"}
        await page(broker.address, "/metrics", 'flyq_consumer_group_missed_records{group="moved",topic="t"} 0')
        await client.admin.delete_group_offsets("shared", [flyq.TopicPartition("t", 0)])
        assert await problems(broker, "records-missed") == set()


@pytest.mark.parametrize("count", [1, 3_000], ids=["in-runs", "parked"])
async def test_a_delayed_job_is_expiring_only_if_it_is_due_too_late(tmp_path, count):
    async def are_scheduled():
        return [lag.jobs.scheduled for lag in (await client.admin.group_lag("q")).values()] == [count]

    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
        async with client.producer() as producer:
            for number in range(count):
                headers = flyq.not_before(timedelta(days=2, seconds=-number))
                await producer.send("t", b"v", timestamp=int(time.time() - 4 * 86_400) * 1000, headers=headers)
        async with client.worker("t", group_id="q") as worker:
            run = asyncio.create_task(worker.run(print, dead_letter_topic=None))
            await until(are_scheduled)
        await run
        assert await problems(broker, "jobs-expiring") == set()
        await page(broker.address, "/metrics", 'flyq_queue_retention_ratio{group="q",partition="0",topic="t"} 0.57')
        [listed] = json.loads(await page(broker.address, "/v1/groups?lag=1"))["groups"]
        assert (round(listed["retention_ratio"], 2), listed["unscheduled_retention_ratio"]) == (0.57, 0)
        await client.admin.alter_topics({"t": {"set": {"retention.ms": "5d"}}})
        assert await until(lambda: problems(broker, "jobs-expiring")) == {"q"}


async def test_what_lag_does_not_show_is_only_information(tmp_path):
    async def overview():
        health = json.loads(await page(broker.address, "/v1/cluster/health?lag=1"))
        assert [row for row in health["reasons"] if row["code"] == "consumer-lag"] == []
        return {row["what"].partition(" ")[2]: row["reason"] for row in health.get("notices", ())}

    async def are_named():
        await producer.send_and_wait("t", b"v", partition=1)
        await partial.commit({first: 1})
        return found if (found := await overview()).keys() >= expected.keys() else None

    def commit_foreign_offset():  # FlyQ's own client refuses it
        with closing(Consumer({"bootstrap.servers": broker.kafka_address, "group.id": "foreign"})) as consumer:
            consumer.commit(offsets=[TopicPartition("t", 0, 1_000)], asynchronous=False)

    async def fail(record):
        raise ConnectionError

    expected = {"partial": "does not read t-1", "foreign": "beyond the end of t-0", "failing": "keep failing"}
    first = flyq.TopicPartition("t", 0)
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client, client.producer() as producer:
        await client.admin.create_topics({"t": {"num_partitions": 2}})
        await producer.send_and_wait("t", b"v", partition=0)
        async with (
            client.consumer(partitions=[first], group_id="partial", enable_auto_commit=False) as partial,
            client.worker("t", group_id="failing") as worker,
        ):
            await asyncio.to_thread(commit_foreign_offset)
            retry = flyq.Retry(attempts=1_000, backoff="200ms..200ms")
            run = asyncio.create_task(worker.run(fail, concurrency=4, retry=retry, dead_letter_topic=None))
            found = await until(are_named, details=overview, pause=0.2)
            assert [group for group, text in expected.items() if text not in found[group]] == []
            await page(broker.address, "/v1/groups/failing/jobs", '"released"')
        await run
