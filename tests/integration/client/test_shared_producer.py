"""Requests that share a producer: none succeeds although its record has failed, and later ones fail only briefly."""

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
        if asyncio.iscoroutine(result := function()):
            await result

    async def in_a_task(self, function):
        await asyncio.create_task(self.directly(function))

    async def to_thread(self, function):
        await asyncio.to_thread(function)

    async def anyio_thread(self, function):
        await anyio.to_thread.run_sync(function)

    async def executor(self, function):
        await asyncio.get_running_loop().run_in_executor(self.pool, function)

    async def send(self, way, topic):
        await getattr(self, way)(partial(self.producer.send_nowait, topic, b"v"))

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


@pytest.mark.parametrize(("api", "sending", "flushing"), ALL_FORMS)
async def test_a_request_fails_although_another_has_flushed_first(service, sending, flushing):
    turn = asyncio.Event()
    refused = asyncio.create_task(service.request(sending, flushing, "missing", turn))
    await until(lambda: failed_records(service))
    for _ in range(3):
        await asyncio.create_task(service.request(sending, flushing, "t"))
    turn.set()
    assert not await refused


def failed_records(service):
    writer = service.producer._writer
    return writer is not None and writer.final_flush.failures.unread


@pytest.fixture
def end_repeats(monkeypatch):
    return partial(monkeypatch.setattr, "flyq.client.producer.failures.failed_records._REPEAT_SECONDS", 0)


@pytest.mark.parametrize("api", WAYS)
async def test_a_task_that_flushes_reads_its_own_failure(service):
    assert not await asyncio.create_task(service.request("directly", "directly", "missing"))
    assert not failed_records(service)
    outcomes = [await service.request("directly", "directly", topic) for topic in ("t", "missing", "t")]
    assert outcomes == [True, False, True]


@pytest.mark.parametrize(("api", "sending", "flushing"), [form for form in ALL_FORMS if set(form[1:]) != {"directly"}])
async def test_any_other_failure_is_repeated_for_a_while(service, sending, flushing, end_repeats):
    outcomes = [await service.request(sending, flushing, topic) for topic in ("missing", "t")]
    assert outcomes == [False, False] and failed_records(service)
    end_repeats()
    assert await asyncio.create_task(service.request("directly", "directly", "t"))


@pytest.mark.parametrize(("api", "way"), [(flyq, "directly"), (flyq.sync, "directly"), (flyq.sync, "executor")])
async def test_a_sender_gets_its_failure_once_however_old_it_is(service, way, end_repeats):
    end_repeats()
    await service.send(way, "missing")
    assert [await service.flush("in_a_task") for _ in range(2)] == [False, True]
    assert [await service.flush(way) for _ in range(2)] == [False, True]


@pytest.mark.parametrize("api", [flyq])
async def test_the_failures_of_ended_senders_take_limited_memory(service):
    for _ in range(500):
        await asyncio.create_task(service.send("directly", "missing"))
        await service.producer._writer.flush()
    assert len(failed_records(service)) < 200
    with pytest.raises(DeliveryFailed, match="of 500 records"):
        await service.producer.flush()
