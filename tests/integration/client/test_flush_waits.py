"""A flush, and therefore a commit, waits for the sends that began before it, even if they are not buffered yet."""

import asyncio

import pytest

import flyq
from flyq.errors import RecordTooLarge
from tests.support.clients.fake_broker import FakeBroker
from tests.support.waiting import until


@pytest.fixture
async def fake():
    async with FakeBroker() as fake:
        fake.add_topic("t", 1)
        yield fake


@pytest.fixture
async def producer(fake):
    async with asyncio.timeout(20), flyq.connect(fake.address) as client:
        producer = client.producer(linger_ms=60_000, buffer_memory=100_000, batch_size=10_000)
        await producer.send_many("t", [b"first"])
        yield producer


def stored(fake):
    return len(fake.topics["t"].logs[0].records()) - 1


async def begin(*calls):
    tasks = [asyncio.create_task(call) for call in calls]
    await asyncio.sleep(0)
    return tasks


async def test_a_flush_waits_for_all_of_a_running_send_many(fake, producer):
    tasks = await begin(producer.send_many("t", [bytes(100)] * 5_000))
    await producer.flush()
    assert stored(fake) == 5_000
    await asyncio.gather(*tasks)


async def test_a_flush_waits_for_sends_that_wait_for_space(fake, producer):
    tasks = await begin(*(producer.send("t", bytes(60_000)) for _ in range(6)))
    await producer.flush()
    assert stored(fake) == 6
    await asyncio.gather(*tasks)


async def test_a_flush_does_not_wait_for_later_sends(fake, producer):
    tasks = await begin(*(producer.send("t", bytes(60_000)) for _ in range(3)))
    (flushing,) = await begin(producer.flush())
    later = await begin(*(producer.send("t", bytes(60_000)) for _ in range(20)))
    await flushing
    assert 3 <= stored(fake) < 10
    await producer.flush()
    await asyncio.gather(*tasks, *later)


async def test_a_send_that_ends_unbuffered_concerns_only_its_caller(fake, producer):
    async def send(size):
        await producer.send("t", bytes(size))

    _, cancelled, invalid = await begin(*(send(size) for size in (60_000, 60_000, 200_000)))
    (flushing,) = await begin(producer.flush())
    cancelled.cancel()
    await flushing
    with pytest.raises(RecordTooLarge):
        await invalid


async def test_a_synchronous_flush_waits_for_the_send_many_of_another_thread(fake):
    client = flyq.sync.connect(fake.address)
    producer = client.producer(buffer_memory=100_000, batch_size=10_000)
    try:
        await asyncio.to_thread(producer.send_many, "t", [b"first"])
        tasks = await begin(asyncio.to_thread(producer.send_many, "t", [bytes(100)] * 20_000))
        await until(lambda: stored(fake))
        await asyncio.to_thread(producer.flush)
        assert stored(fake) == 20_000
        await asyncio.gather(*tasks)
    finally:
        await asyncio.to_thread(client.close)
