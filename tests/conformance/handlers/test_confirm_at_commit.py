"""With `confirm="commit"`, a key's next record does not wait for the output, and every kind of commit does."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import flyq
from flyq.client.group import confirm_at_commit
from flyq.errors import DeliveryFailed, FlyqError, UsageError
from flyq.testing import FlyqBroker
from tests.conformance.handlers.application import TOO_LARGE
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import block_until, until

COUNT, BAD = 40, 25
IN = flyq.TopicPartition("in", 0)
INPUT = [b"%d" % number for number in range(COUNT)]
SLOW = pytest.mark.slow
REJECTED = "compacted"
"""Only the broker rejects a record without a key there, so the send returns and its delivery fails."""


@pytest.fixture
def address(flyq_broker):
    flyq_broker.create_topic("in")
    flyq_broker.create_topic("out", configs={"max.message.bytes": 10_000})
    flyq_broker.create_topic(REJECTED, configs={"cleanup.policy": "compact"})
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, client.producer() as producer:
        producer.send_many("in", [(b"key", value) for value in INPUT])
    return flyq_broker.bootstrap_servers


@pytest.fixture
async def client(address, both_runners):
    async with flyq.connect(address) as client:
        yield client


def reader(client, *topics, **options):
    options = {"group_id": "g", "auto_offset_reset": "earliest", "auto_commit_interval_ms": LONG_MS} | options
    return client.consumer(*(() if "partitions" in options else topics or ["in"]), **options)


async def committed(client):
    return sum(each.offset for each in (await client.admin.group_offsets("g")).values())


async def stored(client, topic="out"):
    return [record.value async for batch in client.read(topic) for record in batch.records]


@contextlib.contextmanager
def held(producer):
    """Keep the producer from sending any request."""
    sender = producer._writer.sender
    sender._send_ready = lambda: None
    try:
        yield
    finally:
        del sender._send_ready
        sender._send_ready()


class Copier:
    """A run that copies each record, after `before(record, producer)`."""

    def __init__(self, consumer, producer, before=None, **options):
        self.consumer, self.before, self.calls = consumer, before, []
        self.run = asyncio.create_task(consumer.run(self.copy, producer=producer, confirm="commit", **options))

    async def copy(self, record, producer):
        if self.before is not None:
            await self.before(record, producer)
        await producer.send("out", record.value, key=record.key)
        self.calls.append(record.offset)

    async def handled(self, count=COUNT):
        await until(lambda: len(self.calls) >= count or (self.run.done() and self.run.result()))

    async def ended(self):
        await asyncio.wait_for(asyncio.wait([self.run]), HANG_SECONDS)
        return self.run

    async def stop(self):
        self.run.cancel()
        assert (await self.ended()).cancelled()


async def seek_and_commit(copier):
    copier.consumer.seek(IN, COUNT)
    await copier.consumer.commit()


TRIGGERS = {
    "periodic": ({"auto_commit_interval_ms": 10}, lambda copier: asyncio.sleep(0)),
    "explicit": ({}, lambda copier: copier.consumer.commit()),
    "seek": ({}, seek_and_commit),
    "revocation": ({}, lambda copier: copier.consumer.subscribe(REJECTED)),
    "assign": ({"partitions": [IN]}, lambda copier: copier.consumer.assign([])),
    "close": ({}, lambda copier: copier.consumer.aclose()),
    "cancellation": ({}, Copier.stop),
}


@pytest.mark.parametrize(("options", "trigger"), TRIGGERS.values(), ids=TRIGGERS)
async def test_a_commit_waits_for_the_output_but_not_for_its_linger(client, options, trigger):
    async with client.producer(linger_ms=60_000) as producer, reader(client, **options) as consumer:
        with held(producer):
            copier = Copier(consumer, producer, shutdown_timeout_ms=LONG_MS)
            await copier.handled()
            triggered = asyncio.create_task(trigger(copier))
            await until(lambda: consumer._runner._confirmation._waiters)
            assert await committed(client) == 0
        await asyncio.wait_for(triggered, HANG_SECONDS)
        await until(lambda: committed(client))
        assert await stored(client) == INPUT
    await copier.ended()
    assert (await committed(client), copier.calls) == (COUNT, list(range(COUNT)))


@SLOW
@pytest.mark.parametrize("cancellations", [1, 2])
async def test_a_stop_without_acknowledgements_returns_to_the_last_commit(address, both_runners, cancellations):
    async with flyq.connect(address, close_timeout_ms=200) as client, client.producer() as producer:
        with held(producer):
            async with reader(client) as consumer:
                copier = Copier(consumer, producer, shutdown_timeout_ms=0 if cancellations == 1 else LONG_MS)
                await copier.handled()
                for _ in range(cancellations - 1):
                    copier.run.cancel()
                    await until(lambda: consumer._runner._confirmation._waiters)
                await copier.stop()
                assert await consumer.position(IN) == 0
                await consumer.commit()
            assert await committed(client) == 0
        assert client.events.counts["commit_failed"]


@SLOW
async def test_closing_that_times_out_commits_nothing(address, both_runners):
    async with flyq.connect(address, close_timeout_ms=200) as client, client.producer() as producer:
        with held(producer):
            async with reader(client) as consumer:
                await (copier := Copier(consumer, producer)).handled()
            (await copier.ended()).result()
            assert await committed(client) == 0


async def rejected(producer):
    await producer.send(REJECTED, b"")


async def flushes(producer):
    await rejected(producer)
    with pytest.raises(DeliveryFailed):
        await producer.flush()


async def catches(producer):
    with pytest.raises(FlyqError):
        await (await producer.send(REJECTED, b""))


async def sends_many(producer):
    await producer.send_many("out", [b"", TOO_LARGE])


async def to_missing_topic(producer):
    producer.send_nowait("missing", b"")


async def forgets_await(producer):
    producer.send("out", b"")


async def leaves_a_task(producer):
    asyncio.ensure_future(producer.send("out", object()))  # noqa: RUF006


async def leaves_a_helper(producer):
    asyncio.ensure_future(rejected(producer))  # noqa: RUF006


@pytest.mark.parametrize(
    "fail", [rejected, flushes, catches, sends_many, to_missing_topic, forgets_await, leaves_a_task, leaves_a_helper]
)
async def test_a_failed_send_ends_the_run_at_the_last_commit(client, fail):
    async def before(record, producer):
        started.append(record.offset)
        if record.offset == 10:
            await consumer.commit()
        elif record.offset == BAD:
            await fail(producer)

    started, producer = [], client.producer(raise_errors=fail is flushes)
    async with reader(client) as consumer:
        with pytest.raises(DeliveryFailed, match="will be delivered again") as raised:
            (await Copier(consumer, producer, before, dead_letter_topic="out").ended()).result()
        last = int(raised.value.message.partition("the input that will repeat is in-0 offsets 10 to ")[2])
        assert last - started[-1] in (0, 1)  # the next record's task may have been created
        topic = {sends_many: "out", to_missing_topic: "missing", forgets_await: None, leaves_a_task: None}
        if (name := topic.get(fail, REJECTED)) is not None:
            assert f"sent to topic {name!r}" in raised.value.message
        assert raised.value.details == {"error": type(raised.value.__cause__).__name__}
        assert await consumer.position(IN) == 10
    assert await committed(client) == 10


@pytest.mark.parametrize("trigger", ["cancellation", "revocation", "assign", "close"])
async def test_a_group_without_an_offset_does_not_skip_the_records_of_a_failed_run(client, trigger):
    options, trigger = TRIGGERS[trigger]
    options = options | {"auto_offset_reset": "latest", "enable_auto_commit": False}  # stores no start offset
    async with client.producer() as producer, reader(client, **options) as consumer:
        await until(lambda: consumer.assignment)
        assert await consumer.position(IN) == COUNT
        await producer.send_and_wait("in", b"new")
        with held(producer):
            copier = Copier(consumer, producer, lambda _, producer: rejected(producer))
            await copier.handled(1)
            triggered = asyncio.create_task(trigger(copier))
            await until(lambda: consumer._runner._confirmation._waiters)
        await asyncio.wait_for(triggered, HANG_SECONDS)
        await copier.ended()
        await until(lambda: committed(client))
    assert await committed(client) == COUNT


@pytest.mark.parametrize("trigger", ["explicit", "revocation", "assign", "close"])
async def test_a_commit_that_waits_for_a_failing_send_is_not_made(client, trigger):
    options, trigger = TRIGGERS[trigger]
    async with client.producer() as producer, reader(client, **options) as consumer:
        with held(producer):
            copier = Copier(consumer, producer, lambda _, producer: rejected(producer))
            await copier.handled()
            triggered = asyncio.create_task(trigger(copier))
            await until(lambda: consumer._runner._confirmation._waiters)
        [outcome] = await asyncio.gather(triggered, return_exceptions=True)
        assert isinstance(outcome, DeliveryFailed) == (trigger is TRIGGERS["explicit"][1])
        assert isinstance((await copier.ended()).exception(), DeliveryFailed)
    assert await committed(client) == 0


@SLOW
@pytest.mark.parametrize("largest", [200, 5_000])
async def test_a_commit_waits_for_the_parts_of_a_split_batch(client, largest):
    async def pad(record, producer):
        await producer.send("out", bytes(largest if record.offset == BAD else 150), key=record.key)

    async with client.producer() as producer, reader(client) as consumer:
        await producer.send_and_wait("out", b"")
        with held(producer):
            await (copier := Copier(consumer, producer, pad)).handled()
            await client.admin.alter_configs("out", {"max.message.bytes": 2_000})
        with contextlib.nullcontext() if largest == 200 else pytest.raises(DeliveryFailed):
            await consumer.commit()
            assert len(await stored(client)) == 1 + 2 * COUNT
    await asyncio.gather(copier.run, return_exceptions=True)
    assert await committed(client) == (COUNT if largest == 200 else 0)


async def test_errors_that_reach_the_handler_are_retried_or_become_dead_letters(client):
    async def before(record, producer):
        if record.offset == 5 and flyq.current_attempt().number == 1:
            await rejected(producer)  # a failed attempt's sends are not its record's output
            raise KeyError
        if record.offset == 6:
            with pytest.raises(FlyqError):
                await producer.send_and_wait(REJECTED, b"")
        if record.offset == BAD:
            await producer.send_and_wait(REJECTED, b"")

    await client.admin.create_topics(["dead"])
    async with client.producer() as producer, reader(client) as consumer:
        copier = Copier(consumer, producer, before, retry=flyq.Retry(2, "1ms"), dead_letter_topic="dead")
        await copier.handled(COUNT - 1)
        await copier.stop()
        assert (await stored(client), await stored(client, "dead")) == (INPUT[:BAD] + INPUT[BAD + 1 :], [INPUT[BAD]])
    assert await committed(client) == COUNT


async def test_a_task_that_waits_for_buffer_space_delays_the_commit(client):
    async def send_later(record, producer):
        tasks.append(asyncio.ensure_future(producer.send("out", record.value.rjust(5_000))))

    tasks = []
    async with client.producer(buffer_memory=20_000, batch_size=10_000) as producer, reader(client) as consumer:
        with held(producer):
            run = asyncio.create_task(consumer.run(send_later, producer=producer, confirm="commit"))
            await until(lambda: len(tasks) == COUNT)
        await consumer.commit()
        assert (await committed(client), len(await stored(client))) == (COUNT, COUNT)
    await run


async def test_best_effort_senders_neither_fail_nor_delay_a_commit(client):
    async with client.producer(raise_errors=False) as producer, reader(client) as consumer:
        copier = Copier(consumer, producer)
        with pytest.raises(FlyqError):
            await producer.send_and_wait(REJECTED, b"")
        await copier.handled()
        await producer.flush()
        with held(producer):
            other = await producer.send("out", b"other")
            await asyncio.wait_for(copier.stop(), HANG_SECONDS)
            assert await committed(client) == COUNT and not other.done


@SLOW
async def test_polling_waits_while_too_many_records_are_unconfirmed(client, monkeypatch):
    monkeypatch.setattr(confirm_at_commit, "MAX_UNCONFIRMED", 10)
    async with client.producer(linger_ms=60_000) as producer, reader(client) as consumer:
        await client.producer().send_many("in", [b""] * 5_000)
        with held(producer):
            copier = Copier(consumer, producer)
            await until(lambda: consumer._runner and consumer._runner._confirmation._waiters)
            await committed(client)  # lets the polled records finish
            assert len(copier.calls) < 2_100
        await copier.handled(COUNT + 5_000)
        await copier.stop()
    assert await committed(client) == COUNT + 5_000


async def test_handlers_wait_while_their_output_is_not_confirmed(client):
    async with client.producer(linger_ms=60_000) as producer, reader(client) as consumer:
        await client.producer().send_many("in", [(b"key", b"")] * 200)
        with held(producer):
            copier = Copier(consumer, producer)
            await copier.handled(64)
            await committed(client)  # lets further handlers start
            assert len(copier.calls) == 64
        await copier.handled(COUNT + 200)
        await copier.stop()
    assert await committed(client) == COUNT + 200


async def test_the_option_does_not_outlast_its_run(client):
    async with client.producer() as producer, reader(client) as consumer:
        await (copier := Copier(consumer, producer)).handled()
        with pytest.raises(UsageError, match="takes no offsets"):
            await consumer.commit({IN: COUNT})
        await copier.stop()
        await consumer.commit({IN: 3})
        assert await committed(client) == 3


async def test_senseless_combinations_are_refused(address):
    async def handle(record, producer=None): ...

    async with flyq.connect(address) as client, reader(client) as consumer:
        transactional = client.producer(transactional_id="t")
        for options, message in [
            ({}, "needs producer="),
            ({"producer": transactional, "exactly_once": transactional}, "cannot be used with exactly_once"),
            ({"producer": transactional}, "transactional_id"),
            ({"producer": client.producer(acks=0)}, "acks=0"),
            ({"producer": client.producer(), "confirm": "later"}, "confirm"),
        ]:
            with pytest.raises(UsageError, match=message):
                await consumer.run(handle, **{"confirm": "commit"} | options)


def copy_in_thread(record, producer):
    producer.send("out", record.value, key=record.key)


@SLOW
@pytest.mark.parametrize("fails", [False, True])
async def test_threads_with_the_asyncio_client(client, fails):
    def copy(record, producer):
        copy_in_thread(record, producer)
        if fails and record.offset == BAD:
            producer.send(REJECTED, b"")
        calls.append(record.offset)

    calls, producer = [], client.producer(linger_ms=60_000)
    with ThreadPoolExecutor(2) as pool:
        async with reader(client) as consumer:
            run = asyncio.create_task(consumer.run(copy, producer=producer, executor=pool, confirm="commit"))
            await until(lambda: len(calls) == COUNT or (run.done() and run.result()))
        with pytest.raises(DeliveryFailed) if fails else contextlib.nullcontext():
            await run
    assert await committed(client) == (0 if fails else COUNT)
    assert fails or await stored(client) == INPUT


@SLOW
@pytest.mark.parametrize("fails", [False, True])
def test_the_blocking_client(flyq_broker, address, fails):
    def copy(record, producer):
        copy_in_thread(record, producer)
        if record.offset == 10:
            consumer.commit()
        elif record.offset == BAD and fails:
            producer.send(REJECTED, b"")
        elif record.offset == COUNT - 1:
            consumer.close()

    with flyq.sync.connect(address) as client, client.producer(linger_ms=60_000) as producer:
        with reader(client) as consumer, pytest.raises(DeliveryFailed) if fails else contextlib.nullcontext():
            consumer.run(copy, producer=producer, confirm="commit")
        offset = client.admin.group_offsets("g")[IN].offset
        assert offset == (10 if fails else COUNT)
        assert [record.value for record in flyq_broker.read_records("out")][:offset] == INPUT[:offset]


@SLOW
def test_nothing_is_committed_while_the_broker_of_the_output_is_down(address):
    def copy(record, producer):
        if record.offset == BAD:
            block_until(lambda: [each.offset for each in client.admin.group_offsets("g").values()] == [BAD])
            is_due.set()
            assert is_down.wait(HANG_SECONDS)
        copy_in_thread(record, producer)

    is_due, is_down = threading.Event(), threading.Event()
    with flyq.sync.connect(address) as client, contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        consumer = stack.enter_context(reader(client, auto_commit_interval_ms=10))
        with FlyqBroker() as other:
            other.create_topic("out")
            output = stack.enter_context(flyq.sync.connect(other.bootstrap_servers))
            producer = output.producer(delivery_timeout_ms=2_000)
            run = pool.submit(consumer.run, copy, producer=producer, confirm="commit")
            assert is_due.wait(HANG_SECONDS)
        is_down.set()
        with pytest.raises(DeliveryFailed, match="DeliveryTimeout"):
            run.result(HANG_SECONDS)
        consumer.close()
        assert client.admin.group_offsets("g")[IN].offset == BAD
