"""The parts of the contract that only the `run` methods have."""

import asyncio
import concurrent.futures
import functools
import inspect
import multiprocessing
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from datetime import timedelta

import pytest

import flyq
from flyq import errors as e
from flyq.client.handlers.settings import RunSettings, Supervision
from tests.conformance.handlers.application import ResponseError
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until

ONCE = {"retry": flyq.Retry(1), "dead_letter_topic": "dead"}
SOURCES = pytest.mark.parametrize("source", ["group", "queue"])


@pytest.fixture
async def client(flyq_broker):
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        topic = {"num_partitions": 2, "configs": {"max.message.bytes": 10_000}}
        await client.admin.create_topics({"in": topic, "dead": topic})
        await client.producer().send_and_wait("in", b"v", partition=0)
        yield client


def reader_of(client, source, limit_ms=LONG_MS):
    if source == "queue":
        return client.worker("in", group_id="g", job_timeout_ms=limit_ms)
    return client.consumer("in", group_id="g", auto_offset_reset="earliest", max_poll_interval_ms=limit_ms)


@SOURCES
async def test_subinterpreters_are_refused(client, source):
    name = "InterpreterPoolExecutor"
    kind = getattr(concurrent.futures, name, None) or type(name, (ThreadPoolExecutor,), {})  # new in Python 3.14
    async with reader_of(client, source) as reader, asyncio.timeout(HANG_SECONDS):
        with kind() as pool, pytest.raises(e.UsageError, match="subinterpreters"):
            await reader.run(print, executor=pool, **ONCE)


@SOURCES
async def test_mistakes_with_the_producer_are_refused(client, source):
    def handle(record, producer): ...

    plain = client.producer()
    async with reader_of(client, source) as reader, asyncio.timeout(HANG_SECONDS):
        with ProcessPoolExecutor() as pool:
            for handler, options, message in [
                (handle, {}, "pass producer= to run"),
                (lambda record: None, {"producer": plain}, "an argument named `producer`"),
                (handle, {"producer": "p"}, "producer must be"),
                (handle, {"producer": client.producer(acks=0)}, "acks=0"),
                (handle, {"producer": client.producer(transactional_id="t")}, "exactly_once"),
                (handle, {"producer": plain, "executor": pool}, "process pool"),
            ]:
                with pytest.raises(e.UsageError, match=message):
                    await reader.run(handler, **ONCE, **options)
        await plain.aclose()
        with pytest.raises(e.HandlerFailed, match="ClientClosed"):
            await reader.run(lambda record, producer: producer.send("in"), producer=plain, **ONCE)
    assert not client.events.counts["dead_letter"]


@pytest.mark.slow
@SOURCES
async def test_a_run_whose_threads_are_used_up_raises(client, source, monkeypatch):
    monkeypatch.setattr("flyq.client.handlers.run._MIN_HUNG_SECONDS", 0)
    end = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        async with reader_of(client, source, 1_000) as reader, asyncio.timeout(HANG_SECONDS):
            with pytest.raises(e.HandlerFailed, match="prevent progress: in-0 offset 0"):
                await reader.run(lambda _: end.wait(HANG_SECONDS), executor=pool, **ONCE)
        end.set()


@pytest.mark.slow
@SOURCES
async def test_a_thread_that_returns_late_is_retried_afterwards(client, flyq_broker, source):
    def handle(record):
        steps.append("start")
        end.wait(HANG_SECONDS)
        steps.append("end")

    steps, end = [], threading.Event()
    with ThreadPoolExecutor(2) as pool:
        async with asyncio.TaskGroup() as tasks, reader_of(client, source, 1_000) as reader:
            tasks.create_task(reader.run(handle, executor=pool, retry=flyq.Retry(50, "1ms"), dead_letter_topic="dead"))
            await until(lambda: client.events.counts["record_retried"] >= 2)
            end.set()
            await flyq_broker.aio.wait_for_group("g", "in", timeout=HANG_SECONDS)
    assert steps == ["start", "end"] * 2


