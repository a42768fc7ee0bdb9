"""`pause()` keeps a run from starting the records that it has already polled."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, nullcontext

import pytest

import flyq
from flyq import TopicPartition
from flyq.client.group.run.runner import Runner
from tests.support.timeouts import HANG_SECONDS
from tests.support.transactions.client import wait_for_slow_responses
from tests.support.waiting import until

pytestmark = pytest.mark.slow

FIRST, SECOND = TopicPartition("in", 0), TopicPartition("in", 1)
COUNT = 1_500
"""More than the limit on uncommitted records."""
OPTIONS = {"retry": flyq.Retry(2, "1ms"), "dead_letter_topic": "dead"}


@pytest.fixture
async def client(flyq_broker, monkeypatch, both_runners):
    wait_for_slow_responses(monkeypatch)
    async with flyq.connect(flyq_broker.bootstrap_servers) as client, asyncio.timeout(HANG_SECONDS):
        await client.admin.create_topics({"in": {"num_partitions": 2}, "dead": {}, "other": {}})
        await fill(client, FIRST, COUNT)
        yield client
    assert not client.events.counts["dead_letter"]


async def fill(client, partition, count):
    records = [(b"%d" % (number % 50), b"v") for number in range(count)]
    await client.producer().send_many("in", records, partition=partition.partition)


def new_consumer(client):
    return client.consumer("in", group_id="g", auto_offset_reset="earliest", auto_commit_interval_ms=100)


@asynccontextmanager
async def running(consumer, handler, **options):
    async with asyncio.TaskGroup() as tasks, consumer:
        tasks.create_task(consumer.run(handler, **OPTIONS | options))
        yield


async def committed(client, partition):
    found = (await client.admin.group_offsets("g")).get(partition)
    return found and found.offset


async def other_partition_is_handled(client):
    """Wait for a round trip, in which records of the first partition would have started."""
    await fill(client, SECOND, 100)
    while await committed(client, SECOND) != 100:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("mode", ["coroutine", "thread", "exactly_once"])
async def test_a_handler_pauses_its_partition(client, mode):
    def plain(record):
        if record.partition == 0:
            seen.append(record.offset)
            if record.offset == 10:
                asyncio.run_coroutine_threadsafe(pause(), loop).result()

    async def pause():
        consumer.pause(FIRST)

    async def coroutine(record):
        if record.partition == 0:
            seen.append(record.offset)
            if record.offset == 10:
                await pause()

    seen, consumer, loop = [], new_consumer(client), asyncio.get_running_loop()
    with ThreadPoolExecutor(1) as pool:
        options = {
            "coroutine": {},
            "thread": {"executor": pool, "concurrency": 1},
            "exactly_once": {"exactly_once": client.producer(transactional_id="p")},
        }
        async with running(consumer, plain if mode == "thread" else coroutine, **options[mode]):
            await until(lambda: 10 in seen)
            await other_partition_is_handled(client)
            assert await consumer.position(FIRST) == 11
            assert seen == list(range(11))
            consumer.resume()
            await until(lambda: len(seen) >= 100)
    assert sorted(seen) == list(range(len(seen)))


@pytest.mark.parametrize("layout", ["in_order", "waiting_key", "markers"])
async def test_commits_reach_the_position_of_a_paused_partition(client, layout):
    async def handle(record):
        started.append(record.offset)
        await paused.wait()

    producer = client.producer(transactional_id="p" if layout == "markers" else None)
    for keys in (b"aa" if layout == "waiting_key" else b"ab", b"cdef"):
        async with producer.transaction() if layout == "markers" else nullcontext():
            await producer.send_many("in", [(bytes([key]), b"v") for key in keys], partition=1)
    started, paused = [], asyncio.Event()
    consumer = client.consumer(partitions=[SECOND], group_id="g", auto_offset_reset="earliest")
    async with running(consumer, handle, concurrency=2):
        await until(lambda: len(started) == 2)
        consumer.pause()
        position = await consumer.position(SECOND)
        paused.set()
        assert position in {"in_order": [2], "waiting_key": [1], "markers": [2, 3]}[layout]
        while await committed(client, SECOND) != position:
            await consumer.commit()
        assert await consumer.position(SECOND) == position
        consumer.resume()
        await until(lambda: len(started) == 6)
        assert await consumer.position(SECOND) > max(started)


async def test_retries_wait_during_an_outage(client):
    async def handle(record):
        if record.partition == 0:
            calls.append((record.offset, flyq.current_attempt().number))
            await paused.wait()
            if consumer.paused():
                raise ConnectionError

    calls, paused, consumer = [], asyncio.Event(), new_consumer(client)
    async with running(consumer, handle, concurrency=4):
        await until(lambda: len(calls) == 4)
        consumer.pause(FIRST)
        paused.set()
        await other_partition_is_handled(client)
        assert len(calls) == 4
        consumer.resume(FIRST)
        await until(lambda: len(calls) >= COUNT + 4)
    assert sorted(calls) == sorted([(offset, 1) for offset in range(COUNT)] + [(offset, 2) for offset in range(4)])


async def test_the_retry_of_a_handler_that_paused_can_resume(client):
    async def handle(record):
        if record.offset == 0 and flyq.current_attempt().number == 1:
            consumer.pause()
            raise flyq.RetryAfter(0.01)
        consumer.resume()
        seen.append(record.offset)

    seen, consumer = [], new_consumer(client)
    async with running(consumer, handle):
        await until(lambda: len(seen) == COUNT)
    assert seen[0] == 0


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("end", ["close", "revoke"])
async def test_a_paused_partition_is_given_up(client, end, fails):
    async def handle(record):
        if record.offset == 0:
            await paused.wait()
        elif fails and paused.is_set():
            raise ConnectionError
        finished.append(record.offset)

    # The records at offsets 50, 100 and so on wait for the first, which has their key.
    finished, paused, consumer = [], asyncio.Event(), new_consumer(client)
    async with running(consumer, handle, retry=flyq.Retry(1)):
        await until(lambda: 99 in finished)
        consumer.pause()
        paused.set()
        await until(lambda: 0 in finished)
        if end == "revoke":
            await consumer.subscribe("other")
            await until(lambda: FIRST not in consumer.assignment)
    assert await committed(client, FIRST) == (50 if fails else max(finished) + 1)
    assert fails or sorted(finished) == list(range(len(finished)))


async def test_a_seek_while_paused_replaces_the_waiting_records(client):
    async def handle(record):
        if record.partition == 0:
            seen.append(record.offset)
            if record.offset == 0:
                consumer.pause(FIRST)

    seen, consumer = [], new_consumer(client)
    async with running(consumer, handle):
        await until(lambda: seen)
        consumer.seek(FIRST, COUNT - 1)
        await other_partition_is_handled(client)
        consumer.resume()
        await until(lambda: len(seen) > 1)
    assert seen == [0, COUNT - 1]


async def test_the_synchronous_consumer(client, flyq_broker):
    def handle(record):
        if record.partition == 0:
            seen.append(record.offset)
            if record.offset == 10:
                consumer.pause(FIRST)

    seen, blocking = [], flyq.sync.connect(flyq_broker.bootstrap_servers)
    consumer = await asyncio.to_thread(new_consumer, blocking)
    run = asyncio.create_task(asyncio.to_thread(consumer.run, handle, concurrency=1))
    try:
        await until(lambda: 10 in seen)
        await other_partition_is_handled(client)
        assert seen == list(range(11))
        await asyncio.to_thread(consumer.resume)
        await until(lambda: len(seen) >= 100)
    finally:
        await asyncio.to_thread(blocking.close)
        await run


async def test_a_thread_that_pauses_leaves_scheduling_to_the_event_loop(client, monkeypatch):
    def handle(record):
        if record.partition == 0:
            seen.append(record.offset)
            if record.offset == 10:
                consumer.pause(FIRST)

    def start_queued(runner):
        threads.add(threading.current_thread())
        return original(runner)

    seen, threads, consumer, original = [], set(), new_consumer(client), Runner._start_queued
    monkeypatch.setattr(Runner, "_start_queued", start_queued)
    with ThreadPoolExecutor(1) as pool:
        async with running(consumer, handle, executor=pool):
            await until(lambda: 10 in seen)
            await other_partition_is_handled(client)
            assert seen == list(range(11))
            await asyncio.to_thread(consumer.resume)
            await until(lambda: len(seen) >= 100)
    assert threads == {threading.current_thread()}
