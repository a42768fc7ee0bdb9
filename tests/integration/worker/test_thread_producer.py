"""The blocking producer that `flyq worker` gives to plain handlers."""

import asyncio
import os
import threading
import time
from contextlib import suppress

import pytest

import flyq
from flyq.client.handlers.call import Call, current_call
from flyq.errors import ClientClosed, ClientForked, DeliveryFailed, NotAuthorized, RecordTooLarge, UsageError
from flyq.protocol import apis
from flyq.worker.thread_producer import thread_producer
from tests.support.clients.fake_broker import HANG, FakeBroker
from tests.support.timeouts import HANG_SECONDS


@pytest.fixture
async def fake():
    async with FakeBroker() as fake:
        fake.add_topic("t", 1, max_message_bytes=10_000)
        yield fake


@pytest.fixture
async def client(fake):
    async with flyq.connect(fake.address) as client:
        yield client


@pytest.fixture
async def producer(client):
    async with thread_producer(client) as producer:
        await asyncio.to_thread(producer.send_and_wait, "t", b"first")
        yield producer


def stored(fake):
    return [record.value for record in fake.topics["t"].logs[0].records()]


def run_while_the_loop_is_blocked(function):
    (thread := threading.Thread(target=function)).start()
    thread.join(HANG_SECONDS)
    assert not thread.is_alive()


async def test_sends_need_no_running_loop_and_wake_it_once(fake, client, monkeypatch):
    loop, wake_ups, values = asyncio.get_running_loop(), [], [b"%d" % number for number in range(1000)]

    def send():
        for value in values:
            producer.send("t", value)._notify(lambda: None)

    async with thread_producer(client) as producer:
        wake = loop.call_soon_threadsafe
        monkeypatch.setattr(loop, "call_soon_threadsafe", lambda *a, **k: wake_ups.append(wake(*a, **k)))
        run_while_the_loop_is_blocked(send)
        assert len(wake_ups) == 1
    assert stored(fake) == values
    with pytest.raises(ClientClosed):
        await asyncio.to_thread(producer.send, "t", b"late")


@pytest.mark.parametrize("method", ["send", "send_nowait"])
async def test_a_send_raises_if_its_topic_cannot_take_the_record(fake, producer, method):
    def send():
        for _ in range(3):
            getattr(producer, method)("t", bytes(9000))
            with pytest.raises(RecordTooLarge):
                getattr(producer, method)("t", bytes(10_001))
            getattr(producer, method)("t", b"", partition=0)
            with pytest.raises(UsageError, match="has partitions 0 to 0"):
                getattr(producer, method)("t", b"", partition=1)
        producer.flush()

    await asyncio.to_thread(send)
    assert len(stored(fake)) == 7


async def test_callbacks_run_in_the_handlers_thread_at_a_flush_or_its_end(producer):
    calls = []

    async def later(delivery):
        calls.append(delivery.result().offset)

    def handler(record, producer):
        thread = threading.get_ident()
        producer.send("t", b"1").add_done_callback(lambda _: calls.append(threading.get_ident() == thread))
        producer._wait_for_outcomes(None)
        calls.append("flushed")
        producer.send("t", b"2").add_done_callback(later)

    await asyncio.to_thread(producer.wrap(handler), None, producer)
    assert calls == [True, "flushed", 2]


async def test_closing_waits_for_the_callbacks_of_other_threads(client):
    calls = []

    def callback(delivery):
        time.sleep(0.02)
        calls.append(delivery.result().offset)

    async with thread_producer(client) as producer:
        run_while_the_loop_is_blocked(lambda: producer.send("t", b"1").add_done_callback(callback))
    assert calls == [0]


async def test_it_refuses_the_event_loop_and_an_attempt_that_has_ended(producer):
    with pytest.raises(UsageError, match="make the handler and its decorators `async def`"):
        producer.send_and_wait("t", b"")

    def send():
        current_call.set(call := Call(None, 1, 1))
        producer.send("t", b"")
        call.is_abandoned = True
        producer.send("t", b"")

    with pytest.raises(UsageError, match="attempt has ended"):
        await asyncio.to_thread(send)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_it_refuses_a_forked_child(producer):
    def fork():
        producer.send("t", b"")
        if (pid := os.fork()) == 0:
            try:
                with suppress(ClientForked):
                    producer.send("t", b"")
                    os._exit(1)
                os._exit(0)
            finally:
                os._exit(2)
        return os.waitpid(pid, 0)[1]

    assert await asyncio.to_thread(fork) == 0


async def test_one_thread_at_a_time_is_in_a_codec(client):
    inside, counts = [], []

    def encode(value):
        inside.append(None)
        time.sleep(0.005)
        counts.append(len(inside))
        inside.pop()
        return value.encode()

    async with thread_producer(client, encode, encode) as producer:
        await asyncio.gather(*(asyncio.to_thread(producer.send, "t", "value", key="key") for _ in range(4)))
    assert counts == [1] * 8


async def test_closing_raises_unread_failures(fake, client):
    fake.always[apis.PRODUCE.name] = NotAuthorized()
    with pytest.raises(DeliveryFailed):
        async with thread_producer(client) as producer:
            await asyncio.to_thread(producer.send, "t", b"")


async def test_an_error_limits_closing(fake):
    fake.always[apis.PRODUCE.name] = HANG
    async with flyq.connect(fake.address, close_timeout_ms=50) as client:
        with pytest.raises(ZeroDivisionError):
            async with thread_producer(client) as producer:
                delivery = await asyncio.to_thread(producer.send, "t", b"")
                raise ZeroDivisionError
    assert isinstance(delivery.exception(), ClientClosed)
