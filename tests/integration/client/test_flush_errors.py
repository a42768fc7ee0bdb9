"""`flush` and closing raise the failures that the application has not read."""

import asyncio
import threading
import time
from concurrent.futures import Future
from contextlib import asynccontextmanager
from functools import partial
from queue import SimpleQueue

import pytest

import flyq
from flyq.errors import (
    ClientClosed,
    DeliveryFailed,
    FlyqError,
    InvalidRecord,
    NotAuthorized,
    RecordTooLarge,
    UsageError,
)
from flyq.protocol import apis
from tests.support.clients.fake_broker import FakeBroker
from tests.support.waiting import until

ASYNC_ONLY = pytest.mark.parametrize("api", [flyq], ids=["asyncio"])
SYNC_ONLY = pytest.mark.parametrize("api", [flyq.sync], ids=["sync"])


@pytest.fixture
async def fake():
    async with FakeBroker() as fake:
        fake.add_topic("t", 1)
        yield fake


@pytest.fixture(params=[flyq, flyq.sync], ids=["asyncio", "sync"])
def api(request):
    return request.param


@pytest.fixture
def options():
    return {}


@pytest.fixture
async def producer(api, fake, options):
    client = api.connect(fake.address)
    options = {"linger_ms": 60_000, "buffer_memory": 500_000, **options}
    if api is flyq:
        async with client:
            yield client.producer(**options)
    else:
        yield client.producer(**options)
        await asyncio.to_thread(client.close)


@asynccontextmanager
async def one_thread():
    def serve():
        for future, function in iter(calls.get, None):
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)

    def run(function, *arguments):
        calls.put((future := Future(), partial(function, *arguments)))
        return asyncio.wrap_future(future)

    calls = SimpleQueue()
    threading.Thread(target=serve, daemon=True).start()
    yield run
    calls.put(None)


@asynccontextmanager
async def one_task():
    async def serve():
        while True:
            future, function = await calls.get()
            try:
                result = function()
                future.set_result(await result if asyncio.iscoroutine(result) else result)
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
def new_caller(api):
    return one_task if api is flyq else one_thread


@pytest.fixture
async def callers(new_caller):
    """Two functions, each of which makes its calls in one thread or task."""
    async with new_caller() as first, new_caller() as second:
        yield first, second


@pytest.fixture
def call(callers):
    return callers[0]


@pytest.fixture
def no_repeats(monkeypatch):
    monkeypatch.setattr("flyq.client.producer.failures.failed_records._REPEAT_SECONDS", 0)


def close(producer):
    return producer.aclose() if isinstance(producer, flyq.Producer) else producer.close()


async def failures(flushing):
    try:
        await flushing
    except DeliveryFailed as error:
        return error.details["records"]
    return 0


async def refuse_writes(fake, producer, call, has_metadata=True):
    if has_metadata:
        await call(producer.send_many, "t", [b"stored"])
    fake.always[apis.PRODUCE.name] = NotAuthorized("no writes")


SENDS = {
    "send": (1, lambda producer: producer.send("t", b"v")),
    "burst": (300, lambda producer: [producer.send_nowait("t", b"v") for _ in range(300)]),
    "headers": (1, lambda producer: producer.send("t", b"v", headers={"h": bytes(9000)})),
    "values": (2, lambda producer: producer.send_many("t", [b"v"] * 2)),
    "pairs": (2, lambda producer: producer.send_many("t", [(b"k", b"v")] * 2)),
    "invalid": (1, lambda producer: producer.send_many("t", [7])),
    "unknown topic": (1, lambda producer: producer.send_nowait("missing", b"v")),
}


@pytest.mark.parametrize("has_metadata", [False, True])
@pytest.mark.parametrize(("count", "send"), SENDS.values(), ids=SENDS)
async def test_a_sender_gets_its_failure_after_another(fake, producer, callers, count, send, has_metadata, no_repeats):
    sender, other = callers
    await refuse_writes(fake, producer, other, has_metadata)
    await sender(send, producer)
    assert [await failures(each(producer.flush)) for each in (other, sender, other, sender)] == [count, count, 0, 0]
    assert await failures(sender(close, producer)) == 0


