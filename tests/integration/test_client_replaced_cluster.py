"""Calls fail with the reason when another cluster has taken the addresses of the client's cluster."""

from __future__ import annotations

import asyncio

import pytest

import flyq
from flyq.model import errors as e
from flyq.protocol import apis
from tests.support.fake_broker import FakeBroker


async def swap(old: FakeBroker, new: FakeBroker) -> None:
    port = old.port
    await old.stop()
    await new.stop()
    await new.listen(port)


async def test_sends_fail_until_the_cluster_returns() -> None:
    async with (
        asyncio.timeout(60),
        FakeBroker() as broker,
        FakeBroker(cluster_id="other") as other,
        flyq.connect(broker.address, retry_backoff_max_ms=50, request_timeout_ms=120_000) as client,
    ):
        broker.add_topic("t")
        other.add_topic("t")
        producer = client.producer()
        await producer.send_and_wait("t", b"before")
        await swap(broker, other)
        for sender, topic in ((producer, "t"), (producer, "t"), (producer, "new"), (client.producer(), "t")):
            with pytest.raises(e.BrokerUnreachable, match=r"was replaced.*belongs to cluster other"):
                await sender.send_and_wait(topic, b"refused")
        with pytest.raises(e.BrokerUnreachable, match="was replaced"):
            await client.admin.describe_cluster()
        assert not other.seen(apis.PRODUCE) and producer.buffered_bytes == 0
        await swap(other, broker)
        await client._open_cluster().retrying(lambda: client._open_cluster().connection(1))
        assert (await producer.send_and_wait("t", b"after")).offset == 1


async def test_one_reused_address_during_an_outage_fails_nothing() -> None:
    async with (
        asyncio.timeout(60),
        FakeBroker() as first,
        FakeBroker(2, beside=first) as second,
        FakeBroker(cluster_id="other") as other,
        flyq.connect([first.address, second.address], retry_backoff_max_ms=50) as client,
    ):
        first.add_topic("t")
        producer = client.producer()
        await producer.send_and_wait("t", b"before")
        await second.stop()
        await swap(first, other)
        delivery = await producer.send("t", b"during")
        await other.until(lambda: len(other.seen(apis.API_VERSIONS)) >= 5)
        await swap(other, first)
        assert (await delivery).offset == 1
