"""Handlers that share a producer with `raise_errors` each get the failures of their own records."""

import asyncio
import threading
import weakref
from types import SimpleNamespace

import pytest

import flyq
from flyq.client.handlers.call import Call
from flyq.client.handlers.call_origins import with_origin
from flyq.client.producer.origins import current_origin
from flyq.errors import DeliveryFailed
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

RUNNERS = {
    "group": lambda client: client.consumer("in", group_id="g", auto_offset_reset="earliest"),
    "queue": lambda client: client.worker("in", group_id="g"),
}


@pytest.fixture
def address(flyq_broker, monkeypatch):
    monkeypatch.setattr("flyq.client.producer.origins.Origin.is_needed", False)  # as in a new process
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, client.producer() as producer:
        client.admin.create_topics(["in", "out"])
        producer.send_many("in", [(b"missing", b""), (b"out", b"")])
    return flyq_broker.bootstrap_servers


@pytest.mark.parametrize("runner", RUNNERS.values(), ids=RUNNERS)
async def test_a_coroutine_gets_the_failures_of_its_own_tasks(address, runner):
    async def handle(record):
        topic = record.key.decode()
        await asyncio.gather(producer.send(topic, b"1"), producer.send(topic, b"2"))
        await have_sent.wait()
        await until(lambda: topic == "out" or "main" in errors)
        [errors[topic]] = await asyncio.gather(producer.flush(), return_exceptions=True)

    errors, have_sent = {}, asyncio.Barrier(2)
    async with (
        flyq.connect(address) as client,
        client.producer(raise_errors=True) as producer,
        runner(client) as source,
    ):
        running = asyncio.create_task(source.run(handle, concurrency=2, dead_letter_topic="out"))
        await until(lambda: "out" in errors)
        [errors["main"]] = await asyncio.gather(producer.flush(), return_exceptions=True)
        await until(lambda: "missing" in errors)
        await source.aclose()
        await running
    counts = {name: error and error.details["records"] for name, error in errors.items()}
    assert counts == {"out": None, "main": 2, "missing": 2}


@pytest.mark.parametrize("runner", RUNNERS.values(), ids=RUNNERS)
@pytest.mark.parametrize(
    ("concurrency", "flushing", "expected"), [(2, ["out", "missing"], "missing"), (1, ["out"], "out")]
)
def test_a_thread_flushes_for_ended_calls_but_not_for_running_ones(address, runner, concurrency, flushing, expected):
    def handle(record):
        producer.send(topic := record.key.decode(), b"v")
        for turn in flushing:
            turns.wait(HANG_SECONDS)
            try:
                if turn == topic:
                    producer.flush()
            except DeliveryFailed:
                raised.append(topic)
        if topic == flushing[-1]:
            source.close()

    raised, turns = [], threading.Barrier(concurrency)
    client = flyq.sync.connect(address)
    producer = client.producer(raise_errors=True)  # as at import, before the client connects
    with client, runner(client) as source:
        source.run(handle, concurrency=concurrency, dead_letter_topic="out")
    assert raised == [expected]


async def test_undelivered_output_does_not_keep_its_input_in_memory(monkeypatch):
    class Record(SimpleNamespace):
        """Supports weak references."""

    async def make(call, series):
        return current_origin(), weakref.ref(call.record)

    monkeypatch.setattr("flyq.client.producer.origins.Origin.is_needed", True)
    origin, record = await with_origin(make)(Call(Record(topic="in", partition=0, offset=0), 1, 1))
    assert origin.handler is not None and record() is None
