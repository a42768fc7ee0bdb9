"""A key's next record does not wait for the output, but every commit and accept does, on the loop and in threads."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

import flyq
from flyq.errors import CommitFailed, DeliveryFailed, FlyqError, HandlerFailed
from tests.conformance.handlers.application import TOO_LARGE
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import block_until, until

COUNT, BAD = 40, 25
IN = flyq.TopicPartition("in", 0)
INPUT = [b"%d" % number for number in range(COUNT)]
SLOW = pytest.mark.slow
SUSPENDS = pytest.mark.parametrize("suspends", [False, True])
REJECTED = "validated"
"""Only the broker rejects a record without a key there, so the send returns and its delivery fails."""
FIRST_WINDOW = 64


@pytest.fixture
def address(flyq_broker):
    flyq_broker.create_topic("in")
    flyq_broker.create_topic("dead")
    flyq_broker.create_topic("out", configs={"max.message.bytes": 10_000})
    flyq_broker.create_topic(REJECTED, configs={"validators": "key-required"})
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, client.producer() as producer:
        producer.send_many("in", [(b"key", value) for value in INPUT])
    return flyq_broker.bootstrap_servers


@pytest.fixture
async def client(address, both_runners):
    async with flyq.connect(address) as client:
        yield client


def reader(client, **options):
    options = {"group_id": "g", "auto_commit_interval_ms": LONG_MS} | options
    return client.consumer(*(() if "partitions" in options else ["in"]), **options)


async def committed(client):
    return sum(each.offset for each in (await client.admin.group_offsets("g")).values())


async def stored(client, topic="out"):
    return [record.value async for batch in client.read(topic) for record in batch.records]


@contextlib.contextmanager
def held(producer):
    """Keep either kind of producer from sending any request."""
    writer = producer._writer if isinstance(producer, flyq.Producer) else producer._connected()._inner
    writer.sender._send_ready = lambda: None
    try:
        yield writer
    finally:
        del writer.sender._send_ready
        writer._loop.call_soon_threadsafe(writer.sender._send_ready)


class Copier:
    """A run that copies each record, after `before(record, producer)`."""

    def __init__(self, consumer, producer, before=None, **options):
        self.consumer, self.before, self.calls, self.attempts = consumer, before, [], []
        options = {"retry": flyq.Retry(2, "1ms")} | options
        self.run = asyncio.create_task(consumer.run(self.copy, producer=producer, **options))

    async def copy(self, record, producer):
        self.attempts.append((record.offset, flyq.current_attempt().number))
        if self.before is not None:
            await self.before(record, producer)
        await producer.send("out", record.value, key=record.key)
        self.calls.append(record.offset)

    async def handled(self, count=COUNT):
        await until(lambda: len(self.calls) >= count or (self.run.done() and self.run.result()))

    async def finished(self, count=COUNT):
        owned = self.consumer._session.assignments.by_tp
        await until(lambda: IN in owned and getattr(owned[IN].tracker, "committable", 0) == count)

    async def ended(self):
        await asyncio.wait_for(asyncio.wait([self.run]), HANG_SECONDS)
        return self.run

    async def stop(self):
        self.run.cancel()
        assert (await self.ended()).cancelled()


# -- commits -------------------------------------------------------------------------------------------------

TRIGGERS = {
    "explicit": ({}, lambda copier: copier.consumer.commit()),
    "offsets": ({}, lambda copier: copier.consumer.commit({IN: COUNT})),
    "revocation": ({}, lambda copier: copier.consumer.subscribe(REJECTED)),
    "close": ({}, lambda copier: copier.consumer.aclose()),
    "cancellation": ({}, Copier.stop),
}


@pytest.mark.parametrize("concurrency", [1, 64])
@pytest.mark.parametrize(("options", "trigger"), TRIGGERS.values(), ids=TRIGGERS)
async def test_a_commit_waits_for_the_output_but_not_for_its_linger(client, options, trigger, concurrency):
    async with client.producer(linger_ms=60_000) as producer, reader(client, **options) as consumer:
        with held(producer):
            copier = Copier(consumer, producer, shutdown_timeout_ms=LONG_MS, concurrency=concurrency)
            await copier.handled()
            triggered = asyncio.create_task(trigger(copier))
            await until(lambda: consumer._runner._unconfirmed._is_flushed)
            assert await committed(client) == 0
        await asyncio.wait_for(triggered, HANG_SECONDS)
        await until(lambda: committed(client))
        assert await stored(client) == INPUT
    await copier.ended()
    assert (await committed(client), copier.calls) == (COUNT, list(range(COUNT)))


async def test_a_stop_without_acknowledgements_commits_nothing(client):
    async with client.producer() as producer:
        with held(producer):
            async with reader(client) as consumer:
                copier = Copier(consumer, producer, shutdown_timeout_ms=0)
                await copier.handled()
                await copier.stop()
                assert await consumer.position(IN) == 0
            assert await committed(client) == 0
        assert client.events.counts["handlers_abandoned"] == 1


async def test_handlers_wait_while_too_much_output_is_unconfirmed(client):
    async with client.producer(linger_ms=60_000) as producer, reader(client) as consumer:
        await client.producer().send_many("in", [(b"key", b"")] * 200)
        with held(producer):
            copier = Copier(consumer, producer)
            await copier.handled(FIRST_WINDOW)
            await committed(client)  # lets further handlers start
            assert len(copier.calls) == FIRST_WINDOW
        await copier.handled(COUNT + 200)
        await copier.stop()
    assert await committed(client) == COUNT + 200


async def test_unconfirmed_output_leaves_room_for_sends_that_cannot_wait(client):
    async def send_large(record, producer):
        producer.send_nowait("out", bytes(3_000))

    async with client.producer(buffer_memory=20_000, batch_size=5_000) as producer, reader(client) as consumer:
        copier = Copier(consumer, producer, send_large)
        await copier.finished()
        await copier.stop()
    assert copier.attempts == [(offset, 1) for offset in range(COUNT)]


@SLOW
@pytest.mark.parametrize("ending", ["stop", "revocation"])
async def test_a_stop_or_a_revocation_commits_under_a_quota(client, ending):
    async def pad(record, producer):
        await producer.send("out", bytes(1_000))

    await client.producer().send_many("in", [(b"%d" % (number % 7), b"") for number in range(20_000)])
    await client.admin.alter_quota("default", {"bytes_in_per_second": 200_000})
    async with client.producer() as producer, reader(client) as consumer:
        copier = Copier(consumer, producer, pad)
        await copier.handled(1_000)
        if ending == "revocation":
            await consumer.subscribe(REJECTED)
            await until(lambda: committed(client))
        await copier.stop()
    assert await committed(client) == len(copier.calls) < 5_000


async def test_a_handler_that_sends_in_a_loop_still_yields(client):
    done = asyncio.Event()

    async def flood(record):
        first = await producer.send("out", b"")
        while not first.done:
            await producer.send("out", b"")
            assert producer.buffered_bytes < producer.settings.buffer_memory // 2
        done.set()

    async with client.producer(buffer_memory=2**28) as producer, reader(client) as consumer:
        run = asyncio.create_task(consumer.run(flood, concurrency=1))
        await asyncio.wait_for(done.wait(), HANG_SECONDS)
    await run


# -- failures ------------------------------------------------------------------------------------------------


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
    await producer.send_many("out", [b"many", TOO_LARGE])


async def in_gather(producer):
    await asyncio.gather(rejected(producer), asyncio.sleep(0))


async def in_an_overlapping_task(producer):
    task = asyncio.create_task(rejected(producer))
    await asyncio.sleep(0.01)
    await task


async def without_await(producer):
    producer.send("out", b"")


async def leaves_a_task(producer):
    asyncio.ensure_future(producer.send("out", object()))  # noqa: RUF006


def copies(values):
    return [value for value in values if value in INPUT]


FAILURES = [rejected, flushes, catches, sends_many, in_gather, in_an_overlapping_task, leaves_a_task, without_await]


@pytest.mark.parametrize("fail", FAILURES)
async def test_refused_output_makes_only_its_record_a_dead_letter_without_another_call(client, fail):
    async def before(record, producer):
        if record.offset == BAD:
            await fail(producer)

    async with client.producer() as producer, reader(client) as consumer:
        copier = Copier(consumer, producer, before, dead_letter_topic="dead")
        await copier.finished()
        await copier.stop()
    assert await stored(client, "dead") == [INPUT[BAD]]
    assert copier.attempts == [(offset, 1) for offset in range(COUNT)]
    assert copies(await stored(client)) == INPUT
    assert await committed(client) == COUNT


async def test_without_a_dead_letter_topic_the_commit_stops_at_the_failed_record(client):
    async def before(record, producer):
        if record.offset == BAD:
            await rejected(producer)

    async with client.producer() as producer, reader(client) as consumer:
        with pytest.raises(HandlerFailed, match=f"in-0 offset {BAD}"):
            (await Copier(consumer, producer, before).ended()).result()
    assert await committed(client) == BAD


async def test_a_commit_waits_for_the_dead_letter_of_an_earlier_record(client):
    async def before(record, producer):
        if record.offset == 0:
            await rejected(producer)
        elif record.offset == 2:
            await consumer.commit({IN: 2})
            assert await stored(client, "dead") == [INPUT[0]]

    async with client.producer() as producer, reader(client) as consumer:
        copier = Copier(consumer, producer, before, dead_letter_topic="dead")
        await copier.finished()
        await copier.stop()
    assert copier.attempts == [(offset, 1) for offset in range(COUNT)]


async def test_a_record_that_a_seek_has_passed_gets_its_dead_letter_before_the_commit(client):
    async def before(record, producer):
        if record.offset == 0:
            await rejected(producer)

    async def write_later(*arguments):
        limits.append(consumer._session.assignments.offsets_to_commit().popitem()[1].offset)
        await write(*arguments)

    limits = []
    async with client.producer() as producer, reader(client) as consumer:
        with held(producer):
            copier = Copier(consumer, producer, before, dead_letter_topic="dead")
            await copier.handled()
            write, consumer._runner._dead_letters.send = consumer._runner._dead_letters.send, write_later
            consumer.seek(IN, COUNT)
        await consumer.commit()
        await copier.stop()
    assert (limits, await stored(client, "dead"), await committed(client)) == ([0], [INPUT[0]], COUNT)


@pytest.mark.parametrize("target", [0, COUNT])
async def test_a_seek_cannot_skip_a_failed_record_silently(client, target):
    async def before(record, producer):
        if copier.attempts == [(0, 1)]:
            await rejected(producer)

    async with client.producer() as producer, reader(client) as consumer:
        with held(producer):
            copier = Copier(consumer, producer, before)
            await copier.handled()
            consumer.seek(IN, target)
            assert consumer._session.assignments.offsets_to_commit().popitem()[1].offset == 0
        if target:
            with pytest.raises(HandlerFailed, match=r"in-0 offset 0.*RejectedByValidator"):
                (await copier.ended()).result()
        else:
            await copier.finished()
            await copier.stop()
            assert copier.calls == 2 * list(range(COUNT))
    assert await committed(client) == (0 if target else COUNT)


@pytest.mark.parametrize("action", ["commit", "seek"])
async def test_a_handler_cannot_pass_the_failed_output_of_another_key(client, action):
    async def handle(record, producer):
        if record.offset == COUNT:
            await rejected(producer)
        elif record.offset > COUNT and action == "commit":
            with pytest.raises(CommitFailed, match=f"in-0 offset {COUNT} cannot"):
                await consumer.commit({IN: record.offset})
            outcomes.append("refused")
        elif record.offset > COUNT and not outcomes:
            await consumer.commit()  # waits for the failure
            consumer.seek(IN, record.offset)
            outcomes.append("refused")

    outcomes = []
    async with client.producer() as producer, reader(client) as consumer:
        await producer.send_many("in", [(b"a", b""), (b"b", b"")])
        run = consumer.run(handle, producer=producer, concurrency=1, retry=flyq.Retry(1))
        with pytest.raises(HandlerFailed, match=f"in-0 offset {COUNT}"):
            await asyncio.wait_for(run, HANG_SECONDS)
    assert (outcomes, await committed(client)) == (["refused"], COUNT)


@SUSPENDS
@pytest.mark.parametrize("is_running", [False, True])
async def test_an_explicit_timeout_stops_the_run_and_its_send_is_not_overtaken(client, suspends, is_running):
    """Each record's output has a batch of its own, and only the first reaches its deadline."""

    async def copy(record, producer):
        if suspends:
            await asyncio.sleep(0)
        if is_running and record.offset == 5 and not has_timed_out.is_set():
            await has_timed_out.wait()
        deliveries.append(await producer.send("out", record.value.ljust(600), key=record.key))

    deliveries, has_timed_out = [], asyncio.Event()
    async with client.producer(batch_size=1024, delivery_timeout_ms=LONG_MS) as producer, reader(client) as consumer:
        await client._cluster.topic("out")
        with held(producer) as writer:
            run = asyncio.create_task(consumer.run(copy, producer=producer, retry=flyq.Retry(2, "1ms")))
            await until(lambda: len(deliveries) == (5 if is_running else COUNT))
            deliveries[0]._batch.deadline = writer.accumulator._expire_at = 0.0
            writer.sender.schedule_send(0.0)
        await until(lambda: deliveries[0].done)
        await committed(client)  # lets the run release the fence, if it wrongly would
        has_timed_out.set()
        with pytest.raises(HandlerFailed, match=r"in-0 offset 0.*DeliveryTimeout"):
            await asyncio.wait_for(run, HANG_SECONDS)
    assert (await stored(client), await committed(client)) == ([], 0)


