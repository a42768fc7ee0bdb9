"""With `raise_errors`, which of the callers that share a producer gets a failure."""

import asyncio
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import Context
from functools import partial
from inspect import iscoroutine, iscoroutinefunction, signature
from unittest.mock import patch

import pytest

import flyq
from flyq.errors import DeliveryFailed, NotAuthorized, RecordTooLarge
from flyq.host import accelerator
from flyq.protocol import apis
from tests.support.clients.fake_broker import FakeBroker

ASYNC_ONLY = pytest.mark.parametrize("api", [flyq], ids=["asyncio"])


@pytest.fixture
async def fake():
    async with FakeBroker() as fake:
        fake.add_topic("t", 1)
        yield fake


@pytest.fixture(params=[flyq, flyq.sync], ids=["asyncio", "sync"])
def api(request):
    return request.param


@pytest.fixture
async def producer(api, fake):
    client, options = api.connect(fake.address), {"raise_errors": True, "linger_ms": 60_000, "buffer_memory": 500_000}
    if api is flyq:
        async with client:
            yield client.producer(**options)
    else:
        yield client.producer(**options)
        await asyncio.to_thread(client.close)


@asynccontextmanager
async def one_thread():
    with ThreadPoolExecutor(1) as pool:
        yield partial(asyncio.get_running_loop().run_in_executor, pool)


@asynccontextmanager
async def one_task():
    async def serve():
        while True:
            future, function = await calls.get()
            try:
                future.set_result(await result if iscoroutine(result := function()) else result)
            except Exception as error:
                future.set_exception(error)

    def run(function, *arguments):
        calls.put_nowait((future := asyncio.Future(), partial(function, *arguments)))
        return future

    calls = asyncio.Queue()
    task = asyncio.create_task(serve())
    yield run
    task.cancel()


@pytest.fixture
async def callers(api):
    """Three functions, each of which makes its calls in one thread or task."""
    caller = one_task if api is flyq else one_thread
    async with caller() as first, caller() as second, caller() as third:
        yield first, second, third


async def failures(flushing):
    try:
        await flushing
    except DeliveryFailed as error:
        return error.details["records"]
    return 0


SENDS = {
    "send": (1, lambda producer: producer.send("t", b"v")),
    "burst": (300, lambda producer: [producer.send_nowait("t", b"v") for _ in range(300)]),
    "headers": (1, lambda producer: producer.send("t", b"v", headers={"h": bytes(9000)})),
    "values": (2, lambda producer: producer.send_many("t", [b"v"] * 2)),
    "pairs": (2, lambda producer: producer.send_many("t", [(b"k", b"v")] * 2)),
    "invalid": (1, lambda producer: producer.send_many("t", [7])),
    "unknown topic": (1, lambda producer: producer.send("missing", b"v")),
}


@pytest.mark.parametrize("has_metadata", [False, True])
@pytest.mark.parametrize(("count", "send"), SENDS.values(), ids=SENDS)
async def test_each_sender_gets_its_failures_after_another_flush(fake, producer, callers, count, send, has_metadata):
    first, second, main = callers
    if has_metadata:
        await main(producer.send_many, "t", [b"stored"])
    fake.always[apis.PRODUCE.name] = NotAuthorized("no writes")
    await asyncio.gather(first(send, producer), second(send, producer), first(send, producer))
    assert [await failures(each(producer.flush)) for each in (main, first, second)] == [3 * count, 2 * count, count]
    assert [await failures(each(producer.flush)) for each in callers] == [0, 0, 0]


@pytest.mark.parametrize("api", [flyq.sync], ids=["sync"])
async def test_closing_raises_a_record_that_never_reached_the_buffer(producer, callers):
    sender, other, _ = callers
    await sender(producer.send, "t", bytes(600_000))
    await other(producer.send, "t", b"v")
    assert [await failures(other(producer.flush)), await failures(sender(producer.close))] == [1, 1]