@pytest.mark.parametrize(("count", "send"), SENDS.values(), ids=SENDS)
async def test_closing_raises_what_no_flush_has_raised(fake, producer, call, count, send):
    await refuse_writes(fake, producer, call)
    await call(send, producer)
    assert [await failures(call(close, producer)) for _ in range(2)] == [count, 0]


@ASYNC_ONLY
async def test_closing_raises_for_the_sends_of_tasks_that_have_not_started(producer):
    sends = [asyncio.create_task(producer.send("t", b"v")) for _ in range(10)]
    assert await failures(producer.aclose()) == 10
    assert all(isinstance(send.exception(), ClientClosed) for send in sends)


@ASYNC_ONLY
async def test_closing_raises_for_the_tasks_whose_sends_wait_for_space(producer):
    sends = [asyncio.create_task(producer.send("t", bytes(200_000))) for _ in range(10)]
    lost = await failures(producer.aclose())
    assert 0 < lost == sum(isinstance(send.exception(), ClientClosed) for send in sends)


@pytest.mark.parametrize("options", [{"raise_errors": False}])
async def test_best_effort_raises_nothing(producer, call, caplog):
    await call(producer.send_nowait, "missing", b"v")
    await call(producer.flush)
    await call(close, producer)
    await until(lambda: "the delivery of 1 record failed" in caplog.text)


async def test_a_later_request_gets_only_later_failures(producer, call, new_caller, no_repeats):
    await call(producer.send_nowait, "missing", b"v")
    assert await failures(call(producer.flush)) == 1
    async with new_caller() as later:
        await later(producer.send, "t", b"v")
        assert await failures(later(producer.flush)) == 0
        await later(producer.send_nowait, "missing", b"v")
        assert [await failures(each(producer.flush)) for each in (call, later)] == [1, 1]


@SYNC_ONLY
async def test_a_thread_that_flushes_for_several_tasks_raises_to_each(producer):
    await asyncio.to_thread(producer.send_nowait, "missing", b"v")
    assert [await failures(asyncio.to_thread(producer.flush)) for _ in range(2)] == [1, 1]


@ASYNC_ONLY
async def test_a_flush_in_a_task_of_its_own_is_its_callers(producer, call):
    producer.send_nowait("missing", b"v")
    assert await failures(call(producer.flush)) == 1
    assert [await failures(asyncio.create_task(producer.flush())) for _ in range(2)] == [1, 0]


@pytest.mark.parametrize("is_split", [False, True])
@ASYNC_ONLY
async def test_a_flush_reads_only_its_own_records_of_a_shared_batch(fake, producer, callers, is_split):
    first, second = callers
    await refuse_writes(fake, producer, first)
    if is_split:
        fake.script(apis.PRODUCE, RecordTooLarge("too large", {"limit": 500}))
    for call in (first, second, second, first, second):
        await call(producer.send, "t", bytes(200))
    assert [await failures(each(producer.flush)) for each in (first, first, second, first)] == [5, 3, 3, 0]


def _result(delivery):
    with pytest.raises(NotAuthorized):
        delivery.result()


@pytest.mark.parametrize("has_metadata", [False, True])
@pytest.mark.parametrize("topic", ["t", "missing"])
async def test_only_the_failures_that_a_callback_has_not_read_are_raised(fake, producer, call, topic, has_metadata):
    def send():
        first, second, _ = (producer.send_nowait(topic, b"v") for _ in range(3))
        first.add_done_callback(lambda delivery: delivery.exception())
        second.add_done_callback(lambda delivery: None)

    await refuse_writes(fake, producer, call, has_metadata)
    await call(send)
    assert await failures(call(producer.flush)) == 2


async def test_a_failure_that_is_read_after_a_flush_is_not_raised_to_others(fake, producer, callers):
    sender, other = callers
    await refuse_writes(fake, producer, other)
    deliveries = await sender(lambda: [producer.send_nowait("t", b"v") for _ in range(2)])
    assert await failures(other(producer.flush)) == 2
    await sender(_result, deliveries[1])
    assert await failures(other(producer.flush)) == 1


READS = {
    "first_error": (0, lambda results: results.first_error),
    "iteration": (0, list),
    "item": (2, lambda results: results[1]),
    "length": (3, len),
}


@pytest.mark.parametrize(("unread", "read"), READS.values(), ids=READS)
async def test_reading_the_results_of_send_many(fake, producer, call, unread, read):
    await refuse_writes(fake, producer, call)
    read(await call(producer.send_many, "t", [b"v"] * 3))
    assert await failures(call(producer.flush)) == unread


