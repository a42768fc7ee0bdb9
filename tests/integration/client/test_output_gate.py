"""A group commits, and a queue accepts, nothing past an unread failure of its process's producers."""

import asyncio
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count

import pytest

import flyq
from flyq.errors import DeliveryFailed, RejectedByValidator, UnknownGroup
from flyq.testing import FlyqBroker
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

RECORDS, REFUSED = 10, 5
_names = count()


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as broker:
        broker.create_topic("out", configs={"validators": "key-required"})
        broker.create_topic("out-dead")
        yield broker


@pytest.fixture(autouse=True)
def short_wait_for_readers(monkeypatch):
    monkeypatch.setattr("flyq.client.output_gate._READ_SECONDS", 0.05)
    monkeypatch.setattr("flyq.client.handlers.run._CHECK_SECONDS", 0.02)


@pytest.fixture
def name(broker):
    """A topic and its group. One record has no key, so the topic `out` refuses it."""
    broker.create_topic(name := f"in-{next(_names)}")
    with flyq.sync.connect(broker.bootstrap_servers) as client, client.producer() as producer:
        producer.send_many(name, [(None if number == REFUSED else b"k%d" % number, b"v") for number in range(RECORDS)])
    return name


@pytest.fixture
async def client(broker):
    async with flyq.connect(broker.bootstrap_servers) as client:
        yield client


def consumer_of(client, name, **options):
    return client.consumer(name, group_id=name, **{"auto_commit_interval_ms": 20, **options})


async def committed(client, name):
    with suppress(UnknownGroup):
        return sum(max(0, each.offset) for each in (await client.admin.group_offsets(name)).values())
    return 0


async def until_all_committed(client, name):
    async def is_committed():
        return await committed(client, name) == RECORDS

    await until(is_committed)


async def send(client, producer, record):
    await producer.send("out", record.value, key=record.key)


async def swallow_flush(client, producer, record):
    await asyncio.create_task(send(client, producer, record))
    with suppress(DeliveryFailed):
        await producer.flush()


async def closed_producer(client, _, record):
    with suppress(DeliveryFailed):
        async with client.producer() as producer:
            await in_a_task(client, producer, record)


async def ignored_flush(client, producer, record):
    await send(client, producer, record)
    await asyncio.wait([asyncio.create_task(producer.flush())])


async def in_a_task(client, producer, record):
    await asyncio.create_task(send(client, producer, record))


HIDING = pytest.mark.parametrize("copy", [send, swallow_flush, closed_producer, ignored_flush, in_a_task])


async def test_a_loop_that_catches_the_flush_of_its_own_record_continues(client, name):
    producer = client.producer()
    async with consumer_of(client, name) as consumer:
        for _ in range(RECORDS):
            await send(client, producer, await consumer.getone())
            with suppress(DeliveryFailed):
                await producer.flush()
    assert await committed(client, name) == RECORDS


async def single_records(consumer):
    while True:
        yield await consumer.getone()


async def lists(consumer):
    async for batch in consumer.batches(max_records=2):
        for record in batch.records:
            yield record


@pytest.mark.parametrize("read", [aiter, single_records, lists])
@pytest.mark.parametrize("call", ["flush", "aclose"])
@pytest.mark.parametrize("commits_meanwhile", [False, True])
async def test_an_uncaught_error_that_reads_a_failure_commits_nothing(client, name, read, call, commits_meanwhile):
    producer = client.producer(linger_ms=60_000)
    with pytest.raises(DeliveryFailed, match="RejectedByValidator"):
        async with consumer_of(client, name, auto_commit_interval_ms=200 if commits_meanwhile else 60_000) as consumer:
            async for record in read(consumer):
                await send(client, producer, record)
                if record.offset == RECORDS - 1:
                    try:
                        await getattr(producer, call)()
                    finally:
                        await until(lambda: not commits_meanwhile or client.events.counts["commit_failed"])
    assert await committed(client, name) <= REFUSED


