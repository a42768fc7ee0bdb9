"""`send` itself raises every refusal that the client can know, and never blocks long to find out."""

import asyncio
import time
from contextlib import asynccontextmanager
from itertools import count

import pytest

import flyq
from flyq.model import errors as e
from flyq.protocol import apis
from flyq.testing import FlyqBroker
from tests.support.clients.fake_broker import FakeBroker
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until

DAY_MS = 86_400_000
NOW = int(time.time() * 1000)
RULES = {
    "cleanup.policy": "compact",
    "max.message.bytes": 2_000,
    "message.timestamp.before.max.ms": DAY_MS,
    "message.timestamp.after.max.ms": DAY_MS,
}
REFUSALS = {
    "size": ({"value": bytes(3_000)}, e.RecordTooLarge),
    "key": ({"key": None}, e.KeyRequired),
    "old": ({"timestamp": NOW - 2 * DAY_MS}, e.InvalidBatch),
    "new": ({"timestamp": NOW + 2 * DAY_MS}, e.InvalidBatch),
    "partition": ({"partition": 1}, e.UsageError),
    "topic": ({"topic": "missing"}, e.UnknownTopic),
    "name": ({"topic": "no spaces"}, e.InvalidName),
}
CLIENTS = pytest.mark.parametrize("api", [flyq, flyq.sync], ids=["asyncio", "sync"])
_names = count()


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as broker:
        yield broker


@pytest.fixture
async def admin(broker):
    async with flyq.connect(broker.bootstrap_servers) as client:
        yield client.admin


@pytest.fixture
async def topic(admin):
    await admin.create_topics({(name := f"t{next(_names)}"): {"num_partitions": 1, "configs": RULES}})
    return name


@asynccontextmanager
async def sending(api, address, client_options=(), **options):
    """Yield a coroutine function for `send`. Closing raises any failure that `send` has left unread."""
    client = api.connect(address, **dict(client_options))
    if api is flyq:
        async with client:
            yield client.producer(**options).send
    else:
        await asyncio.to_thread(client.start)
        producer = client.producer(**options)
        try:
            yield lambda *arguments, **fields: asyncio.to_thread(producer.send, *arguments, **fields)
        finally:
            await asyncio.to_thread(client.close)


@CLIENTS
@pytest.mark.parametrize("earlier", [0, 100], ids=["first", "later"])
@pytest.mark.parametrize(("fields", "kind"), REFUSALS.values(), ids=REFUSALS)
async def test_send_raises(broker, topic, api, fields, kind, earlier):
    valid, events = {"topic": topic, "value": b"v", "key": b"k"}, []
    async with sending(api, broker.bootstrap_servers, {"on_state": events.append}) as send:
        for _ in range(earlier):
            await send(**valid)
        with pytest.raises(kind):
            await send(**valid | fields)
        await send(**valid)
    assert len(await broker.aio.read_records(topic)) == earlier + 1
    assert [event.kind for event in events].count("delivery_failed") == 1


@pytest.mark.parametrize(("fields", "kind"), REFUSALS.values(), ids=REFUSALS)
def test_the_fast_path_of_a_thread_raises(broker, topic, fields, kind):
    valid = {"topic": topic, "value": b"v", "key": b"k"}
    with flyq.sync.connect(broker.bootstrap_servers) as client, client.producer() as producer:
        for _ in range(5):
            producer.send(**valid)
            with pytest.raises(kind):
                producer.send(**valid | fields)


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(("fields", "kind"), REFUSALS.values(), ids=REFUSALS)
async def test_a_send_that_is_itself_a_task_fails_through_its_delivery(broker, topic, fields, kind, is_first):
    valid = {"topic": topic, "value": b"v", "key": b"k"}
    async with flyq.connect(broker.bootstrap_servers) as client, client.producer() as producer:
        if not is_first:
            await producer.send(**valid)
        delivery = await asyncio.create_task(producer.send(**valid | fields))
        with pytest.raises(e.DeliveryFailed):
            await producer.flush()
        assert type(delivery.exception()) is kind


@CLIENTS
async def test_best_effort_raises_no_rule(broker, topic, api):
    async with sending(api, broker.bootstrap_servers, raise_errors=False) as send:
        deliveries = [await send(name, b"v") for name in (topic, "missing", topic)]
    assert [type(each.exception()) for each in deliveries] == [e.KeyRequired, e.UnknownTopic, e.KeyRequired]


@CLIENTS
async def test_a_rule_that_was_just_lifted_refuses_nothing(broker, admin, topic, api):
    async with sending(api, broker.bootstrap_servers) as send:
        for _ in range(2):
            with pytest.raises(e.KeyRequired):
                await send(topic, b"v")
        await admin.alter_configs(topic, {"cleanup.policy": "delete"})
        await send(topic, b"v")
    assert len(await broker.aio.read_records(topic)) == 1


