"""Closing under cancellation, and from inside a handler."""

import asyncio
import itertools
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress

import anyio
import pytest
from fastapi import FastAPI
from fastapi.responses import StreamingResponse

import flyq
from flyq.protocol import apis
from flyq.testing import FlyqBroker
from tests.support.clients.closing import LINGER, RUN, SOURCES, reader_of
from tests.support.clients.fake_broker import HANG, FakeBroker
from tests.support.commands import environment
from tests.support.groups.fake_members import hold
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until

_numbers = itertools.count()


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as broker:
        yield broker


@pytest.fixture
def topic(broker):
    """A topic with three records. Its group has the same name, and `TOPIC.out` is empty."""
    name = f"t{next(_numbers)}"
    broker.create_topic(name)
    broker.create_topic(f"{name}.out")
    with connect(broker, flyq.sync) as client, client.producer() as producer:
        producer.send_many(name, [(b"k", b"v")] * 3)
    return name


@pytest.fixture
async def fake():
    async with FakeBroker() as fake:
        fake.add_topic("t", 1)
        yield fake


def connect(broker, api=flyq):
    return api.connect(broker.bootstrap_servers, close_timeout_ms=HANG_SECONDS * 1000)


async def outcome(broker, topic):
    """The numbers of finished records, of remaining members and of output records."""
    async with connect(broker) as client:
        [lag] = (await client.admin.group_lag(topic)).values()
        [group] = (await client.admin.describe_groups([topic])).values()
    return 3 - lag.records, len(group.members), len(await broker.aio.read_records(f"{topic}.out"))


# -- cancellation -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("closed", ["client", "producer"])
async def test_a_cancelled_scope_waits_for_the_flush_without_spinning(fake, closed):
    async def respond():
        await until(lambda: producer.is_closed)
        for _ in range(100):
            await asyncio.sleep(0)
        counts.append(caller.cancelling())
        response.set()

    caller, counts = asyncio.current_task(), []
    async with flyq.connect(fake.address, close_timeout_ms=LONG_MS) as client:
        producer = client.producer(**LINGER)
        delivery = await producer.send("t", b"v")
        response = hold(fake, apis.PRODUCE)
        responding = asyncio.create_task(respond())
        with anyio.CancelScope() as scope:
            scope.cancel()
            try:
                await asyncio.Event().wait()
            finally:
                await (client if closed == "client" else producer).aclose()
        assert scope.cancelled_caught and delivery.result().offset == 0
        await responding
    assert counts == [1]


async def test_a_cancelled_scope_waits_for_the_abort_of_a_transaction(broker, topic):
    with anyio.CancelScope() as scope:
        async with (
            connect(broker) as client,
            client.producer(transactional_id=topic) as producer,
            producer.transaction(),
        ):
            await producer.send_and_wait(topic, b"aborted")
            scope.cancel()
            await asyncio.Event().wait()
    async with connect(broker) as client, client.consumer(topic) as consumer:
        assert list((await consumer.end_offsets(consumer.assignment)).values()) == [5]  # the record and its marker


@SOURCES
async def test_a_cancelled_scope_stops_a_run_gracefully(broker, topic, source):
    async def handle(record, producer):
        scope.cancel()
        await until(reader._runner._stopping.is_set)
        await producer.send(f"{topic}.out", b"v")

    with anyio.CancelScope() as scope:
        async with connect(broker) as client, reader_of(client, source, topic) as reader:
            await reader.run(handle, producer=client.producer(), **RUN)
    assert scope.cancelled_caught
    assert await outcome(broker, topic) == (1, 0, 1)


async def test_a_fastapi_stream_whose_client_disconnects(broker, topic):
    async def copy():
        async with (
            connect(broker) as client,
            client.producer(**LINGER) as producer,
            reader_of(client, "group", topic) as consumer,
        ):
            async for record in consumer:
                await producer.send(f"{topic}.out", record.value)
                yield record.value

    async def receive():
        await until(lambda: len(messages) == 4)
        return {"type": "http.disconnect"}

    async def send(message):
        messages.append(message)

    app, messages = FastAPI(), []
    app.add_api_route("/", lambda: StreamingResponse(copy()))
    request = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
    await app(request | {"asgi": {"version": "3.0", "spec_version": "2.3"}}, receive, send)
    assert await outcome(broker, topic) == (3, 0, 3)


