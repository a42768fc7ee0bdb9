"""Mistakes that must not skip jobs silently."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps
from typing import Any

import pytest

from flyq import Client, ConsumerRecord, Retry, TopicPartition
from flyq import errors as e
from flyq.testing import FlyqBroker
from tests.support.groups.queue_workers import working
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

JOBS = TopicPartition("jobs", 0)


async def test_an_offset_beyond_the_log(
    client: Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flyq.client.queue.session._LEAVE_SECONDS", HANG_SECONDS)
    await client.producer().send_and_wait("jobs", b"v")
    await client.admin.reset_group_offsets("g", {JOBS: 2})  # not a queue yet
    export = await client.admin.export_group_offsets("g")
    async with working(client, print):
        await until(lambda: "the next jobs will be skipped" in caplog.text)
    await client.admin.reset_group_offsets("g", {JOBS: 1})
    with pytest.raises(e.OffsetOutOfRange, match="jobs-0 ends at offset 1"):
        await client.admin.import_group_offsets(export)
    assert (await client.admin.group_offsets("g"))[JOBS].offset == 1


async def test_an_internal_topic_ends_the_run(client: Client) -> None:
    await client.admin.alter_group("g", {"share.auto.offset.reset": "earliest"})  # creates the topic
    async with client.worker("__consumer_offsets", group_id="g") as worker, asyncio.timeout(HANG_SECONDS):
        with pytest.raises(e.InternalTopic):
            await worker.run(print, dead_letter_topic=None)


def generator(record: ConsumerRecord) -> Any:
    yield


async def async_generator(record: ConsumerRecord) -> Any:
    yield


def decorated(function: Any, convert: Any = lambda result: result) -> Any:
    return wraps(function)(lambda record: convert(function(record)))


@pytest.mark.parametrize("kind", ["worker", "consumer"])
async def test_a_generator_finishes_no_record(client: Client, flyq_broker: FlyqBroker, kind: str) -> None:
    await client.producer().send_and_wait("jobs", b"v")
    options = {"auto_offset_reset": "earliest"} if kind == "consumer" else {}
    seen: list[Any] = []
    async with getattr(client, kind)("jobs", group_id="g", **options) as reader, asyncio.timeout(HANG_SECONDS):
        run = partial(reader.run, dead_letter_topic="dead", retry=Retry(1))
        with ThreadPoolExecutor(1) as pool:
            for handler, executor in [
                (generator, None),
                (decorated(generator), pool),
                (partial(decorated(async_generator)), None),
            ]:
                with pytest.raises(e.FlyqError, match="generator function"):
                    await run(handler, executor=executor)
        running = asyncio.create_task(run(decorated(generator, seen.extend)))  # this decorator runs the body
        await until(lambda: seen)
    await running
    assert not await flyq_broker.aio.read_records("dead")


@pytest.mark.parametrize("kind", ["worker", "consumer", "exactly once", "executor", "tracked"])
async def test_a_returned_coroutine_is_run(client: Client, flyq_broker: FlyqBroker, kind: str) -> None:
    async def process(record: ConsumerRecord) -> Any:
        await asyncio.sleep(0)
        seen.append(record.value)
        if record.value == b"bad":
            raise ValueError
        return asyncio.Future()  # stands for a background task, which is not awaited

    async def handle(record: ConsumerRecord, producer: Any = None) -> Any:
        return process(record)

    seen: list[bytes] = []
    producer, handler, options = client.producer(), handle, {}
    for value in (b"good", b"bad"):
        await producer.send_and_wait("jobs", value)
    join = client.worker if kind in ("worker", "executor") else partial(client.consumer, auto_offset_reset="earliest")
    with ThreadPoolExecutor(1) as pool:
        if kind == "executor":
            handler, options = decorated(handle), {"executor": pool}
        elif kind == "tracked":
            options = {"producer": producer}
        elif kind == "exactly once":
            options = {"exactly_once": client.producer(transactional_id="t")}
        async with asyncio.TaskGroup() as tasks, join("jobs", group_id="g") as reader:
            tasks.create_task(reader.run(handler, dead_letter_topic="dead", retry=Retry(2), concurrency=1, **options))
            await until(lambda: client.events.counts["dead_letter"] and b"good" in seen)
    assert sorted(seen) == [b"bad", b"bad", b"good"]
    assert [letter.value for letter in await flyq_broker.aio.read_records("dead")] == [b"bad"]


async def test_a_compacted_dead_letter_topic(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def compact_and_fail(record: ConsumerRecord) -> None:
        await client.admin.alter_configs("dead", {"cleanup.policy": "compact"})
        raise ValueError

    monkeypatch.setattr("flyq.client.handlers.dead_letters._POLICY_CHECK_SECONDS", 0)
    await client.producer().send_and_wait("jobs", b"v", key=b"k")
    async with client.worker("jobs", group_id="g") as worker, asyncio.timeout(HANG_SECONDS):
        for error in (e.HandlerFailed, e.InvalidConfig):  # during a run, and at the start of the next
            with pytest.raises(error, match="is compacted"):
                await worker.run(compact_and_fail, dead_letter_topic="dead", retry=Retry(1))
    assert (await client.admin.group_lag("g"))[JOBS].records == 1
    await client.admin.alter_configs("dead", {"cleanup.policy": "delete"})
    async with client.consumer("jobs", group_id="c") as consumer, asyncio.timeout(HANG_SECONDS):
        for error in (e.HandlerFailed, e.InvalidConfig):
            with pytest.raises(error, match="is compacted"):
                await consumer.run(compact_and_fail, dead_letter_topic="dead", retry=Retry(1))
    assert not any(each.offset for each in (await client.admin.group_offsets("c")).values())
