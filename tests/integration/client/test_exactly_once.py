"""Idempotent producers store each record once and in order, despite lost responses and killed brokers."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from random import Random
from typing import TypeAlias

import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.client.api import Client
from flyq.client.producer.producer import Producer
from flyq.host.ports import free_ports
from flyq.model import errors as e
from flyq.model.limits import PRODUCER_EXPIRY_MS
from flyq.model.messages.producer import InitProducerIdRequest
from flyq.protocol import apis
from tests.support.clients.fake_broker import DROP, DROP_AFTER, HANG, Events, FakeBroker, Watch
from tests.support.clock import ManualClock
from tests.support.commands import read_line, start
from tests.support.network.dropping_proxy import DroppingProxy

pytestmark = pytest.mark.slow

PARTITIONS = 3
Sent: TypeAlias = dict[bytes, flyq.RecordMetadata]


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    config = BrokerConfig(broker=BrokerSection(data_dir=str(tmp_path)), listen=ListenSection(port=0))
    async with Broker(config) as running:
        yield running


class WatchedSent(Watch, Sent):
    """Signals when something was acknowledged."""

    def __init__(self) -> None:
        Watch.__init__(self)

    def __setitem__(self, value: bytes, meta: flyq.RecordMetadata) -> None:
        super().__setitem__(value, meta)
        self.notify_waiters()


async def send_all(producer: Producer, name: bytes, count: int, sent: Sent) -> None:
    """One task's records into each partition in turn, each awaited a little later; the last one at the end."""
    waiting: list[tuple[bytes, flyq.Delivery]] = []
    for i in range(count):
        value = b"%s-%d" % (name, i)
        waiting.append((value, await producer.send("t", value, partition=i % PARTITIONS)))
        if len(waiting) > 20:
            done, delivery = waiting.pop(0)
            sent[done] = await delivery
    for value, delivery in waiting:
        sent[value] = await delivery


async def stored(client: Client) -> dict[int, list[bytes]]:
    """All values, by partition, in order of offsets."""
    found: dict[int, list[bytes]] = {number: [] for number in range(PARTITIONS)}
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        ends = await consumer.end_offsets(list(consumer.assignment))
        while any(len(found[tp.partition]) < end for tp, end in ends.items()):
            for tp, records in (await consumer.getmany(timeout_ms=100)).items():
                found[tp.partition] += [record.value or b"" for record in records]
    return found


def check(found: dict[int, list[bytes]], sent: Sent) -> None:
    """Every acknowledged record once, at its reported offset; those of a task in order, without gaps (I12)."""
    everything = [value for values in found.values() for value in values]
    assert len(set(everything)) == len(everything), "duplicates"
    for value, meta in sent.items():
        assert found[meta.partition][meta.offset] == value
    for values in found.values():
        tasks: dict[bytes, list[int]] = {}
        for value in values:
            name, _, number = value.partition(b"-")
            tasks.setdefault(name, []).append(int(number))
        for numbers in tasks.values():
            assert numbers == list(range(numbers[0], numbers[-1] + 1, PARTITIONS)), numbers


@pytest.mark.parametrize("policy", ["group", "os"])
async def test_lost_responses(broker: Broker, policy: str) -> None:
    """The connection is closed after the append and before the response, again and again."""
    events = Events()
    async with (
        asyncio.timeout(60),
        DroppingProxy(broker.port, Random(7), chance=0.15) as proxy,
        flyq.connect(proxy.address, retry_backoff_ms=1, retry_backoff_max_ms=5, on_state=events) as client,
    ):
        topic = {"num_partitions": PARTITIONS, "configs": {"flush.policy": policy}}
        await client.admin.create_topics({"t": topic})
        sent: Sent = {}
        async with client.producer(batch_size=1024) as producer:
            await asyncio.gather(*(send_all(producer, b"%d" % n, 300, sent) for n in range(4)))
        assert proxy.cuts >= 10
        proxy.chance = 0.0
        assert len(sent) == 1200
        check(await stored(client), sent)
        assert not events.of("possible_duplicate") and not events.of("producer_epoch_raised")


