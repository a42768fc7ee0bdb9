"""Each call of a handler gets its own copy of the context variables of the caller of `run`."""

import asyncio
import multiprocessing
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import ContextVar

import pytest

import flyq
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.long

COUNT = 30
SOURCES = pytest.mark.parametrize("source", ["group", "queue"])
OPTIONS = {"concurrency": 2, "retry": flyq.Retry(2, "1ms"), "dead_letter_topic": "dead"}
tenant = ContextVar("tenant", default="unset")
session = ContextVar("session", default="unset")


@pytest.fixture(autouse=True)
def topics(flyq_broker):
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, client.producer() as producer:
        client.admin.create_topics({"in": {"num_partitions": 1}, "dead": {}})
        producer.send_many("in", [b"v"] * COUNT)


def reader_of(client, source):
    if source == "queue":
        return client.worker("in", group_id="g")
    return client.consumer("in", group_id="g", auto_offset_reset="earliest", auto_commit_interval_ms=100)


class Expecting:
    """A handler that sends a record to the dead letters unless its variables have these values, and changes them."""

    def __init__(self, *values):
        self.values = values

    def __call__(self, record):
        if (tenant.get(), session.get()) != self.values:
            raise flyq.Fail(f"{tenant.get()}, {session.get()}")
        tenant.set("an earlier call's")
        session.set("an earlier call's")
        if record.offset == 5 and flyq.current_attempt().number == 1:
            raise ConnectionError


class OwnExecutor(Executor):
    def __init__(self):
        self.pool = ThreadPoolExecutor(1)
        self.submit, self.shutdown = self.pool.submit, self.pool.shutdown


EXECUTORS = {
    "none": (None, "the caller's", "unset"),
    "threads": (lambda: ThreadPoolExecutor(1), "the caller's", "unset"),
    "initializer": (lambda: ThreadPoolExecutor(1, None, session.set, ["own"]), "the caller's", "own"),
    "own": (OwnExecutor, "the caller's", "unset"),
    "processes": (lambda: ProcessPoolExecutor(1, multiprocessing.get_context("spawn")), "unset", "unset"),
}


def errors(broker):
    return [dict(letter.headers)["flyq-error"] for letter in broker.read_records("dead")]


@SOURCES
@pytest.mark.parametrize("executor", EXECUTORS)
async def test_asyncio(flyq_broker, source, executor):
    new_executor, *values = EXECUTORS[executor]
    tenant.set("the caller's")
    with ExitStack() as stack:
        pool = new_executor and stack.enter_context(new_executor())
        async with flyq.connect(flyq_broker.bootstrap_servers) as client:
            async with asyncio.TaskGroup() as tasks, reader_of(client, source) as reader:
                tasks.create_task(reader.run(Expecting(*values), executor=pool, **OPTIONS))
                await flyq_broker.aio.wait_for_group("g", "in", timeout=HANG_SECONDS)
            assert client.events.counts["dead_letter"] == 0, await asyncio.to_thread(errors, flyq_broker)


@SOURCES
def test_sync(flyq_broker, source):
    def close_when_finished():
        try:
            flyq_broker.wait_for_group("g", "in", timeout=HANG_SECONDS)
        finally:
            reader.close()

    token = tenant.set("the caller's")
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, reader_of(client, source) as reader:
        with ThreadPoolExecutor(1) as pool:
            closer = pool.submit(close_when_finished)
            reader.run(Expecting("the caller's", "unset"), **OPTIONS)
        closer.result()
    tenant.reset(token)
    assert errors(flyq_broker) == []
