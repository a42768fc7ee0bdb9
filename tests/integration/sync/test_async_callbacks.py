"""A coroutine that a callback returns is run, in both clients and in a handler's producer."""

import asyncio
import functools

import pytest

import flyq
from flyq.client.handlers.output.remote_producer import AsyncRemoteProducer, RemoteProducer
from flyq.client.records import RecordMetadata


@pytest.fixture
def calls():
    return []


@pytest.fixture(params=["async def", "lambda", "partial"])
def callback(request, calls):
    async def record(argument):
        for _ in range(20):  # longer than the rest of a close
            await asyncio.sleep(0)
        calls.append(getattr(argument, "kind", "delivery"))

    return {"async def": record, "lambda": lambda each: record(each), "partial": functools.partial(record)}[
        request.param
    ]


async def fail(_):
    raise ZeroDivisionError


async def test_with_asyncio(address, topic, callback, calls):
    async with flyq.connect(address, on_state=callback) as client, client.producer() as producer:
        delivery = await producer.send(topic, b"v")
        delivery.add_done_callback(callback)
        await delivery
        delivery.add_done_callback(callback)
    assert (calls[0], calls.count("delivery"), calls[-1]) == ("connected", 2, "closed")


def test_with_sync(address, topic, callback, calls):
    with flyq.sync.connect(address, on_state=callback) as client, client.producer(linger_ms=60_000) as producer:
        delivery = producer.send(topic, b"v")
        delivery.add_done_callback(callback)
        producer.flush()
        assert calls.count("delivery") == 1
        delivery.add_done_callback(callback)
    assert (calls[0], calls.count("delivery"), calls[-1]) == ("connected", 2, "closed")


def test_a_sync_listener(client, topic, callback, calls):
    class Listener:
        def on_partitions_assigned(self, partitions):
            return callback(partitions)

    with client.producer() as producer:
        producer.send(topic, b"v")
    with client.consumer(topic, group_id=topic, auto_offset_reset="earliest", listener=Listener()) as consumer:
        consumer.getone()
        assert len(calls) == 1


def test_a_handlers_producer(callback, calls):
    async def handler(producer):
        (await producer.send("t", b"v")).add_done_callback(callback)
        await producer.flush()
        assert len(calls) == 2

    blocking = RemoteProducer(lambda request: RecordMetadata("t", 0, 0, 0) if request.method == "wait" else 0)
    blocking.send("t", b"v").add_done_callback(callback)
    blocking.run_callbacks()
    assert len(calls) == 1
    asyncio.run(handler(AsyncRemoteProducer(blocking)))


async def test_failures_and_generators_are_logged_with_asyncio(address, topic, caplog):
    async def generator(_):
        yield

    async with flyq.connect(address) as client, client.producer() as producer:
        delivery = await producer.send(topic, b"v")
        delivery.add_done_callback(fail)
        delivery.add_done_callback(generator)
    assert "a delivery callback failed" in caplog.text and "ZeroDivisionError" in caplog.text
    assert "generator did not run" in caplog.text


def test_a_failure_is_logged_with_sync(client, topic, caplog):
    with client.producer() as producer:
        producer.send(topic, b"v").add_done_callback(fail)
    assert "a callback failed" in caplog.text and "ZeroDivisionError" in caplog.text


def test_an_unfinished_callback_is_logged(address, caplog):
    async def main():
        async with flyq.connect(address, close_timeout_ms=50, on_state=lambda _: asyncio.Event().wait()):
            pass

    asyncio.run(main())
    assert "callbacks are still running" in caplog.text
    assert "the on_state callback was cancelled before it finished" in caplog.text


async def test_a_callback_may_close_the_client(address, topic, caplog):
    async def close(_):
        await client.aclose()
        closed.set()

    closed = asyncio.Event()
    async with flyq.connect(address) as client:
        producer = client.producer()
        (await producer.send(topic, b"v")).add_done_callback(close)
        await closed.wait()
    assert "still running" not in caplog.text