@pytest.mark.parametrize("leaves_block", [False, True])
async def test_repeated_cancellation_does_not_shorten_closing(fake, leaves_block):
    async def work():
        try:
            await asyncio.Event().wait()
        finally:
            await (client.__aexit__(None, None, None) if leaves_block else client.aclose())

    async with flyq.connect(fake.address, close_timeout_ms=LONG_MS) as client:
        delivery = await client.producer(**LINGER).send("t", b"v")
        response, task = hold(fake, apis.PRODUCE), asyncio.create_task(work())
        while not task.done():
            await asyncio.sleep(0)
            task.cancel()
        response.set()
        assert (await delivery).offset == 0


@pytest.mark.parametrize("kind", ["asyncio", "wait_for", "anyio"])
async def test_a_timeout_ends_only_the_wait(fake, kind):
    async with flyq.connect(fake.address, close_timeout_ms=LONG_MS) as client:
        producer = client.producer(**LINGER)
        delivery, response = await producer.send("t", b"v"), hold(fake, apis.PRODUCE)
        with pytest.raises(TimeoutError):
            if kind == "wait_for":
                await asyncio.wait_for(producer.aclose(), 0.01)
            elif kind == "asyncio":
                async with asyncio.timeout(0.01):
                    await producer.aclose()
            else:
                with anyio.fail_after(0.05):
                    await producer.aclose()
        response.set()
        assert (await delivery).offset == 0


@SOURCES
async def test_a_second_cancellation_aborts_a_run(broker, topic, source):
    async def handle(record):
        run.cancel()
        await until(reader._runner._stopping.is_set)
        run.cancel()
        await asyncio.Event().wait()

    async with connect(broker) as client, reader_of(client, source, topic) as reader:
        run = asyncio.create_task(reader.run(handle, **RUN))
        await asyncio.wait([run], timeout=HANG_SECONDS)
        assert run.cancelled()
    assert await outcome(broker, topic) == (0, 0, 0)


async def test_a_client_waits_for_a_consumer_that_is_still_closing(broker, topic):
    class Listener:
        async def on_partitions_revoked(self, partitions):
            client.consumer(topic)
            closing.cancel()
            await until(lambda: client._closed)
            await asyncio.sleep(0.05)

    async with connect(broker) as client:
        options = {"auto_offset_reset": "earliest", "auto_commit_interval_ms": LONG_MS, "listener": Listener()}
        consumer = client.consumer(topic, group_id=topic, **options)
        await consumer.start()
        await consumer.getone()
        await consumer.getone()
        await asyncio.wait([closing := asyncio.create_task(consumer.aclose())])
    assert await outcome(broker, topic) == (1, 0, 0)


PROGRAM = """
import asyncio, signal, sys
import anyio, flyq

signal.signal(signal.SIGINT, signal.default_int_handler)
address, kind = sys.argv[1:]
options = {"close_timeout_ms": 3_600_000, "request_timeout_ms": 3_600_000}
linger = {"linger_ms": 600_000, "delivery_timeout_ms": 3_600_000}

async def main():
    async with flyq.connect(address, **options) as client, client.producer(**linger) as producer:
        await producer.send("t", b"v")
        print(flush=True)
        await asyncio.Event().wait()

anyio.run(main) if kind == "anyio" else asyncio.run(main())
"""


HANDLERS = """
import asyncio, os, signal, sys, threading
import flyq.sync

async def handle(record):
    print("started", flush=True)
    await asyncio.Event().wait()

def block(record):
    print("started", flush=True)
    threading.Event().wait()

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    address, topic = sys.argv[1:]
    client = flyq.sync.connect(address)
    consumer = client.consumer(topic, group_id=topic, auto_offset_reset="earliest")
    try:
        consumer.run(block, shutdown_timeout_ms=3_600_000)
    except KeyboardInterrupt:
        try:
            print("stopping", flush=True)
            client.close()
        except KeyboardInterrupt:
            os._exit(0)
    os._exit(1)
"""


@asynccontextmanager
async def python(*arguments, **options):
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, env=environment(), **pipes, **options)
    try:
        async with asyncio.timeout(HANG_SECONDS):
            yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["asyncio", "anyio"])
