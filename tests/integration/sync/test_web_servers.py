"""Producers at module level, and the time that a request waits for an unresponsive broker."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from flyq import sync
from flyq.model import errors as e
from tests.support.timeouts import HANG_SECONDS, LONG_MS


@pytest.fixture
def frozen() -> Iterator[sync.Client]:
    """An unconnected client of a port that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = sync.connect(f"127.0.0.1:{listener.getsockname()[1]}", connect_timeout_ms=LONG_MS)
        yield client
        client.close()


@pytest.mark.parametrize("options", [{}, {"value_serializer": bytes}, {"transactional_id": "x"}])
def test_an_unused_producer_needs_no_broker(options: dict) -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        client = sync.connect(f"127.0.0.1:{reserved.getsockname()[1]}")
        with pytest.raises(e.FlyqError, match="missing"):
            client.producer(partitioner="missing")
        producer = client.producer(**options)
        producer.flush()
        assert (producer.buffered_bytes, producer.is_closed, producer.settings.acks) == (0, False, "all")
        for send in producer.send, producer.send_nowait:
            with pytest.raises(e.BrokerUnreachable):
                send("t", b"v")
        producer.close()
        with pytest.raises(e.ClientClosed):
            producer.send("t", b"v")


def test_the_first_send_nowait_may_be_in_an_event_loop(address: str, topic: str) -> None:
    client = sync.connect(address)
    first, second = client.producer(linger_ms=60_000), client.producer()
    forwarded = []

    async def view() -> sync.Delivery:
        return first.send_nowait(topic, b"v")

    asyncio.run(view()).add_done_callback(lambda _: forwarded.append(second.send_nowait(topic, b"v")))
    first.flush()
    assert forwarded[0].result().offset == 1
    client.close()


def test_a_timeout_applies_while_another_thread_connects(frozen: sync.Client) -> None:
    producer, pool = frozen.producer(delivery_timeout_ms=LONG_MS), ThreadPoolExecutor(1)
    unlimited = pool.submit(producer.send, "t", b"v")
    pool.shutdown(wait=False)
    for call in frozen.start, lambda: producer.send_and_wait("t", b"v"), lambda: producer.send_nowait("t", b"v"):
        with pytest.raises(TimeoutError), sync.timeout(0.05):
            call()
    assert not unlimited.done()


@pytest.mark.parametrize(("broker", "outcomes"), [("frozen", {"not written"}), ("silent", {"not written", "unknown"})])
def test_the_delivery_timeout_bounds_a_send(request: pytest.FixtureRequest, broker: str, outcomes: set[str]) -> None:
    with closing(request.getfixturevalue(broker).producer(delivery_timeout_ms=200)) as producer:
        for _ in range(2):
            with pytest.raises(e.DeliveryTimeout) as caught, sync.timeout(HANG_SECONDS):
                producer.send_and_wait("t", b"v")
            assert caught.value.details["outcome"] in outcomes