# -- threads and queues --------------------------------------------------------------------------------------


def copier_of(calls, *, fails):
    def copy(record, producer):
        calls.append((record.offset, flyq.current_attempt().number))
        if fails and record.offset == BAD:
            producer.send(REJECTED, b"")
        else:
            producer.send("out", record.value, key=record.key)

    return copy


@pytest.mark.parametrize("fails", [False, True])
async def test_threads_with_the_asyncio_client(client, fails):
    calls, options = [], {"retry": flyq.Retry(2, "1ms"), "dead_letter_topic": "dead"}
    with ThreadPoolExecutor(2) as pool:
        async with client.producer() as producer, reader(client) as consumer:
            await producer.send_and_wait("out", b"")
            with held(producer):
                copy = copier_of(calls, fails=fails)
                run = asyncio.create_task(consumer.run(copy, producer=producer, executor=pool, **options))
                await until(lambda: len(calls) == COUNT)
            await until(lambda: consumer._session.assignments.by_tp[IN].tracker.committable == COUNT)
        await run
    assert copies(await stored(client)) == [value for value in INPUT if not (fails and value == INPUT[BAD])]
    assert await stored(client, "dead") == [INPUT[BAD]] * fails


@pytest.mark.parametrize("kind", ["group", "queue"])
@pytest.mark.parametrize("fails", [False, True])
def test_the_blocking_client(flyq_broker, address, kind, fails):
    def progress():
        if kind == "queue":
            return source.stats()["accepted"]
        source.commit()
        return client.admin.group_offsets("g")[IN].offset

    calls, options = [], {"retry": flyq.Retry(2, "1ms"), "dead_letter_topic": "dead", "concurrency": 1}
    with flyq.sync.connect(address) as client, client.producer() as producer, ThreadPoolExecutor(1) as pool:
        with client.worker("in", group_id="g") if kind == "queue" else reader(client) as source:
            with held(producer):
                run = pool.submit(source.run, copier_of(calls, fails=fails), producer=producer, **options)
                block_until(lambda: len(calls) == COUNT)
                assert kind == "group" or (progress(), source.stats()["unconfirmed"]) == (0, 0)
            block_until(lambda: progress() == COUNT)
        run.result(HANG_SECONDS)
    output = [record.value for record in flyq_broker.read_records("out")]
    assert sorted(output, key=int) == [value for value in INPUT if not (fails and value == INPUT[BAD])]
    assert [record.value for record in flyq_broker.read_records("dead")] == [INPUT[BAD]] * fails
    assert sorted(calls) == [(offset, 1) for offset in range(COUNT)]


def test_a_queue_returns_the_jobs_whose_output_is_not_stored_when_it_stops(address):
    calls, options = [], {"dead_letter_topic": None, "shutdown_timeout_ms": 0}
    with (
        flyq.sync.connect(address) as client,
        client.producer() as producer,
        ThreadPoolExecutor(1) as pool,
        held(producer),
        client.worker("in", group_id="g") as worker,
    ):
        producer.send("out", b"")  # otherwise the first handlers wait for the metadata, and prefetched jobs return
        run = pool.submit(worker.run, copier_of(calls, fails=False), producer=producer, **options)
        block_until(lambda: len(calls) == COUNT)
        worker._connection.background.call_soon(worker._inner._runner.request_stop)
        run.result(HANG_SECONDS)
        assert (worker.stats()["accepted"], worker.stats()["returned"]) == (0, COUNT)