async def test_an_uncaught_error_of_a_blocking_flush_commits_nothing(broker, client, name):
    with (
        pytest.raises(DeliveryFailed),
        flyq.sync.connect(broker.bootstrap_servers) as blocking,
        blocking.consumer(name, group_id=name) as consumer,
        blocking.producer() as producer,
    ):
        for record in consumer:
            producer.send("out", record.value, key=record.key)
            if record.offset == RECORDS - 1:
                producer.flush()
    assert await committed(client, name) <= REFUSED


async def test_a_request_that_catches_the_error_of_closing_stops_no_consumer(client, name):
    async def request():
        with pytest.raises(DeliveryFailed):
            async with client.producer() as producer:
                await producer.send("out", b"no key")

    async with consumer_of(client, name) as consumer:
        for _ in range(RECORDS):
            await consumer.getone()
        await asyncio.create_task(request())
        await consumer.commit()
    assert await committed(client, name) == RECORDS


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_handler_that_catches_the_flush_of_another_producer_stops_the_run(client, name, kind):
    other = client.producer()

    async def handle(record):
        await send(client, other, record)
        with suppress(DeliveryFailed):
            await other.flush()

    async with asyncio.timeout(20), reader_of(client, name, kind) as reader:
        with pytest.raises(DeliveryFailed):
            await reader.run(handle, dead_letter_topic=None)
    assert await committed(client, name) <= REFUSED


@HIDING
async def test_a_loop_raises(client, name, copy):
    producer = client.producer(linger_ms=60_000)
    async with asyncio.timeout(20), consumer_of(client, name) as consumer:
        with pytest.raises(DeliveryFailed, match="are not committed") as caught:
            async for record in consumer:
                await copy(client, producer, record)
        with pytest.raises(DeliveryFailed):
            await consumer.getmany()
    assert type(caught.value.__cause__) is RejectedByValidator and await committed(client, name) <= REFUSED


@HIDING
@pytest.mark.parametrize("mode", ["attempt", "exactly_once"])
async def test_a_run_raises(client, name, copy, mode):
    other = client.producer()
    if mode == "exactly_once":
        options = {"exactly_once": await client.producer(transactional_id=name).__aenter__()}
        options["producer"] = options["exactly_once"]
    else:
        options = {"producer": client.producer()}

    async def handle(record, producer):
        await copy(client, other, record)

    async with asyncio.timeout(20), consumer_of(client, name) as consumer:
        with pytest.raises(DeliveryFailed):
            await consumer.run(handle, **options)
    assert await committed(client, name) <= REFUSED


async def read_and_copy(client, consumer):
    producer = client.producer(linger_ms=60_000)
    records = [await consumer.getone() for _ in range(RECORDS)]
    return [await producer.send("out", record.value, key=record.key) for record in records]


async def test_a_manual_commit_raises_until_the_failure_is_read(client, name):
    async with consumer_of(client, name, enable_auto_commit=False) as consumer:
        deliveries = await read_and_copy(client, consumer)
        for _ in range(2):
            with pytest.raises(DeliveryFailed):
                await consumer.commit()
        assert await committed(client, name) == 0
        assert type(deliveries[REFUSED].exception()) is RejectedByValidator
        await consumer.commit()
    assert await committed(client, name) == RECORDS


async def test_a_transaction_does_not_commit_the_offsets(client, name):
    async with (
        client.producer(transactional_id=name) as producer,
        consumer_of(client, name, enable_auto_commit=False) as consumer,
    ):
        await read_and_copy(client, consumer)
        with pytest.raises(flyq.errors.TransactionAborted, match="are not committed"):
            async with producer.transaction() as transaction:
                transaction.add_offsets(consumer)
    assert await committed(client, name) == 0