async def test_a_flush_leaves_a_failure_to_the_caller_that_waits_for_it(fake, producer, callers):
    sender, other = callers
    await refuse_writes(fake, producer, other)
    fake.pause()
    sending = sender(producer.send_and_wait, "t", b"v")
    await until(lambda: producer.buffered_bytes)
    flushing = other(producer.flush)
    fake.resume()
    sent, flushed = await asyncio.gather(sending, flushing, return_exceptions=True)
    assert type(sent) is NotAuthorized and flushed is None


@ASYNC_ONLY
@pytest.mark.parametrize(
    ("method", "record"), [("send_and_wait", b"v"), ("send_many", [b"v"]), ("send_many", [None, b"v", (b"k", b"v")])]
)
async def test_a_call_that_has_timed_out_is_not_raised_again(fake, producer, call, method, record):
    await refuse_writes(fake, producer, call)
    fake.pause()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(getattr(producer, method)("t", record), 0.01)
    fake.resume()
    await producer.flush()


async def test_the_records_of_a_split_batch_are_read_separately(fake, producer, call):
    fake.script(apis.PRODUCE, *[RecordTooLarge("too large", {"limit": 500})] * 3)  # whole, both parts, the first part
    large, small = await call(lambda: [producer.send_nowait("t", value) for value in (bytes(1000), b"v")])
    await call(small.add_done_callback, lambda delivery: delivery.exception())
    assert await failures(call(producer.flush)) == 1
    assert type(await call(large.exception)) is RecordTooLarge


@ASYNC_ONLY
async def test_unread_failures_are_counted_in_limited_memory_and_stay_readable(producer):
    kept = [await producer.send_many("t", [7]) for _ in range(150)]
    for _ in range(2_000):
        await producer.send_many("t", [7])
    assert len(producer._writer.failures._log._failures) < 500
    assert all(results.first_error for results in kept)
    assert await failures(producer.flush()) == 2_000


@SYNC_ONLY
async def test_closing_raises_a_record_that_never_reached_the_buffer(producer, call):
    await call(producer.send_nowait, "t", bytes(600_000))
    assert await failures(call(producer.close)) == 1


@SYNC_ONLY
async def test_a_defect_in_passing_records_on_fails_them(producer, call, monkeypatch):
    monkeypatch.setattr("flyq.client.producer.writer.Writer.send_or_defer", None)
    delivery = await call(producer.send_nowait, "t", b"v")
    assert await failures(call(producer.close)) == 1
    assert "TypeError" in str(delivery.exception())


@SYNC_ONLY
async def test_closing_counts_the_records_that_a_defect_has_left_queued(producer, call, monkeypatch):
    monkeypatch.setattr("flyq.sync.inbox.Inbox._take", None)
    monkeypatch.setattr("asyncio.base_events.logger.disabled", True)
    await call(lambda: [producer.send_nowait("t", b"v") for _ in range(3)])
    assert await failures(call(producer.close)) == 3
    assert isinstance(producer._own_writer._inbox._close_task.exception(), TypeError)


@pytest.mark.parametrize("method", ["send", "send_nowait", "send_and_wait"])
@pytest.mark.parametrize("options", [{"linger_ms": 0}])
async def test_a_timestamp_in_seconds_is_refused(fake, producer, call, method):
    async def send(timestamp):
        await call(partial(getattr(producer, method), "t", b"v", timestamp=timestamp))

    for valid in (5_000, 20 * 86_400_000, int(time.time() * 1000)):
        await send(valid)
        with pytest.raises(InvalidRecord, match="is in seconds"):
            await send(int(time.time()))
    await call(producer.flush)
    assert len(fake.topics["t"].logs[0].records()) == 3


async def test_send_many_refuses_a_timestamp_in_seconds_and_a_dict(producer, call):
    results = await call(producer.send_many, "t", [b"v", flyq.Message(b"v", timestamp=int(time.time()))])
    assert not isinstance(results[0], FlyqError) and "is in seconds" in str(results[1])
    with pytest.raises(UsageError, match=r"list\(records.items\(\)\)"):
        await call(producer.send_many, "t", {b"k": b"v"})
