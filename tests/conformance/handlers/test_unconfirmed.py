"""In a group, an attempt that waits for its sends holds its key and its offset, but no place in `concurrency`."""

import asyncio
from collections import Counter

import pytest

import flyq
from flyq.client.handlers.window import Window
from tests.conformance.handlers.application import TOO_LARGE
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

KEYS = 20
SUSPENDS = pytest.mark.parametrize("suspends", [False, True])


@pytest.fixture
async def client(flyq_broker):
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        topic = {"num_partitions": 1, "configs": {"max.message.bytes": 10_000}}
        await client.admin.create_topics({"in": topic, "out": topic})
        await client.producer().send_many("in", [(b"%d" % (n % KEYS), b"%d" % n) for n in range(2 * KEYS)])
        yield client


@pytest.fixture
async def consumer(client, both_runners):
    async with client.consumer("in", group_id="g", auto_offset_reset="earliest") as consumer:
        yield consumer


async def committed(client):
    return sum(each.offset for each in (await client.admin.group_offsets("g")).values())


async def stop(run):
    run.cancel()
    await asyncio.wait_for(asyncio.wait([run]), HANG_SECONDS)
    assert run.cancelled()


@SUSPENDS
async def test_other_keys_continue_and_only_stored_output_is_committed(client, consumer, suspends):
    calls = []

    async def copy(record, producer):
        if suspends:
            await asyncio.sleep(0)
        await producer.send("out", record.value)
        calls.append(record.offset)

    async with client.producer(linger_ms=60_000) as producer:
        run = asyncio.create_task(consumer.run(copy, producer=producer, concurrency=KEYS - 1, shutdown_timeout_ms=0))
        await until(lambda: len(calls) >= KEYS)
        assert await committed(client) == 0
        assert sorted(calls) == list(range(KEYS))
        await producer.flush()
        await until(lambda: len(calls) == 2 * KEYS)
        await stop(run)
        assert await committed(client) == KEYS
        assert client.events.counts["handlers_abandoned"] == 1


@SUSPENDS
@pytest.mark.parametrize(("options", "concurrency"), [({}, 1), ({"buffer_memory": 20_000, "batch_size": 19_000}, 2)])
async def test_a_serial_run_or_a_filling_buffer_waits(client, consumer, suspends, options, concurrency):
    calls = []

    async def copy(record, producer):
        if suspends:
            await asyncio.sleep(0)
        calls.append(producer.send_nowait("out", bytes(3_000)))

    async with client.producer(linger_ms=60_000, **options) as producer:
        run = asyncio.create_task(consumer.run(copy, producer=producer, concurrency=concurrency, shutdown_timeout_ms=0))
        await until(lambda: len(calls) >= concurrency)
        assert await committed(client) == 0
        await stop(run)
    assert len(calls) == concurrency


@pytest.mark.slow
@SUSPENDS
async def test_retries_of_failed_sends_keep_key_order_and_concurrency(client, consumer, suspends):
    calls, running, overlapped = [], Counter(), asyncio.Event()

    async def copy(record, producer):
        number = flyq.current_attempt().number
        running["now"] += 1
        running["most"] = max(running["most"], running["now"])
        if running["now"] > 1:
            overlapped.set()
        if suspends or number > 1:
            await overlapped.wait()  # otherwise the failures may arrive too far apart for two retries to overlap
            await asyncio.sleep(0.001)
        running["now"] -= 1
        calls.append((record.offset, number))
        asyncio.ensure_future(producer.send("out", TOO_LARGE if number == 1 else record.value))  # noqa: RUF006

    async with client.producer() as producer:
        retry = flyq.Retry(2, "1ms")
        run = asyncio.create_task(consumer.run(copy, producer=producer, concurrency=2, retry=retry))
        await until(lambda: len(calls) == 4 * KEYS)
        await stop(run)
    for key in range(KEYS):
        assert [call for call in calls if call[0] % KEYS == key] == [(n, a) for n in (key, key + KEYS) for a in (1, 2)]
    assert running["most"] == 2
    assert await committed(client) == 2 * KEYS


async def test_a_handler_that_sends_in_a_loop_still_yields(client, consumer):
    done = asyncio.Event()

    async def flood(record):
        first = await producer.send("out", b"")
        while not first.done:
            await producer.send("out", b"")
            assert producer.buffered_bytes < producer.settings.buffer_memory // 2
        done.set()

    async with client.producer(buffer_memory=2**28) as producer:
        run = asyncio.create_task(consumer.run(flood, concurrency=1))
        await asyncio.wait_for(done.wait(), HANG_SECONDS)
        await stop(run)


def test_the_window_grows_only_while_it_is_used_and_sends_are_prompt():
    window = Window(4, 2**26)

    def burst(offered, seconds):
        admitted = sum(window.admit(0) for _ in range(offered))
        for _ in range(admitted):
            window.release(seconds)
        return admitted

    assert [burst(1, 0.01) for _ in range(100)] == [1] * 100
    sizes = [burst(1_000, 0.01) for _ in range(30)]
    assert (sizes[0], sizes[-1]) == (4, 1_000)
    assert [burst(1_000, 2.0), burst(1_000, 0.01), burst(1_000, 0.01)] == [1_000, 1, 2]