async def test_lost_responses_cause_duplicates_without_idempotence(broker: Broker) -> None:
    """P5: without sequence numbers duplicates do occur, and they are reported."""
    events = Events()
    async with (
        asyncio.timeout(60),
        DroppingProxy(broker.port, Random(7), chance=0.15) as proxy,
        flyq.connect(proxy.address, retry_backoff_ms=1, retry_backoff_max_ms=5, on_state=events) as client,
    ):
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS}})
        sent: Sent = {}
        async with client.producer(batch_size=1024, enable_idempotence=False) as producer:
            await asyncio.gather(*(send_all(producer, b"%d" % n, 300, sent) for n in range(4)))
        proxy.chance = 0.0
        with pytest.raises(AssertionError, match="duplicates"):
            check(await stored(client), sent)
        assert events.of("possible_duplicate")


class Server:
    """`flyq dev` as a process that can be killed and started again on its port."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        [self.port] = free_ports(1)  # the kernel could give an ephemeral port to another test while the broker is down
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self.process = start("dev", "--port", str(self.port), "--data-dir", str(self._data_dir))
        line = read_line(self.process.stdout)
        assert line.startswith(b"FlyQ is ready at "), (line, self.process.stderr and self.process.stderr.read())

    def kill(self) -> None:
        """kill -9, and no trace of the process."""
        assert self.process is not None
        self.process.send_signal(signal.SIGKILL)
        self.process.wait(60)
        for stream in (self.process.stdin, self.process.stdout, self.process.stderr):
            with contextlib.suppress(OSError):
                if stream is not None:
                    stream.close()
        self.process = None


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    made = Server(tmp_path)
    made.start()
    yield made
    if made.process is not None:
        made.kill()


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize("policy", ["group", "os"])
async def test_kill_9_of_the_broker_under_load(server: Server, policy: str) -> None:
    """The producer rides through three deaths of the broker; the state comes back from the log."""
    events = Events()
    async with (
        asyncio.timeout(120),
        flyq.connect(
            f"127.0.0.1:{server.port}", retry_backoff_ms=5, retry_backoff_max_ms=50, on_state=events
        ) as client,
    ):
        configs = {"flush.policy": policy, "segment.bytes": "64KiB"}
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS, "configs": configs}})
        sent = WatchedSent()
        deaths = 0
        async with client.producer(batch_size=4096) as producer:
            load = asyncio.gather(*(send_all(producer, b"%d" % n, 1500, sent) for n in range(4)))
            for least in (500, 2000, 3500):
                await sent.until(lambda least=least: len(sent) >= least or load.done(), 60)
                deaths += not load.done()
                await asyncio.to_thread(server.kill)
                await asyncio.to_thread(server.start)
            await load
        assert deaths == 3, "each came in the middle of the load"
        assert len(sent) == 6000
        check(await stored(client), sent)
        assert not events.of("possible_duplicate") and not events.of("producer_epoch_raised")


async def test_an_expired_producer_continues(tmp_path: Path) -> None:
    """UNKNOWN_PRODUCER: no outcome is unknown, so the application sees only an event (P5)."""
    clock, events = ManualClock(), Events()
    config = BrokerConfig(broker=BrokerSection(data_dir=str(tmp_path)), listen=ListenSection(port=0))
    async with Broker(config, clock=clock) as broker, flyq.connect(broker.address, on_state=events) as client:
        await client.admin.create_topics(["t"])
        async with client.producer() as producer:
            assert (await producer.send_and_wait("t", b"1")).offset == 0
            clock.advance(PRODUCER_EXPIRY_MS / 1000)
            assert (await producer.send_and_wait("t", b"2")).offset == 1
            (raised,) = events.of("producer_epoch_raised")
            assert raised.facts["epoch"] == 1
            assert (await producer.send_and_wait("t", b"3")).offset == 2
    assert not events.of("possible_duplicate")


# -- against a broker that follows a script ---------------------------------------------------------------


@pytest.fixture
async def fake() -> AsyncIterator[FakeBroker]:
    async with FakeBroker() as running:
        running.add_topic("t", PARTITIONS)
        yield running


async def test_scripted_losses(fake: FakeBroker) -> None:
    events = Events()
    fake.script(apis.INIT_PRODUCER_ID, DROP, e.BrokerBusy(), DROP_AFTER)
    fake.script(apis.PRODUCE, *[DROP_AFTER, "ok", DROP, DROP_AFTER, DROP_AFTER] * 6)
    async with (
        asyncio.timeout(30),
        flyq.connect(fake.address, retry_backoff_ms=1, retry_backoff_max_ms=10, on_state=events) as client,
        client.producer(batch_size=1024) as producer,
    ):
        sent: Sent = {}
        await asyncio.gather(*(send_all(producer, b"%d" % n, 200, sent) for n in range(3)))
    logs = fake.topics["t"].logs
    check({n: [r.value or b"" for r in log.records()] for n, log in enumerate(logs)}, sent)
    assert len(sent) == 600 and not events.of("possible_duplicate")


async def test_an_id_is_requested_with_the_first_record(fake: FakeBroker) -> None:
    async with flyq.connect(fake.address) as client:
        async with client.producer() as producer:
            assert fake.seen(apis.INIT_PRODUCER_ID) == []
            await producer.send_many("t", [b"%d" % i for i in range(10)])
            await producer.send_and_wait("t", b"v")
            assert fake.seen(apis.INIT_PRODUCER_ID) == [InitProducerIdRequest()]
        for acks in (0, 1):
            async with client.producer(acks=acks) as producer:
                await producer.send_and_wait("t", b"v")
        assert len(fake.seen(apis.INIT_PRODUCER_ID)) == 1, "without acks=all there are no numbers"


async def test_no_producer_id_is_available(fake: FakeBroker) -> None:
    fake.script(apis.INIT_PRODUCER_ID, e.NotAuthorized("not you"), e.NotAuthorized("not you"))
    async with asyncio.timeout(10), flyq.connect(fake.address) as client, client.producer() as producer:
        for _ in range(2):
            with pytest.raises(e.NotAuthorized, match="not you"):
                await producer.send_and_wait("t", b"v")
        assert (await producer.send_and_wait("t", b"v", partition=0)).offset == 0


async def test_an_abandoned_batch_is_reported_with_an_unknown_outcome(fake: FakeBroker) -> None:
    """P5: a typed error and an event; later records go on under a newer epoch, once the broker is there again."""
    events = Events()
    async with (
        asyncio.timeout(20),
        flyq.connect(fake.address, retry_backoff_ms=1, request_timeout_ms=100, on_state=events) as client,
        client.producer(delivery_timeout_ms=1500) as producer,
    ):
        await producer.send_and_wait("t", b"0", partition=0)
        fake.always[apis.PRODUCE.name] = lambda *_: fake._produce(*_) and None  # written, never acknowledged
        with pytest.raises(e.DeliveryTimeout, match="unknown") as caught:
            await producer.send_and_wait("t", b"1", partition=0)
        assert caught.value.details["outcome"] == "unknown"
        (duplicate_event,) = await events.wait_for("possible_duplicate")
        assert (duplicate_event.facts["records"], duplicate_event.facts["partition"]) == (1, 0)
        del fake.always[apis.PRODUCE.name]
        assert (await producer.send_and_wait("t", b"2", partition=0)).offset == 2
        await events.wait_for("producer_epoch_raised")
    log = fake.topics["t"].logs[0]
    assert [r.value for r in log.records()] == [b"0", b"1", b"2"]
    assert [(h.producer_epoch, h.base_sequence) for h, _ in log.batches] == [(0, 0), (0, 1), (1, 0)]


async def test_closing_while_there_is_no_producer_id(fake: FakeBroker) -> None:
    fake.script(apis.INIT_PRODUCER_ID, HANG)
    async with asyncio.timeout(10), flyq.connect(fake.address, close_timeout_ms=100) as client:
        async with client.producer(raise_errors=False) as producer:
            delivery = await producer.send("t", b"v")
        with pytest.raises(e.ClientClosed):
            await delivery
