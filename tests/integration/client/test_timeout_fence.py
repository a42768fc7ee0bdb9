"""With a holder of the fence, no record overtakes one that has timed out."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import flyq
from flyq.errors import BrokerBusy, DeliveryTimeout, FlyqError, NotEnoughReplicas
from flyq.protocol import apis
from flyq.replica.partition import Partition
from tests.support.brokers.delayed_writes import delay_writes
from tests.support.brokers.rig import Rig
from tests.support.clients.fake_broker import HANG, FakeBroker
from tests.support.clients.fence_holder import Holder
from tests.support.timeouts import HANG_SECONDS, LONG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.interpreted
TIMEOUT_MS = 300


@pytest.fixture
async def rig(tmp_path):
    await (made := Rig(str(tmp_path))).start()
    await made.create("t")
    yield made
    await made.stop()


@asynccontextmanager
async def opened(address, holder, **options):
    """A producer whose records expire only in `time_out`, however slow the machine is."""
    async with flyq.connect(address, retry_backoff_ms=5, retry_backoff_max_ms=20) as client:
        producer = client.producer(
            delivery_timeout_ms=LONG_SECONDS * 1000, raise_errors=False, batch_size=1024, **options
        )
        producer._timeout_fence.attach(holder)
        yield producer


def time_out(producer, delivery):
    delivery._batch.deadline = producer._writer.accumulator._expire_at = 0.0
    producer._writer.sender.schedule_send(0.0)


def record(name):
    return name.ljust(600)  # one for each batch


def refuse_writes(monkeypatch):
    def refuse(*arguments, **options):
        raise NotEnoughReplicas

    monkeypatch.setattr(Partition, "produce", refuse)


@pytest.mark.parametrize("is_idempotent", [True, False])
@pytest.mark.parametrize("wants_fence", [True, False])
async def test_an_outage_that_ends_between_two_deadlines(rig, monkeypatch, wants_fence, is_idempotent):
    holder = Holder(wants_fence=wants_fence)
    async with opened(rig.broker.address, holder, enable_idempotence=is_idempotent) as producer:
        await producer.send_and_wait("t", record(b"0"))
        refuse_writes(monkeypatch)
        first, second = (producer.send_nowait("t", record(name)) for name in (b"1", b"2"))
        await until(lambda: second._batch.attempts)
        time_out(producer, first)
        await until(lambda: first.done and not producer._writer.sender._requests, pause=0.001)
        monkeypatch.undo()
        await producer.flush()
        assert isinstance(first.exception(), DeliveryTimeout)
        if wants_fence:
            assert "an earlier record of this partition timed out" in second.exception().message
            producer._timeout_fence.release(holder)
            await until(lambda: holder.lowerings)
            await producer.send_many("t", [record(b"1"), record(b"2")])
    expected = [b"0", b"1", b"2"] if wants_fence else [b"0", b"2"]
    assert await rig.values("t") == list(map(record, expected))


async def test_records_behind_a_request_without_a_response_are_not_stored(rig, monkeypatch):
    responds, holder = asyncio.Event(), Holder()

    async def later(result):
        await responds.wait()
        return await result if asyncio.isfuture(result) else result

    async with opened(rig.broker.address, holder) as producer:
        await producer.send_and_wait("t", record(b"0"))
        delay_writes(monkeypatch, later)
        first = producer.send_nowait("t", record(b"1"))
        await until(lambda: first._batch.attempts)
        second = producer.send_nowait("t", record(b"2"))
        time_out(producer, first)
        await until(lambda: second.done)
        assert [each.exception().details["outcome"] for each in (first, second)] == ["unknown", "not written"]
        producer._timeout_fence.release(holder)
        await until(lambda: holder.lowerings)
        responds.set()
        await producer.send_many("t", [record(b"1"), record(b"2")])
    assert await rig.values("t") == list(map(record, [b"0", b"1", b"1", b"2"]))


async def test_a_retry_loop_at_the_fence_lets_other_tasks_run(rig, monkeypatch):
    holder = Holder()
    async with opened(rig.broker.address, holder) as producer:
        await producer.send_and_wait("t", b"0")
        refuse_writes(monkeypatch)
        time_out(producer, first := producer.send_nowait("t", b"1"))
        await until(lambda: first.done)
        monkeypatch.undo()
        asyncio.get_running_loop().call_soon(producer._timeout_fence.release, holder)
        with pytest.raises(DeliveryTimeout, match="an earlier record"):
            await producer.send_and_wait("t", b"2")
        assert not producer._timeout_fence._holders[holder], "the failed send let the loop run"
        await until(lambda: holder.lowerings)
        assert (await producer.send_and_wait("t", b"3")).offset == 1


@pytest.mark.parametrize("fault", [HANG, BrokerBusy()], ids=["silent", "busy"])
async def test_a_lookup_that_times_out_fences_its_whole_topic(fault):
    async with FakeBroker() as broker, flyq.connect(broker.address) as client:
        broker.add_topic("t", 2)
        producer = client.producer(delivery_timeout_ms=TIMEOUT_MS, raise_errors=False)
        producer._timeout_fence.attach(holder := Holder(during_timeout=broker.always.clear))
        broker.always[apis.METADATA.name] = fault
        with pytest.raises(FlyqError):
            await producer.send_and_wait("t", b"1", partition=0)
        with pytest.raises(DeliveryTimeout, match="an earlier record of this topic timed out; they were not written"):
            await producer.send_and_wait("t", b"2", partition=1)
        assert holder.timeouts == 1 and not broker.seen(apis.PRODUCE)


async def test_a_blocking_producer_has_its_fence_before_it_connects(rig, monkeypatch):
    def send():
        client = flyq.sync.connect(rig.broker.address)
        producer = client.producer(delivery_timeout_ms=TIMEOUT_MS, raise_errors=False)
        producer._timeout_fence.attach(holder)
        assert producer._writer is None
        with client:
            assert producer.send("t", b"1").exception(HANG_SECONDS) is not None
            assert "an earlier record" in producer.send("t", b"2").exception(HANG_SECONDS).message

    holder = Holder()
    refuse_writes(monkeypatch)
    await asyncio.to_thread(send)