async def test_the_records_of_a_split_batch_keep_their_senders(fake, producer, callers):
    large, small, main = callers
    fake.script(apis.PRODUCE, *[RecordTooLarge("too large", {"limit": 500})] * 3)  # whole, both parts, the first part
    await large(producer.send, "t", bytes(1000))
    await small(producer.send, "t", b"v")
    assert [await failures(each(producer.flush)) for each in (main, small, large)] == [1, 0, 1]


async def test_a_failure_that_its_sender_has_got_is_not_repeated_to_others(producer, callers):
    await callers[0](producer.send, "missing", b"v")
    assert [await failures(each(producer.flush)) for each in callers] == [1, 0, 0]


@ASYNC_ONLY
async def test_tasks_do_not_share_the_origin_of_their_creator(fake, producer):
    await producer.send_many("t", [b"stored"])
    fake.always[apis.PRODUCE.name] = NotAuthorized("no writes")
    async with one_task() as sender, one_task() as other:
        await sender(producer.send, "t", b"v")
        assert [await failures(each(producer.flush)) for each in (other, sender)] == [1, 1]
    await producer.flush()


@ASYNC_ONLY
@pytest.mark.parametrize("has_metadata", [False, True])
@pytest.mark.parametrize(
    ("method", "record"), [("send", ("t", b"v")), ("send_and_wait", ("missing", b"v")), ("send_many", ("t", [b"v"]))]
)
async def test_a_send_that_another_task_awaits_is_its_callers(fake, producer, callers, method, record, has_metadata):
    async def send_concurrently(count):
        await asyncio.gather(*(getattr(producer, method)(*record) for _ in range(count)), return_exceptions=True)

    first, second, main = callers
    if has_metadata:
        await main(producer.send_many, "t", [b"stored"])
    fake.always[apis.PRODUCE.name] = NotAuthorized("no writes")
    await asyncio.gather(first(send_concurrently, 50), second(send_concurrently, 7))
    assert [await failures(each(producer.flush)) for each in (main, first, second, first)] == [57, 50, 7, 0]


@ASYNC_ONLY
async def test_a_replaced_send_nowait_keeps_the_caller(producer, callers):
    with patch.object(producer, "send_nowait", wraps=producer.send_nowait) as spy:
        await callers[0](lambda: asyncio.wait_for(producer.send("missing", b"v"), 60))
    assert [await failures(each(producer.flush)) for each in callers[::-1]] == [1, 0, 1] and spy.called


@ASYNC_ONLY
async def test_a_task_sends_for_itself_after_awaiting_the_call_of_another(producer, callers):
    caller, helper, main = callers
    [sending] = await caller(lambda: [producer.send("missing", b"v")])
    await helper(lambda: sending)
    for _ in range(2):
        await helper(producer.send, "missing", b"v")
    assert [await failures(each(producer.flush)) for each in (main, helper, caller)] == [3, 2, 1]


@ASYNC_ONLY
@pytest.mark.parametrize("name", ["send", "send_and_wait", "send_many"])
async def test_the_send_methods_behave_as_those_of_any_producer(producer, name):
    method = getattr(producer, name)
    assert iscoroutinefunction(method) and signature(method.__func__) == signature(getattr(flyq.Producer, name))
    with pytest.warns(RuntimeWarning, match=f"'Producer.{name}' was never awaited"):
        method("t", b"v")
    with patch.object(flyq.Producer, name) as mock:
        assert await method("t", b"v") is mock.return_value
    assert mock.await_args.args == ("t", b"v")


async def test_each_record_is_serialized_once(fake):
    seen = []
    async with flyq.connect(fake.address) as client:
        producer = client.producer(raise_errors=True, value_serializer=lambda number: seen.append(number) or b"v")
        for number in range(200):
            await producer.send("t", number)
    assert seen == list(range(200))


