"""A slow or failing topic lookup neither hangs a producer nor affects its other records."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from typing import Any

import pytest

import flyq
from flyq.client.api import Client
from flyq.client.partitioner import PARTITIONERS
from flyq.client.producer import topics
from flyq.model import errors as e
from flyq.protocol import apis
from tests.support.clients.fake_broker import HANG, FakeBroker

TIMEOUT = 15


@pytest.fixture
async def broker() -> AsyncIterator[FakeBroker]:
    async with FakeBroker() as fake:
        fake.add_topic("t", 3, max_message_bytes=10_000)
        yield fake


@pytest.fixture
async def client(broker: FakeBroker) -> AsyncIterator[Client]:
    async with flyq.connect(broker.address, close_timeout_ms=100) as connected:
        yield connected


@pytest.mark.slow
async def test_close_delivers_other_topics_during_a_lookup(broker: FakeBroker, client: Client) -> None:
    producer = client.producer(raise_errors=False, linger_ms=60_000)
    await producer.send_many("t", [b"v"])
    broker.always[apis.METADATA.name] = HANG
    waiting, known = producer.send_nowait("new", b"v"), producer.send_nowait("t", b"v")
    await producer.aclose(2000)
    assert known.exception() is None
    assert isinstance(waiting.exception(), e.ClientClosed)


@pytest.mark.slow
async def test_refused_records_do_not_stall_later_ones(broker: FakeBroker, client: Client) -> None:
    producer = client.producer()
    await producer.send_many("t", [b"v"])
    broker.always[apis.METADATA.name] = HANG
    async with asyncio.timeout(TIMEOUT):
        results = await producer.send_many("t", [bytes(20_000)] * 20 + [b"v"])
        assert [type(result) for result in results] == [e.RecordTooLarge] * 20 + [flyq.RecordMetadata]
        producer._writer.sender.topics.close("t")  # as after an idle period
        await producer.send_and_wait("t", b"v")


async def test_an_idle_producer_sends_while_another_broker_is_paused(
    broker: FakeBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topics.Topics, "_is_stale", lambda *_: True)
    async with (
        FakeBroker(2, same_cluster_as=broker) as other,
        flyq.connect(other.address, close_timeout_ms=100) as client,
    ):
        producer = client.producer()
        await producer.send_and_wait("t", b"v", key=b"k")
        other.pause()
        for offset in (1, 2, 3):
            producer._writer.sender.topics.close("t")
            assert (await asyncio.wait_for(producer.send_and_wait("t", b"v", key=b"k"), TIMEOUT)).offset == offset


async def test_the_delivery_timeout_limits_a_lookup(broker: FakeBroker, client: Client) -> None:
    broker.pause()
    with pytest.raises(e.DeliveryTimeout, match="no metadata") as caught:
        await asyncio.wait_for(client.producer(delivery_timeout_ms=100).send_and_wait("t", b"v"), TIMEOUT)
    assert caught.value.details["outcome"] == "not written"


async def test_an_idle_producer_buffers_about_as_much_as_a_busy_one(client: Client) -> None:
    producer = client.producer(buffer_memory=100_000)
    await producer.send_many("t", [b"v"])

    async def fill() -> int:
        deliveries = []
        with pytest.raises(e.BufferFull):
            while True:
                deliveries.append(producer.send_nowait("t", b"v", key=b"%d" % len(deliveries)))
        await producer.flush()
        assert not any(delivery.exception() for delivery in deliveries) and producer.buffered_bytes == 0
        return len(deliveries)

    busy = await fill()
    producer._writer.sender.topics.close("t")
    assert await fill() > 0.9 * busy


@pytest.mark.parametrize("name", [None, b"t", "x" * 300, "\ud800"], ids=["none", "bytes", "long", "surrogate"])
async def test_an_invalid_name_fails_only_its_own_records(client: Client, name: Any) -> None:
    producer = client.producer(raise_errors=False)
    bad, good = producer.send_nowait(name, b"v"), producer.send_nowait("t", b"v")
    await producer.flush(TIMEOUT * 1000)
    assert good.result().offset == 0
    assert isinstance(bad.exception(), e.InvalidName)


async def test_a_partitioner_that_cannot_be_created(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PARTITIONERS, "get", lambda _: lambda _: 1 / 0)
    with pytest.raises(e.UsageError, match="ZeroDivisionError"):
        await asyncio.wait_for(client.producer().send_and_wait("t", b"v"), TIMEOUT)


@pytest.mark.slow  # that tier runs on the newest Python
@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
async def test_eager_tasks(broker: FakeBroker) -> None:
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with asyncio.timeout(TIMEOUT), flyq.connect(broker.address) as client:
        for offset in range(2):
            async with client.producer() as producer:
                assert (await producer.send_and_wait("t", b"v", key=b"k")).offset == offset


async def test_sizes_may_be_floats(client: Client) -> None:
    producer = client.producer(batch_size=2e3, buffer_memory=5e3, max_request_bytes=4e3)
    deliveries = [await producer.send("t", bytes(500)) for _ in range(20)]
    await producer.room(5e3)
    assert all(delivery.exception() is None for delivery in deliveries) and producer.buffered_bytes == 0