@pytest.mark.parametrize("skew_ms", [-3 * DAY_MS, 3 * DAY_MS])
async def test_timestamps_are_checked_by_the_brokers_clock(broker, topic, skew_ms, monkeypatch):
    for module in ("cluster.refresher", "producer.unrouted", "producer.record_checks"):
        monkeypatch.setattr(f"flyq.client.{module}.wall_ms", lambda: int(time.time() * 1000) + skew_ms)
    async with sending(flyq, broker.bootstrap_servers) as send:
        for _ in range(2):
            await send(topic, b"v", key=b"k", timestamp=NOW)
            with pytest.raises(e.InvalidBatch):
                await send(topic, b"v", key=b"k", timestamp=NOW + skew_ms)


async def test_first_sends_keep_their_order(broker, topic):
    async def send(number):
        await producer.send(topic, b"%d" % number, key=b"k")

    async with flyq.connect(broker.bootstrap_servers) as client, client.producer() as producer:
        tasks = []
        for number in range(0, 40, 2):
            tasks.append(asyncio.create_task(send(number)))
            await asyncio.sleep(0)
            producer.send_nowait(topic, b"%d" % (number + 1), key=b"k")
        await asyncio.gather(*tasks)
    assert [int(record.value) for record in await broker.aio.read_records(topic)] == list(range(40))


@CLIENTS
@pytest.mark.parametrize("timeout_ms", [LONG_MS, 100])
async def test_an_outage_delays_only_the_first_send(api, timeout_ms, monkeypatch):
    monkeypatch.setattr("flyq.client.producer.unrouted.FIRST_SEND_SECONDS", 0.05 if timeout_ms == LONG_MS else 0.5)
    async with FakeBroker() as fake, asyncio.timeout(HANG_SECONDS):
        fake.add_topic("t", 1)
        async with sending(api, fake.address, delivery_timeout_ms=timeout_ms) as send:
            fake.pause()
            deliveries = [await send("t", b"v")]
            if timeout_ms != LONG_MS:
                await until(lambda: deliveries[0].done)
                await asyncio.sleep(0.5)
            monkeypatch.setattr("flyq.client.producer.unrouted.FIRST_SEND_SECONDS", 10 * HANG_SECONDS)
            deliveries.append(await send("t", b"v"))
            assert not deliveries[1].done
            fake.resume()
            await until(lambda: all(each.done for each in deliveries))
            errors = [each.exception() for each in deliveries]
    assert errors == [None, None] if timeout_ms == LONG_MS else type(errors[0]) is e.DeliveryTimeout


async def test_a_synchronous_first_send_past_its_deadline_is_buffered():
    def send():
        with flyq.sync.timeout(0.01):
            return producer.send("t", b"v")

    async with FakeBroker() as fake:
        fake.add_topic("t", 1)
        await asyncio.to_thread((client := flyq.sync.connect(fake.address)).start)
        await asyncio.to_thread((producer := client.producer()).__enter__)
        fake.pause()
        await asyncio.to_thread(send)
        fake.resume()
        await asyncio.to_thread(client.close)
        assert len(fake.topics["t"].logs[0].records()) == 1


@pytest.mark.parametrize("waits_for", ["metadata", "acknowledgement"])
@pytest.mark.parametrize("kind", ["group", "list", "queue"])
@pytest.mark.slow
async def test_output_outlasts_the_default_delivery_timeout(broker, topic, kind, waits_for, monkeypatch, caplog):
    async def handle(item, producer):
        calls.append(item)
        producer.send_nowait("t", b"v")

    for module in ("api", "settings"):
        monkeypatch.setattr(f"flyq.client.{module}.DEFAULT_DELIVERY_TIMEOUT_MS", 100)
    monkeypatch.setattr("flyq.client.producer.unrouted._OUTAGE_LOOKUP_SECONDS", 0.05)
    calls, options = [], {"batch_size": 5} if kind == "list" else {}
    async with FakeBroker() as fake, flyq.connect(fake.address) as other, flyq.connect(broker.bootstrap_servers) as own:
        fake.add_topic("t", 1)
        await own.producer(delivery_timeout_ms=LONG_MS).send_and_wait(topic, b"v", key=b"k")
        await own.admin.create_topics([dead := f"{topic}.dead"])
        if waits_for == "metadata":
            fake.pause()
        else:
            fake.always[apis.PRODUCE.name] = e.NotEnoughReplicas()
        async with (own.worker if kind == "queue" else own.consumer)(topic, group_id=topic) as reader:
            run = asyncio.create_task(reader.run(handle, producer=other.producer(), dead_letter_topic=dead, **options))
            await until(lambda: "output waits until an outage ends" in caplog.text)
            assert reader._runner.outage_waiting_count() == 1
            fake.always.clear()
            fake.resume()
            await until(lambda: fake.topics["t"].logs[0].records())
        await run
        assert [each.offset for each in (await own.admin.group_offsets(topic)).values()] == [1]
    assert (len(calls), await broker.aio.read_records(dead)) == (1, [])