async def test_closing_raises_and_a_new_consumer_starts_afresh(client, name):
    with pytest.raises(DeliveryFailed):
        async with consumer_of(client, name, auto_commit_interval_ms=600_000) as consumer:
            await read_and_copy(client, consumer)
    async with consumer_of(client, name) as consumer:
        assert [(await consumer.getone()).offset for _ in range(RECORDS)] == list(range(RECORDS))
    assert await committed(client, name) == RECORDS


async def test_a_rebalance_commits_nothing(client, name):
    await client.admin.alter_group(name, {"heartbeat.interval.ms": "100ms"})
    async with asyncio.timeout(20), consumer_of(client, name, auto_commit_interval_ms=600_000) as consumer:
        await read_and_copy(client, consumer)
        await consumer.subscribe("out")
        with pytest.raises(DeliveryFailed):
            async for _ in consumer:
                pass
    offsets = await client.admin.group_offsets(name)
    assert offsets[flyq.TopicPartition(name, 0)].offset == 0


async def test_best_effort_does_not_stop_a_group(client, name):
    producer = client.producer(raise_errors=False)
    async with consumer_of(client, name) as consumer:
        for _ in range(RECORDS):
            await swallow_flush(client, producer, await consumer.getone())
    assert await committed(client, name) == RECORDS


async def test_later_sends_do_not_delay_a_commit(client, name):
    async def keep_sending():
        while True:
            await producer.send("out", b"v", key=b"k")
            await asyncio.sleep(0)

    producer = client.producer()
    async with asyncio.timeout(20), consumer_of(client, name) as consumer:
        sending = asyncio.create_task(keep_sending())
        await consumer.getone()
        await consumer.commit()
        sending.cancel()


def reader_of(client, name, kind):
    return consumer_of(client, name) if kind == "group" else client.worker(name, group_id=name)


async def run_until_all_committed(client, name, kind, handle, **options):
    await client.admin.create_topics({f"{name}-dead": {"num_partitions": 1}})
    async with reader_of(client, name, kind) as reader:
        run = asyncio.create_task(reader.run(handle, dead_letter_topic=f"{name}-dead", retry=flyq.Retry(1), **options))
        await until_all_committed(client, name)
    await run
    return [record.key async for batch in client.read(f"{name}-dead") for record in batch.records]


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_running_handler_may_read_its_failure_late(client, name, kind):
    producer = client.producer()

    async def handle(record):
        delivery = await producer.send("out", record.value, key=record.key)
        if record.key is None:
            await asyncio.sleep(0.5)  # several commits are refused meanwhile
            assert delivery.exception()

    assert await run_until_all_committed(client, name, kind, handle) == []


@pytest.mark.parametrize("kind", ["group", "queue"])
@pytest.mark.parametrize("ending", ["returns", "raises", "flushes"])
async def test_the_sends_of_a_failed_attempt_do_not_stop_the_run(client, name, kind, ending):
    async def handle(record, producer):
        for _ in range(3):
            await producer.send("out", record.value, key=record.key)
        if ending == "flushes":
            await producer.flush()
            assert record.key is not None, "the flush has not raised"
        if ending == "raises" and record.key is None:
            raise ValueError

    assert await run_until_all_committed(client, name, kind, handle, producer=client.producer()) == [None]


@pytest.mark.parametrize("sender", ["handler", "task"])
async def test_the_failure_of_a_long_handler_stops_no_other_group(client, name, sender, monkeypatch):
    monkeypatch.setattr("flyq.client.output_gate._READ_SECONDS", HANG_SECONDS)

    async def handle(record, producer):
        if record.key is None:
            await (send if sender == "handler" else in_a_task)(client, producer, record)
            await neighbour.commit({flyq.TopicPartition(name, 0): 1})

    async with client.consumer(name, group_id=f"{name}-other", enable_auto_commit=False) as neighbour:
        await neighbour.getone()
        async with asyncio.timeout(HANG_SECONDS / 2):
            assert await run_until_all_committed(client, name, "group", handle, producer=client.producer()) == [None]


