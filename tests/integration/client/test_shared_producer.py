"""Requests that share a producer: none succeeds although its record has failed, and later ones do not fail for it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import anyio.to_thread
import pytest
from anyio.from_thread import start_blocking_portal

import flyq
from flyq.errors import DeliveryFailed
from tests.support.clients.fake_broker import FakeBroker
from tests.support.waiting import until


class Service:
    """Sends and flushes in the ways of a web application."""

    def __init__(self, producer, pool):
        self.producer = producer
        self.pool = pool
        self.is_sync = not isinstance(producer, flyq.Producer)

    async def directly(self, function):
        return function() if self.is_sync else await function()

    async def in_a_task(self, function):
        await asyncio.create_task(self.directly(function))

    async def to_thread(self, function):
        await asyncio.to_thread(function)

    async def anyio_thread(self, function):
        await anyio.to_thread.run_sync(function)

    async def executor(self, function):
        await asyncio.get_running_loop().run_in_executor(self.pool, function)

    async def send(self, way, topic):
        await getattr(self, way)(partial(self.producer.send, topic, b"v"))

    async def flush(self, way):
        """Return whether the flush has succeeded."""
        with suppress(DeliveryFailed):
            await getattr(self, way)(self.producer.flush)
            return True
        return False

    async def request(self, sending, flushing, topic, turn=None):
        await self.send(sending, topic)
        if turn is not None:
            await turn.wait()
        return await self.flush(flushing)


@pytest.fixture(scope="module")
def address():
    """The broker has its own thread, because a synchronous flush blocks the test's event loop."""
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(portal.call(FakeBroker)) as fake:
        fake.add_topic("t", 1)
        yield fake.address


@pytest.fixture
async def service(api, address):
    client = api.connect(address)
    with ThreadPoolExecutor(1) as pool, suppress(DeliveryFailed):
        if api is flyq:
            async with client:
                yield Service(client.producer(), pool)
        else:
            with client:
                yield Service(client.producer(), pool)


TASKS = ["directly", "in_a_task"]
WAYS = {flyq: TASKS, flyq.sync: [*TASKS, "to_thread", "anyio_thread", "executor"]}
ALL_FORMS = [(api, sending, flushing) for api, ways in WAYS.items() for sending in ways for flushing in ways]
OWN_SENDS = [(api, flushing) for api, ways in WAYS.items() for flushing in ways if flushing != "executor"]
SERVER_SENDS = pytest.mark.parametrize("server_sends", [False, True])


@SERVER_SENDS
@pytest.mark.parametrize(("api", "sending", "flushing"), ALL_FORMS)
async def test_a_request_fails_although_another_has_flushed_first(service, sending, flushing, server_sends):
    if server_sends:
        await service.send("directly", "t")
    turn = asyncio.Event()
    refused = asyncio.create_task(service.request(sending, flushing, "missing", turn))
    await until(lambda: failed_records(service))
    for _ in range(3):
        await asyncio.create_task(service.request(sending, flushing, "t"))
    turn.set()
    assert not await refused


def failed_records(service):
    writer = service.producer._writer
    return writer is not None and writer.final_flush.failures.has_unread


@SERVER_SENDS
@pytest.mark.parametrize("has_flushed", [False, True])
@pytest.mark.parametrize(("api", "flushing"), OWN_SENDS)
async def test_later_requests_succeed(service, flushing, has_flushed, server_sends):
    if server_sends:
        assert await service.request("directly", "directly", "t")
    if has_flushed:
        assert not await asyncio.create_task(service.request("directly", flushing, "missing"))
    else:
        await asyncio.create_task(service.send("directly", "missing"))
        await until(lambda: failed_records(service))
    assert all([await asyncio.create_task(service.request("directly", flushing, "t")) for _ in range(5)])


@pytest.mark.parametrize("api", [flyq.sync])
@pytest.mark.parametrize("way", WAYS[flyq.sync])
async def test_later_jobs_that_send_and_flush_succeed(service, way):
    def job(topic):
        service.producer.send(topic, b"v")
        service.producer.flush()

    await service.send("directly", "t")  # every job inherits this context
    with pytest.raises(DeliveryFailed):
        await getattr(service, way)(partial(job, "missing"))
    for _ in range(5):
        await getattr(service, way)(partial(job, "t"))


@pytest.mark.parametrize(("api", "flushing"), OWN_SENDS)
async def test_a_loop_gets_a_failure_once(service, flushing):
    await asyncio.create_task(service.send("directly", "t"))  # a sender that never flushes
    outcomes = [await service.request("directly", flushing, topic) for topic in ("missing", "t", "t", "missing", "t")]
    assert outcomes == [False, True, True, False, True]


@pytest.mark.parametrize(("api", "sending"), [(api, way) for api, ways in WAYS.items() for way in ways])
async def test_a_loop_whose_children_send_gets_a_failure_once(service, sending):
    outcomes = [await service.request(sending, "directly", topic) for topic in ("missing", "t", "t")]
    assert outcomes == [False, True, True]


@pytest.mark.parametrize("api", [flyq.sync])
async def test_a_flush_for_an_unknown_request_stops_raising_after_two_minutes(service, monkeypatch):
    outcomes = [await service.request("directly", "executor", topic) for topic in ("missing", "t")]
    monkeypatch.setattr("flyq.client.producer.failed_records._UNKNOWN_AGE_SECONDS", 0)
    assert outcomes == [False, False] and await service.flush("executor")


@pytest.mark.parametrize("api", [flyq])
async def test_ended_senders_take_limited_memory(service):
    await asyncio.create_task(service.send("directly", "missing"))
    for _ in range(1_000):
        await asyncio.create_task(service.send("directly", "t"))
    assert len(service.producer._writer.failures._periods._periods) < 200
    assert not await asyncio.create_task(service.flush("directly"))
    assert not await service.flush("in_a_task")