@ASYNC_ONLY
async def test_a_task_that_only_flushes_acts_for_its_creator(producer):
    await producer.send("missing", b"v")
    assert await failures(asyncio.create_task(producer.flush(), context=Context())) == 1
    assert [await failures(asyncio.create_task(producer.flush())) for _ in range(2)] == [1, 0]
    await producer.aclose()


@ASYNC_ONLY
async def test_the_failures_of_ended_tasks_are_counted_in_limited_memory(producer):
    async def send():
        await producer.send_many("t", [7])

    for _ in range(500):
        await asyncio.create_task(send())
    assert len(producer._writer.failures._histories) + len(producer._writer.failures._senders) < 150
    assert await failures(producer.flush()) == 500


@ASYNC_ONLY
async def test_a_flush_under_wait_for_is_its_callers_own(producer):
    await producer.send("missing", b"v")
    assert await failures(asyncio.wait_for(producer.flush(), 60)) == 1
    await producer.flush()
    async with one_task() as periodic:  # inherits this task's origin
        await producer.send("missing", b"v")
        assert await failures(periodic(lambda: asyncio.wait_for(producer.flush(), 60))) == 1
    assert await failures(asyncio.wait_for(producer.flush(), 60)) == 1


async def test_closing_does_not_repeat_the_error_of_a_caller_that_only_flushes(api, producer, callers):
    sender, flusher, _ = callers
    await sender(producer.send, "missing", b"v")
    assert await failures(flusher(producer.flush)) == 1
    assert await failures(sender(producer.aclose if api is flyq else producer.close)) == 0


async def test_raised_and_unraised_failures_are_each_counted_once(producer, callers):
    sender, other, _ = callers
    for _ in range(2):
        await sender(producer.send_many, "t", [7])
        assert await failures(other(producer.flush)) == 1
    for each in (sender, other):
        await each(producer.send_many, "t", [7])
    assert [await failures(each(producer.flush)) for each in (sender, other, sender)] == [4, 1, 0]


@ASYNC_ONLY
@pytest.mark.slow
async def test_a_flush_does_not_keep_state_for_each_other_task(producer):
    async def send_and_flush():
        await producer.send_many("t", [7])
        await have_failed.wait()
        await producer.send("t", b"v")
        return await failures(producer.flush())

    have_failed = asyncio.Barrier(tasks := 700)
    tracemalloc.start()
    try:
        counts = await asyncio.gather(*(send_and_flush() for _ in range(tasks)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert set(counts) == {tasks} and peak < tasks * 20_000


@pytest.mark.parametrize("api", [flyq.sync], ids=["sync"])
async def test_a_defect_in_passing_records_on_fails_them(producer, callers, monkeypatch):
    monkeypatch.setattr("flyq.client.producer.writer.Writer.send_or_defer", None)
    delivery = await callers[0](producer.send, "t", b"v")
    assert await failures(callers[0](producer.close)) == 1
    assert "TypeError" in str(delivery.exception())


@pytest.mark.parametrize("api", [flyq.sync], ids=["sync"])
async def test_closing_counts_the_records_that_a_defect_has_left_queued(producer, callers, monkeypatch):
    monkeypatch.setattr("flyq.sync.delivery.Inbox._take", None)
    monkeypatch.setattr("asyncio.base_events.logger.disabled", True)
    await callers[0](lambda: [producer.send("t", b"v") for _ in range(3)])
    assert await failures(callers[0](producer.close)) == 3
    assert isinstance(producer._own_writer._inbox._close_task.exception(), TypeError)


@pytest.mark.skipif(not accelerator.ENABLED, reason="needs the accelerator")
@pytest.mark.parametrize("api", [flyq.sync], ids=["sync"])
async def test_an_outdated_accelerator_is_not_used(producer, callers, monkeypatch, caplog):
    monkeypatch.delattr("flyq.client.producer._records.caller_send")
    await callers[0](lambda: [producer.send(topic, b"v") for topic in ("t", "missing")])
    assert [await failures(each(producer.flush)) for each in callers[::-1]] == [1, 0, 1]
    assert "reinstall FlyQ" in caplog.text