async def test_a_failure_that_nothing_can_read_refuses_a_commit_at_once(broker, client, name, monkeypatch):
    monkeypatch.setattr("flyq.client.output_gate._READ_SECONDS", 10 * HANG_SECONDS)
    async with asyncio.timeout(HANG_SECONDS), consumer_of(client, name, enable_auto_commit=False) as consumer:
        await consumer.getone()
        with flyq.sync.connect(broker.bootstrap_servers) as other, other.producer() as producer:
            await asyncio.to_thread(lambda: producer.send("out", b"") and None)
            with pytest.raises(DeliveryFailed):
                await consumer.commit()


async def test_closing_does_not_wait_long_for_a_failure_to_be_read(client, name, monkeypatch):
    monkeypatch.setattr("flyq.client.output_gate._READ_SECONDS", 10 * HANG_SECONDS)
    with pytest.raises(DeliveryFailed, match="are not committed"):
        async with consumer_of(client, name, auto_commit_interval_ms=600_000) as consumer:
            kept = await read_and_copy(client, consumer)
    assert kept[REFUSED].exception()


async def test_a_blocking_commit_in_a_coroutine_does_not_deadlock(broker, client, name, monkeypatch):
    monkeypatch.setattr("flyq.client.output_gate._BLOCKED_SECONDS", 0.2)
    producer = client.producer()
    assert (await producer.send_many("out", [(b"k", b"v"), (None, b"v")])).first_error
    with (
        flyq.sync.timeout(HANG_SECONDS),
        flyq.sync.connect(broker.bootstrap_servers) as blocking,
        consumer_of(blocking, name, enable_auto_commit=False) as consumer,
    ):
        consumer.getone()
        consumer.commit()  # the producer is idle
        producer.send_nowait("out", consumer.getone().value, key=b"k")
        with pytest.raises(flyq.errors.DeliveryTimeout, match="its event loop is blocked"):
            consumer.commit()
        assert await committed(client, name) == 1
        await producer.flush()
        consumer.commit()
    assert await committed(client, name) == 2


def test_records_that_a_closed_event_loop_has_left_stop_only_earlier_consumers(broker, name):
    program = """if True:
        import asyncio, sys, flyq
        async def send():
            await (client := flyq.connect(sys.argv[1])).start()
            client.producer().send_nowait("out", b"v", key=b"k")
        with flyq.sync.connect(sys.argv[1]) as client:
            for sends in (True, False):
                try:
                    with client.consumer(sys.argv[2], group_id=sys.argv[2]) as consumer:
                        print(consumer.getone().offset)
                        if sends:
                            asyncio.run(send())
                except flyq.errors.DeliveryFailed as error:
                    print("not closed" in error.message)
    """
    command = [sys.executable, "-c", program, broker.bootstrap_servers, name]
    result = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=True)
    assert result.stdout.split() == ["0", "True", "0"]


async def jobs_left(client, name):
    """Return the offset and attempt of each job up to the refused one."""
    found = []
    async with asyncio.timeout(20), client.worker(name, group_id=name) as worker:
        async for job in worker:
            found.append((job.record.offset, job.attempt))
            await job.accept()
            if job.record.offset == REFUSED:
                break
    return found


@HIDING
async def test_a_worker_raises_and_returns_its_jobs(client, name, copy):
    producer = client.producer(linger_ms=60_000)
    async with asyncio.timeout(20), client.worker(name, group_id=name) as worker:
        with pytest.raises(DeliveryFailed, match="are not accepted"):
            await worker.run(lambda record: copy(client, producer, record), dead_letter_topic=None)
    assert (REFUSED, 1) in await jobs_left(client, name)


async def test_accept_raises(client, name):
    producer = client.producer(linger_ms=60_000)
    async with asyncio.timeout(20), client.worker(name, group_id=name) as worker:
        with pytest.raises(DeliveryFailed):
            async for job in worker:
                await send(client, producer, job.record)
                await job.accept()
    assert job.record.offset == REFUSED and (REFUSED, 1) in await jobs_left(client, name)