async def test_a_second_ctrl_c_aborts_closing(fake, kind):
    fake.always[apis.PRODUCE.name] = HANG
    async with python("-c", PROGRAM, fake.address, kind) as process:
        await process.stdout.readline()
        process.send_signal(signal.SIGINT)
        await fake.until(lambda: fake.seen(apis.PRODUCE))
        process.send_signal(signal.SIGINT)
        assert b"KeyboardInterrupt" in (await process.communicate())[0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sync", "--topic", "--queue"])
async def test_a_second_ctrl_c_does_not_wait_for_handlers(broker, topic, kind, tmp_path):
    (tmp_path / "app.py").write_text(HANDLERS)
    arguments = ["app.py", broker.bootstrap_servers, topic]
    if kind != "sync":
        arguments = ["-m", "flyq", "worker", "app:handle", kind, topic, f"--group={topic}", "--shutdown-timeout=1h"]
        arguments += [f"--dead-letter-topic={topic}.out", f"--bootstrap-servers={broker.bootstrap_servers}"]
    async with python(*arguments, cwd=tmp_path) as process:
        for word in (b"started", b"stopping"):
            await process.stdout.readuntil(word)
            process.send_signal(signal.SIGINT)
        output, _ = await process.communicate()
    assert process.returncode == 0, output


# -- from inside a handler --------------------------------------------------------------------------------


@SOURCES
@pytest.mark.parametrize("closed", ["reader", "client"])
@pytest.mark.parametrize("through_task", [False, True])
async def test_a_handler_only_begins_closing(broker, topic, source, closed, through_task, monkeypatch):
    async def handle(record):
        close = (reader if closed == "reader" else client).aclose()
        await (asyncio.gather(close) if through_task else close)
        producer.send_nowait(f"{topic}.out", b"v")

    monkeypatch.setattr("flyq.client.handlers.run._HAND_OVER_SECONDS", 0.01 if through_task else LONG_MS)
    async with asyncio.timeout(HANG_SECONDS), connect(broker) as client, reader_of(client, source, topic) as reader:
        producer = client.producer(**LINGER)
        await reader.run(handle, **RUN)
        assert await outcome(broker, topic) == (1, 0, 1)


@SOURCES
@pytest.mark.parametrize("closed", ["reader", "client"])
async def test_a_blocking_handler_only_begins_closing(broker, topic, source, closed):
    def handle(record):
        (reader if closed == "reader" else client).close()
        producer.send(f"{topic}.out", b"v")

    def run():
        nonlocal reader, producer
        reader, producer = reader_of(client, source, topic), client.producer(**LINGER)
        with flyq.sync.timeout(HANG_SECONDS):
            reader.run(handle, **RUN)

    client, reader, producer = connect(broker, flyq.sync), None, None
    try:
        await asyncio.to_thread(run)
        assert await outcome(broker, topic) == (1, 0, 1)
    finally:
        await asyncio.to_thread(client.close)


@pytest.mark.parametrize("closed", ["consumer", "producer", "client"])
@pytest.mark.parametrize("sync", [False, True])
async def test_an_exactly_once_handler_only_begins_closing(broker, topic, closed, sync):
    def run_blocking():
        def handle(record):
            {"consumer": consumer, "producer": producer, "client": client}[closed].close()
            producer.send(f"{topic}.out", b"v")

        with connect(broker, flyq.sync) as client, reader_of(client, "group", topic) as consumer:
            producer = client.producer(transactional_id=topic)
            with flyq.sync.timeout(HANG_SECONDS):
                consumer.run(handle, exactly_once=producer, **RUN)

    async def handle(record):
        await {"consumer": consumer, "producer": producer, "client": client}[closed].aclose()
        await producer.send(f"{topic}.out", b"v")

    if sync:
        await asyncio.to_thread(run_blocking)
    else:
        async with connect(broker) as client, reader_of(client, "group", topic) as consumer:
            producer = client.producer(transactional_id=topic)
            await asyncio.wait_for(consumer.run(handle, exactly_once=producer, **RUN), HANG_SECONDS)
    assert await outcome(broker, topic) == (1, 0, 1)


@SOURCES
async def test_a_task_that_outlives_its_handler_waits_for_closing(broker, topic, source, monkeypatch):
    async def shut_down():
        await reader.aclose()
        return reader._has_ended

    async def handle(record):
        tasks.append(asyncio.create_task(shut_down()))
        await until(reader._runner._stopping.is_set)

    monkeypatch.setattr("flyq.client.handlers.run._HAND_OVER_SECONDS", HANG_SECONDS)
    tasks = []
    async with connect(broker) as client, reader_of(client, source, topic) as reader:
        await reader.run(handle, **RUN)
        assert await asyncio.gather(*tasks) == [True]


@SOURCES
async def test_such_a_task_also_waits_for_slow_handlers_of_other_records(broker, topic, source, monkeypatch):
    async def shut_down():
        await until(lambda: len(handlers) == 2 and handlers[0].done())
        await reader.aclose()
        return reader._has_ended

    async def handle(record):
        if record.offset == 0:
            handlers.append(asyncio.current_task())
            tasks.append(asyncio.create_task(shut_down()))
            await until(lambda: len(handlers) == 2)
        elif record.offset == 3:
            handlers.append(asyncio.current_task())
            await until(lambda: reader._closing is not None)

    monkeypatch.setattr("flyq.client.handlers.run._HAND_OVER_SECONDS", 0)
    handlers, tasks = [], []
    async with connect(broker) as client, reader_of(client, source, topic) as reader:
        await client.producer().send_and_wait(topic, b"v", key=b"other")
        await reader.run(handle, **RUN | {"concurrency": 4})
        assert await asyncio.gather(*tasks) == [True]


@SOURCES
@pytest.mark.parametrize("waits", [False, True])
async def test_a_handler_in_an_executor_has_the_event_loop_close(broker, topic, source, waits, monkeypatch):
    async def shut_down():
        await reader.aclose()
        return reader._has_ended

    def handle(record):
        futures.append(asyncio.run_coroutine_threadsafe(shut_down(), loop))
        stopping = asyncio.run_coroutine_threadsafe(until(reader._runner._stopping.is_set), loop)
        (futures[0] if waits else stopping).result(HANG_SECONDS)

    monkeypatch.setattr("flyq.client.handlers.run._HAND_OVER_SECONDS", 0 if waits else HANG_SECONDS)
    futures, loop = [], asyncio.get_running_loop()
    with ThreadPoolExecutor(1) as pool:
        async with connect(broker) as client, reader_of(client, source, topic) as reader:
            await reader.run(handle, executor=pool, **RUN)
            assert await asyncio.wrap_future(futures[0]) is not waits
    assert await outcome(broker, topic) == (1, 0, 0)


# -- from other callbacks and threads ---------------------------------------------------------------------


@pytest.mark.parametrize("sync", [False, True])
@pytest.mark.parametrize("closed", ["consumer", "client"])
@pytest.mark.parametrize("first", ["consumer", "client"])
async def test_a_listener_that_closing_calls_does_not_wait_for_it(broker, topic, sync, first, closed):
    class Blocking:
        def on_partitions_revoked(self, partitions):
            parts[closed].close()

    class Listener:
        async def on_partitions_revoked(self, partitions):
            await parts[closed].aclose()

    def read():
        with flyq.sync.connect(broker.bootstrap_servers) as client:
            consumer = client.consumer(topic, listener=Blocking(), **options)
            parts.update(client=client, consumer=consumer)
            consumer.getone()
            consumer.getone()
            parts[first].close()
        return client

    parts, options = {}, {"group_id": topic, "auto_offset_reset": "earliest", "auto_commit_interval_ms": LONG_MS}
    if sync:
        client = await asyncio.to_thread(read)
    else:
        async with flyq.connect(broker.bootstrap_servers) as client:
            consumer = client.consumer(topic, listener=Listener(), **options)
            parts.update(client=client, consumer=consumer)
            await consumer.start()
            await consumer.getone()
            await consumer.getone()
            await parts[first].aclose()
    assert not client.events.counts["commit_failed"]
    assert await outcome(broker, topic) == (1, 0, 0)


def test_a_second_blocking_close_waits_for_the_first(broker, topic):
    class Listener:
        def on_partitions_revoked(self, partitions):
            revoking.set()
            may_continue.wait(HANG_SECONDS)

    revoking, may_continue = threading.Event(), threading.Event()
    with connect(broker, flyq.sync) as client, ThreadPoolExecutor(1) as pool:
        consumer = client.consumer(topic, group_id=topic, auto_offset_reset="earliest", listener=Listener())
        consumer.getone()
        pool.submit(consumer.close)
        try:
            assert revoking.wait(HANG_SECONDS)
            with pytest.raises(TimeoutError), flyq.sync.timeout(0.01):
                consumer.close()
        finally:
            may_continue.set()


def test_a_blocking_close_under_trio(broker, topic, monkeypatch):
    def current_effective_deadline():
        raise RuntimeError("must be called from async context")

    # The call inherits the context variable that makes anyio ask trio, which does not run in FlyQ's thread.
    monkeypatch.setattr(anyio, "current_effective_deadline", current_effective_deadline)
    with connect(broker, flyq.sync) as client, client.producer(**LINGER) as producer:
        delivery = producer.send(topic, b"v")
    assert delivery.result().offset == 3