@pytest.mark.slow
@SOURCES
async def test_waiting_for_a_shared_pool_fails_no_record(client, source, monkeypatch):
    monkeypatch.setattr("flyq.client.handlers.run._MIN_HUNG_SECONDS", 0)
    end, seen = threading.Event(), []
    with ThreadPoolExecutor(1) as pool:
        pool.submit(end.wait, HANG_SECONDS)
        async with reader_of(client, source, 1_000) as reader, asyncio.timeout(HANG_SECONDS):
            with pytest.raises(e.HandlerFailed) as raised:
                await reader.run(seen.append, executor=pool, shutdown_timeout_ms=0, **ONCE)
        end.set()
    assert (client.events.counts["dead_letter"], seen) == (0, [])
    raised.match("no thread of the executor became free")


class Proxy:
    """Like a decorator that is made with wrapt."""

    __class__ = property(lambda self: type(self.function))

    def __init__(self, function):
        self.function = function

    def __getattr__(self, name):
        return getattr(self.function, name)

    def __call__(self, record):
        return self.function(record, "database")


def with_signature(function):
    wrapper = functools.wraps(function)(lambda record: function(record, "database"))
    wrapper.__signature__ = inspect.signature(function)
    return wrapper


@pytest.mark.parametrize("decorator", [Proxy, with_signature])
async def test_a_decorator_may_show_a_parameter_that_it_supplies(client, decorator):
    seen = []
    async with asyncio.TaskGroup() as tasks, reader_of(client, "group") as reader:
        tasks.create_task(reader.run(decorator(lambda record, database: seen.append(database)), concurrency=1))
        await until(lambda: seen == ["database"])


@pytest.mark.slow
async def test_output_that_fills_the_buffer_behind_a_kept_record_is_a_stall(client, both_runners):
    async def handle(record):
        assert record.value == b"v"
        await producer.send("dead", bytes(9_000))

    await client.admin.create_topics({"small": {"configs": {"max.message.bytes": 2_000}}})
    await client.producer().send_many("in", [bytes(5_000), *[b"v"] * 200], partition=0)
    producer = client.producer(transactional_id="t", buffer_memory=1_500_000)
    settings = RunSettings(1, "key", flyq.Retry(1), "small", 0, False, exactly_once=producer, supervision=Supervision())
    async with asyncio.TaskGroup() as tasks, reader_of(client, "group") as reader:
        tasks.create_task(reader._run_handler(handle, settings))
        await until(lambda: reader._runner and reader._runner.stall)
        reader.seek(flyq.TopicPartition("in", 0), 202)
        await until(lambda: reader._runner.stall is None)


@pytest.mark.slow
async def test_a_requested_delay_does_not_hold_up_a_rebalance(client, both_runners):
    async def handle(record):
        seen.append(record)
        if record.offset == 0:
            raise flyq.RetryAfter(timedelta(days=1))

    seen = []
    for partition in (0, 1, 1):
        await client.producer().send_and_wait("in", b"v", partition=partition)
    async with asyncio.TaskGroup() as tasks, reader_of(client, "group") as first:
        tasks.create_task(first.run(handle))
        await until(lambda: len(seen) == 4)
        async with reader_of(client, "group") as second, asyncio.timeout(HANG_SECONDS):
            assert (await second.getone()).offset == 0


def raise_unpicklable(record):
    raise ResponseError(flyq.current_attempt().number, {})


@pytest.mark.slow
async def test_an_exception_that_cannot_be_unpickled_does_not_break_a_process_pool(client, flyq_broker):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        async with asyncio.TaskGroup() as tasks, reader_of(client, "queue") as reader:
            tasks.create_task(reader.run(raise_unpicklable, executor=pool, **ONCE | {"retry": flyq.Retry(2, "1ms")}))
            [letter] = await flyq_broker.aio.read_records("dead", 1, timeout=HANG_SECONDS)
    assert dict(letter.headers)["flyq-error"] == b"RuntimeError: ResponseError: 2"


def test_outside_a_run():
    assert flyq.current_attempt() == flyq.Attempt(1, 1)
    assert [flyq.RetryAfter(delay).seconds for delay in (-1, float("nan"), "2", 1e99)] == [0, 0, 2, 24 * 86_400]
    with pytest.raises(e.UsageError, match="seconds or a timedelta"):
        flyq.RetryAfter("soon")