@pytest.mark.parametrize("way", ["loop", "group", "queue", "closing"])
async def test_the_synchronous_client_with_a_pool(broker, client, name, way):
    def copy():
        def handle(record):
            pool.submit(producer.send, "out", record.value, key=record.key).result()

        with flyq.sync.connect(broker.bootstrap_servers) as blocking, ThreadPoolExecutor(2) as pool:
            producer = blocking.producer(linger_ms=60_000)
            with flyq.sync.timeout(20), reader_of(blocking, name, "queue" if way == "queue" else "group") as reader:
                if way in ("group", "queue"):
                    reader.run(handle, dead_letter_topic=None)
                for record in reader:
                    handle(record)
                    if way == "closing" and record.offset == RECORDS - 1:
                        break

    with pytest.raises(DeliveryFailed, match="will be delivered again"):
        await asyncio.to_thread(copy)
    assert await committed(client, name) <= REFUSED


@pytest.mark.parametrize("kind", ["group", "queue"])
@pytest.mark.parametrize("sender", ["task", "task of a failed attempt", "later handler"])
async def test_a_producer_argument_that_sends_for_other_records_hides_no_failure(client, name, kind, sender):
    requests, first = asyncio.Queue(), []

    async def send_for_all(producer):
        while True:
            record, sent = await requests.get()
            await send(client, producer, record)
            sent.set_result(None)

    async def handle(record, producer):
        if not first:
            first.extend([producer, asyncio.create_task(send_for_all(producer))])
            if sender == "task of a failed attempt":
                raise ConnectionError
        if sender == "later handler":
            await send(client, first[0], record)
        else:
            requests.put_nowait((record, sent := asyncio.get_running_loop().create_future()))
            await sent

    async with asyncio.timeout(10), reader_of(client, name, kind) as reader:
        with pytest.raises(DeliveryFailed, match="will be delivered again"):
            await reader.run(handle, producer=client.producer(), dead_letter_topic=None)
    first[1].cancel()
    assert await committed(client, name) <= REFUSED


@pytest.mark.parametrize("way", ["task", "gather", "task group", "wait_for", "thread"])
async def test_a_send_that_only_its_handler_waits_for_fails_only_the_attempt(client, name, way):
    async def handle(record, producer):
        work = send(client, producer, record)
        if way == "task group":
            async with asyncio.TaskGroup() as group:
                group.create_task(work)
        elif way == "gather":
            await asyncio.gather(asyncio.gather(work), producer.send("out", b"v", key=record.key))
        else:
            await (asyncio.create_task(work) if way == "task" else asyncio.wait_for(work, 20))

    def in_thread(record, producer):
        producer.send("out", record.value, key=record.key)

    with ThreadPoolExecutor(2) as pool:
        handler, options = (in_thread, {"executor": pool}) if way == "thread" else (handle, {})
        dead = await run_until_all_committed(client, name, "group", handler, producer=client.producer(), **options)
    assert dead == [None]


async def test_a_commit_after_a_seek_back_is_checked(client, name):
    async with consumer_of(client, name, enable_auto_commit=False) as consumer:
        for _ in range(RECORDS):
            await consumer.getone()
        await consumer.commit({flyq.TopicPartition(name, 0): RECORDS - 1})
        consumer.seek(flyq.TopicPartition(name, 0), 0)
        producer = client.producer()
        for _ in range(REFUSED + 1):
            await send(client, producer, await consumer.getone())
        with pytest.raises(DeliveryFailed):
            await consumer.commit()


def copy_with_callbacks(broker, name, make_callback):
    """Send four records that fail, each with a callback, and commit."""
    with (
        flyq.sync.connect(broker.bootstrap_servers) as blocking,
        blocking.producer(linger_ms=60_000) as producer,
        consumer_of(blocking, name, enable_auto_commit=False) as consumer,
    ):
        for _ in range(4):
            producer.send("out", consumer.getone().value).add_done_callback(make_callback(consumer))
        with flyq.sync.timeout(10):
            consumer.commit()


