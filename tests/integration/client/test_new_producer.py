"""A new producer pauses for its first lookup instead of buffering many records, but never for long."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest

import flyq
from flyq.client.producer import unrouted
from flyq.client.producer.unrouted import Unrouted
from flyq.model import errors as e
from flyq.protocol import apis
from tests.support.clients.fake_broker import HANG, FakeBroker
from tests.support.timeouts import HANG_SECONDS, LONG_SECONDS
from tests.support.waiting import until

VALUES = [b"%d" % number for number in range(2000)]


@pytest.fixture
async def broker() -> AsyncIterator[FakeBroker]:
    async with FakeBroker() as fake, asyncio.timeout(HANG_SECONDS):
        fake.add_topic("t")
        yield fake


@pytest.fixture
def long_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unrouted, "_PAUSE_SECONDS", LONG_SECONDS)


@pytest.fixture
def buffered(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """Counts the records that wait for metadata."""
    counter, add = mock.Mock(), Unrouted.add
    monkeypatch.setattr(Unrouted, "add", lambda *arguments: counter() and add(*arguments))
    return counter


def stored(broker: FakeBroker) -> list[bytes]:
    return [record.value for record in broker.topics["t"].logs[0].records()]


@pytest.mark.usefixtures("long_pauses")
async def test_concurrent_tasks_pause_and_keep_their_call_order(broker: FakeBroker, buffered: mock.Mock) -> None:
    values = iter(VALUES)

    async def send() -> None:
        for value in values:
            await producer.send("t", value)

    async with flyq.connect(broker.address) as client, client.producer() as producer:
        broker.pause()
        asyncio.get_running_loop().call_later(0.1, broker.resume)
        await asyncio.gather(send(), send(), send())
    assert stored(broker) == VALUES
    assert buffered.call_count <= unrouted._MANY_RECORDS + 2


@pytest.mark.usefixtures("long_pauses")
async def test_a_thread_leaves_its_records_in_the_inbox(broker: FakeBroker, buffered: mock.Mock) -> None:
    def send() -> None:
        with flyq.sync.connect(broker.address) as client, client.producer() as producer:
            for value in VALUES:
                producer.send("t", value)

    await asyncio.to_thread(send)
    assert stored(broker) == VALUES
    assert buffered.call_count <= unrouted._MANY_RECORDS


@pytest.mark.usefixtures("long_pauses")
async def test_a_cancellation_ends_the_pause_and_the_send_succeeds(broker: FakeBroker, buffered: mock.Mock) -> None:
    deliveries = []

    async def send() -> None:
        for value in VALUES:
            deliveries.append(await producer.send("t", value))  # noqa: PERF401

    async with flyq.connect(broker.address) as client, client.producer() as producer:
        broker.pause()
        task = asyncio.create_task(send())
        await until(lambda: buffered.call_count == unrouted._MANY_RECORDS)
        task.cancel()
        await asyncio.wait([task])
        broker.resume()
    assert task.cancelled() and len(deliveries) == unrouted._MANY_RECORDS
    assert stored(broker) == VALUES[: len(deliveries)]


@pytest.mark.parametrize("is_silent", [True, False], ids=["silent broker", "missing topics"])
async def test_failing_lookups_share_one_pause(
    broker: FakeBroker, monkeypatch: pytest.MonkeyPatch, is_silent: bool
) -> None:
    """A pause for each of these topics would outlast the test."""
    monkeypatch.setattr(unrouted, "_PAUSE_PERIOD_SECONDS", LONG_SECONDS)
    async with flyq.connect(broker.address, close_timeout_ms=100) as client:
        if is_silent:
            broker.always[apis.METADATA.name] = HANG
        async with client.producer(raise_errors=False) as producer:
            deliveries = [await producer.send(f"missing-{number % 1000}", b"v") for number in range(2000)]
            if not is_silent:
                await producer.flush()
    assert {type(each.exception()) for each in deliveries} == {e.ClientClosed if is_silent else e.UnknownTopic}


async def test_a_silent_lookup_does_not_hold_up_a_threads_other_topics(broker: FakeBroker) -> None:
    def send() -> Any:
        with flyq.sync.connect(broker.address, close_timeout_ms=100) as client:
            producer = client.producer(raise_errors=False)
            producer.send_and_wait("t", b"first")
            broker.always[apis.METADATA.name] = HANG
            for value in VALUES:
                producer.send("new", value)
            return producer.send("t", b"second").result(HANG_SECONDS)

    assert (await asyncio.to_thread(send)).offset == 1
