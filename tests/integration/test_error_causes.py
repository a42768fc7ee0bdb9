"""An error says what was being waited for, the last known cause, and whether a record may be in the log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

import flyq
from flyq.model import errors as e
from flyq.protocol import apis
from tests.support.fake_broker import DROP_AFTER, HANG, Events, FakeBroker


@pytest.fixture
async def broker() -> AsyncIterator[FakeBroker]:
    async with FakeBroker() as broker:
        broker.add_topic("t")
        yield broker


async def stop(broker: FakeBroker, events: Events) -> None:
    await broker.stop()
    await events.wait_for("disconnected")


@pytest.mark.parametrize("has_producer_id", [False, True])
async def test_a_send_to_a_stopped_broker_is_not_written_and_names_the_refusal(broker, has_producer_id):
    events, refused = Events(), f"last error: .*{broker.address}: connection refused"
    async with flyq.connect(broker.address, on_state=events) as client:
        producer = client.producer()
        if has_producer_id:
            await producer.send_and_wait("t", b"first")
        else:
            await client._cluster.topic("t")
        await stop(broker, events)
        delivery = producer.send_nowait("t", b"second")
        await events.wait_for("unreachable", 2)
        pending = producer._writer.explain_pending("timed out", delivery)
        assert pending.startswith("timed out; it has not been written") and "connection refused" in pending
        with pytest.raises(e.DeliveryTimeout, match=f"flush timed out.*{refused}"):
            await producer.flush(1)
        await producer.aclose(0)
        with pytest.raises(e.ClientClosed, match=f"(were not|nothing was) written; {refused}"):
            await delivery


@pytest.mark.parametrize("action", [HANG, DROP_AFTER])
async def test_a_send_without_a_response_may_be_in_the_log(broker, action):
    async with flyq.connect(broker.address) as client:
        producer = client.producer()
        broker.script(apis.PRODUCE, action, HANG)
        delivery = producer.send_nowait("t", b"x")
        await broker.until(lambda: broker.seen(apis.PRODUCE))
        assert "it may be in the log" in producer._writer.explain_pending("timed out", delivery)
        await producer.aclose(0)
        with pytest.raises(e.ClientClosed, match="may or may not be in the log") as raised:
            await delivery
        assert raised.value.details["outcome"] == "unknown"


async def test_a_delivery_timeout_names_the_refused_producer_id(broker):
    broker.script(apis.INIT_PRODUCER_ID, *[e.NotAvailable("no controller is elected")] * 100)
    async with flyq.connect(broker.address) as client:
        with pytest.raises(e.DeliveryTimeout, match=r"were not written; last error: no controller is elected"):
            await client.producer(delivery_timeout_ms=500).send_and_wait("t", b"x")


async def test_the_last_error_can_be_read_from_a_thread_and_ends_with_the_outage(broker):
    events = Events()
    async with flyq.connect(broker.address, on_state=events) as client:
        cluster = client._cluster
        assert cluster.explain("timed out") == "timed out"
        await stop(broker, events)
        with pytest.raises(e.BrokerUnreachable):
            await cluster.refresh(())
        assert await asyncio.to_thread(lambda: cluster.last_error) == f"{broker.address}: connection refused"
        await broker.listen(broker.port)
        await cluster.refresh(())
        assert cluster.last_error == ""