async def test_a_commit_waits_for_slow_callbacks(broker, client, name):
    def read_slowly(delivery):
        delivery.exception()
        time.sleep(0.2)

    await asyncio.to_thread(copy_with_callbacks, broker, name, lambda _: read_slowly)
    assert await committed(client, name) == 4


async def test_a_commit_in_a_callback_does_not_wait_for_later_callbacks(broker, name):
    finished = []

    def read_and_commit(consumer, delivery):
        delivery.exception()
        with suppress(flyq.FlyqError):  # the later failures are still unread
            consumer.commit()
        finished.append(delivery)

    with suppress(DeliveryFailed):
        await asyncio.to_thread(copy_with_callbacks, broker, name, lambda consumer: partial(read_and_commit, consumer))
    assert len(finished) == 4


APPLICATION = """
import contextlib, os, flyq, flyq.client.output_gate

flyq.client.output_gate._READ_SECONDS = 0.05
CLIENT = flyq.sync.connect(os.environ["BROKERS"])
PRODUCER = CLIENT.producer(linger_ms=60_000, raise_errors=os.environ["RAISES"] == "True")
producers = []

def plain(record):
    PRODUCER.send("out", record.value, key=record.key)

async def coroutine(record):
    await producers[0].send("out", record.value, key=record.key)

@contextlib.asynccontextmanager
async def lifespan():
    async with flyq.connect(os.environ["BROKERS"]) as client, client.producer(linger_ms=60_000) as producer:
        producers.append(producer)
        yield
"""


@asynccontextmanager
async def worker_process(broker, name, directory, arguments, raises):
    """`arguments` ends with the option that takes the topic."""
    (directory / "application.py").write_text(APPLICATION)
    command = ["-m", "flyq", "worker", *arguments.split(), name, "-g", name, "-b", broker.bootstrap_servers]
    environment = os.environ | {"BROKERS": broker.bootstrap_servers, "RAISES": str(raises)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, cwd=directory, env=environment, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(HANG_SECONDS):
            yield process
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.communicate()


@pytest.mark.extended_except(first=2)
@pytest.mark.parametrize("isolation", ["", "--isolate --concurrency 1"])
@pytest.mark.parametrize(
    "arguments",
    [
        "application:plain -t",
        "application:plain --drop-failed --queue",
        "application:coroutine --lifespan application:lifespan -t",
    ],
)
async def test_a_worker_process_watches_the_producers_of_other_clients(
    broker, client, name, tmp_path, arguments, isolation
):
    async with worker_process(broker, name, tmp_path, f"{isolation} {arguments}", raises=True) as process:
        _, errors = await process.communicate()
    assert process.returncode and b"will be delivered again" in errors, errors.decode()
    assert await committed(client, name) <= REFUSED


@pytest.mark.extended
@pytest.mark.parametrize("isolation", ["", "--isolate --concurrency 1"])
async def test_best_effort_does_not_stop_a_worker_process(broker, client, name, tmp_path, isolation):
    async with worker_process(broker, name, tmp_path, f"{isolation} application:plain -t", raises=False):
        await until_all_committed(client, name)


@pytest.mark.parametrize("uses_argument", [False, True])
async def test_each_delivery_must_be_read_unless_the_argument_sent_it(client, name, uses_argument):
    other = client.producer()

    async def handle(record, producer):
        sender = producer if uses_argument else other
        for delivery in [await sender.send("out", record.value, key=record.key) for _ in range(2)]:
            await delivery

    if uses_argument:
        assert await run_until_all_committed(client, name, "group", handle, producer=other) == [None]
        return
    async with asyncio.timeout(20), consumer_of(client, name) as consumer:
        with pytest.raises(DeliveryFailed, match="of 1 record"):
            await consumer.run(handle, producer=other, retry=flyq.Retry(1), dead_letter_topic="out-dead")
