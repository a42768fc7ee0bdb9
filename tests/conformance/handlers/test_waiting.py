"""A record waits out an outage, and a failed record delays only its own partition."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import flyq
from flyq.errors import HandlerFailed
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until

FIRST = flyq.TopicPartition("in", 0)
LIMIT = 32
"""The limit on uncommitted records, with a `concurrency` of 2."""
SOURCES = pytest.mark.parametrize("source", ["group", "queue"])


class DatabaseDownError(Exception):
    pass


@pytest.fixture
async def client(flyq_broker, monkeypatch):
    monkeypatch.setattr("flyq.client.handlers.outages.MIN_RETRY_SECONDS", 0.001)
    monkeypatch.setattr("flyq.client.handlers.run._CHECK_SECONDS", 0.01)
    monkeypatch.setattr("flyq.client.group.run.runner._REVOCATION_CHECK_SECONDS", 0.01)
    monkeypatch.setattr("flyq.client.group.run.runner._MIN_OUTSTANDING", LIMIT)
    async with flyq.connect(flyq_broker.bootstrap_servers) as client, asyncio.timeout(HANG_SECONDS):
        await client.admin.create_topics({"in": {"num_partitions": 2}, "dead": {"num_partitions": 1}})
        yield client


async def fill(client, count, partition=0):
    async with client.producer() as producer:
        assert (await producer.send_many("in", [b"v"] * count, partition=partition)).first_error is None


def reader(client, source="group", limit_ms=LONG_MS, **options):
    if source == "queue":
        return client.worker("in", group_id="g", **options)
    options |= {"auto_commit_interval_ms": 10, "max_poll_interval_ms": limit_ms}
    return client.consumer("in", group_id="g", auto_offset_reset="earliest", **options)


def retry(attempts=2, backoff="1ms", **options):
    return flyq.Retry(attempts, backoff, outage_on=(DatabaseDownError,), **options)


@contextlib.asynccontextmanager
async def running(source, handler, **options):
    async with source:
        run = asyncio.create_task(source.run(handler, **{"dead_letter_topic": "dead", "retry": retry()} | options))
        yield source
    await run


async def finished(client, count):
    async def is_committed():
        with contextlib.suppress(flyq.errors.UnknownGroup):
            return sum(each.offset for each in (await client.admin.group_offsets("g")).values()) == count
        return False

    await until(is_committed)


class Script:
    """A handler that raises the errors in turn, and then succeeds. `numbers` has the attempt of each call."""

    def __init__(self, *errors):
        self.errors = list(errors)
        self.numbers = []

    async def handle(self, record):
        self.numbers.append(flyq.current_attempt().number)
        if self.errors:
            raise self.errors.pop(0)


@pytest.fixture
def steps(monkeypatch):
    """The step of each backoff."""
    steps = []
    monkeypatch.setattr(flyq.Retry, "pause", lambda _, step, random: steps.append(step) or 0.001)
    return steps


# -- outages -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "options"),
    [
        ("group", {}),
        ("group", {"dead_letter_topic": None}),
        ("group", {"rate_limit": "1000/s"}),
        ("queue", {}),
        ("queue", {"dead_letter_topic": None}),
    ],
    ids=str,
)
async def test_an_outage_uses_no_attempt_and_has_its_own_backoff(client, steps, caplog, source, options):
    script = Script(*[DatabaseDownError] * 3, KeyError, *[DatabaseDownError] * 2)
    await fill(client, 1)
    async with running(reader(client, source), script.handle, retry=retry(on=(KeyError,)), **options):
        await finished(client, 1)
    assert script.numbers == [1, 1, 1, 1, 2, 2, 2]
    assert steps == [1, 2, 3, 1, 1, 2]
    assert not client.events.counts["dead_letter"]
    assert "offset 0: attempt 1 failed: DatabaseDownError(); outage_on makes this an outage" in caplog.text


@SOURCES
async def test_a_bad_record_becomes_a_dead_letter_after_the_outage(flyq_broker, client, source):
    script = Script(DatabaseDownError, DatabaseDownError, KeyError, KeyError)
    await fill(client, 1)
    async with running(reader(client, source), script.handle):
        [letter] = await flyq_broker.aio.read_records("dead", 1)
    assert (script.numbers, dict(letter.headers)["flyq-attempts"]) == ([1, 1, 1, 2], b"2")


@SOURCES
@pytest.mark.parametrize("max_outage", ["0s", "20ms"])
async def test_after_max_outage_a_record_has_its_attempts_and_waits_no_more(client, source, max_outage):
    script = Script(*[DatabaseDownError] * 1_000)
    await fill(client, 1)
    async with running(reader(client, source), script.handle, retry=retry(3, max_outage=max_outage)):
        await finished(client, 1)
    assert script.numbers[-3:] == [1, 2, 3] and (len(script.numbers) > 3) == (max_outage != "0s")
    assert client.events.counts["dead_letter"] == 1


@SOURCES
async def test_an_outage_of_the_decoder_repeats_only_the_last_attempt(client, steps, source):
    def decode(value):
        script.numbers.append(flyq.current_attempt().number)
        if len(script.numbers) <= 5:
            raise ConnectionError

    script = Script()
    await fill(client, 1)
    async with running(reader(client, source, value_deserializer=decode), script.handle, retry=retry(3)):
        await finished(client, 1)
    assert script.numbers == [1, 2, 3, 3, 3, 3, 3]
    assert steps == ([1, 2, 3, 3, 3] if source == "queue" else [1, 2, 3, 4, 5])


async def test_an_outage_of_the_decoder_stops_a_group_without_dead_letters(client):
    def decode(value):
        raise ConnectionError

    await fill(client, 1)
    async with reader(client, value_deserializer=decode) as consumer:
        with pytest.raises(HandlerFailed):
            await consumer.run(Script().handle, retry=retry())


@SOURCES
async def test_retry_after_sets_the_delay_in_an_outage(client, steps, source):
    error = flyq.RetryAfter(0.001)
    error.__cause__ = DatabaseDownError()
    script = Script(error, error, error)
    await fill(client, 1)
    async with running(reader(client, source), script.handle):
        await finished(client, 1)
    assert (script.numbers, steps) == ([1, 1, 1, 1], [])


@pytest.mark.parametrize("topic", ["dead", None])
async def test_only_a_dead_letter_ends_the_wait_of_a_job_that_retention_would_remove(client, caplog, topic):
    await client.admin.create_topics({"brief": {"configs": {"retention.ms": "1h"}}})
    await client.producer().send_and_wait("brief", b"v")
    options = {"retry": retry(1, "10h"), "dead_letter_topic": topic}
    async with running(client.worker("brief", group_id="g"), Script(DatabaseDownError).handle, **options):
        await until(lambda: client.events.counts["dead_letter" if topic else "record_retried"])
    assert not client.events.counts["record_dropped"]


async def test_the_time_limit_is_no_outage(client):
    async def handle(record):
        for call in consumer._runner.attempts.running:
            call.started -= LONG_MS
        await asyncio.Event().wait()

    await fill(client, 1)
    async with running(consumer := reader(client), handle, retry=flyq.Retry(1, outage_on=(OSError,))):
        await finished(client, 1)
    assert client.events.counts["dead_letter"] == 1


async def test_a_list_is_not_split_for_an_outage(client):
    async def save(records):
        sizes.append(len(records))
        if len(sizes) <= 5:
            raise DatabaseDownError

    sizes = []
    await fill(client, 4)
    async with running(reader(client), save, batch_size=4):
        await finished(client, 4)
    assert sizes == [4] * 6


async def test_the_records_of_a_list_do_not_wait_for_max_outage_again(client):
    async def save(records):
        sizes.append(len(records))
        raise DatabaseDownError

    sizes = []
    await fill(client, 3)
    async with running(reader(client), save, batch_size=3, retry=retry(max_outage="20ms")):
        await finished(client, 3)
    assert sizes.count(3) > 2 and sizes.count(1) == 3 * 2


async def test_a_revocation_does_not_wait_for_an_outage(client):
    down, successor = Script(DatabaseDownError), Script()
    await fill(client, 1)
    async with running(reader(client), down.handle, retry=retry(backoff="1h"), dead_letter_topic=None) as consumer:
        await until(lambda: down.numbers)
        await consumer.subscribe("dead")
        await until(lambda: client.events.counts["partitions_revoked"])
    async with running(reader(client), successor.handle):
        await finished(client, 1)
    assert (down.numbers, successor.numbers) == ([1], [1])


def is_revoked(consumer):
    return consumer._session.assignments.by_tp[FIRST].revoked


class Gap:
    """A handler that leaves offset 1 of `in` unstarted between two finished records.

    It follows offset 0, which has the same key and finishes last. By then, the records of `other` are next in line.
    """

    def __init__(self, client, handle_other):
        self.client = client
        self.handle_other = handle_other
        self.offsets = []

    async def prepare(self):
        await self.client.admin.create_topics({"other": {"num_partitions": 1}})
        async with self.client.producer() as producer:
            await producer.send_many("in", [(key, b"") for key in (b"a", b"a", b"b")], partition=0)
        self.consumer = self.client.consumer(["in", "other"], group_id="g", auto_offset_reset="earliest")

    async def handle(self, record):
        if record.topic == "other":
            await self.handle_other(record)
            return
        if record.offset == 0:
            await until(lambda: self.offsets)
            async with self.client.producer() as producer:
                await producer.send_many("other", [b""] * 2)
            await until(self._is_other_next)
        self.offsets.append(record.offset)

    def _is_other_next(self):
        self.consumer._runner._queue_backlog()
        self.consumer._runner.poll_and_dispatch()
        return self.consumer._runner._scheduler.waiting == 2

    async def revoke(self):
        await until(lambda: self.offsets == [2, 0])
        await self.consumer.subscribe("other")


async def test_a_revocation_does_not_wait_for_the_outage_of_another_partition(client):
    await (gap := Gap(client, Script(DatabaseDownError, DatabaseDownError).handle)).prepare()
    async with running(gap.consumer, gap.handle, concurrency=2, retry=retry(backoff="1h")):
        await gap.revoke()
        await until(lambda: client.events.counts["partitions_revoked"])
    assert (await client.admin.group_offsets("g"))[FIRST].offset == 1


async def test_a_revocation_waits_for_a_handler_that_is_only_busy(client):
    async def handle_other(record):
        if record.offset == 0:
            raise DatabaseDownError
        await until(lambda: client.events.counts["record_retried"] and is_revoked(gap.consumer))
        gap.consumer._runner._check(0)

    await (gap := Gap(client, handle_other)).prepare()
    async with running(gap.consumer, gap.handle, concurrency=2, retry=retry(backoff="1h")):
        await gap.revoke()
        await until(lambda: client.events.counts["partitions_revoked"])
    assert (await client.admin.group_offsets("g"))[FIRST].offset == 3


async def test_a_revocation_does_not_wait_for_the_rate_limit(client):
    script = Script(KeyError)
    await fill(client, 1)
    async with running(consumer := reader(client), script.handle, rate_limit="1/h", dead_letter_topic=None):
        await until(lambda: script.numbers and consumer._runner._scheduler.waiting)
        await consumer.subscribe("dead")
        await until(lambda: client.events.counts["partitions_revoked"])
    assert script.numbers == [1]


async def test_a_revocation_waits_for_an_ordinary_retry(client):
    async def handle(record):
        if flyq.current_attempt().number == 1:
            await consumer.subscribe("dead")
            await until(lambda: is_revoked(consumer))
            raise KeyError

    await fill(client, 1)
    async with running(consumer := reader(client), handle, dead_letter_topic=None):
        await finished(client, 1)


async def test_the_retry_of_a_handler_that_paused_in_an_outage_can_resume(client):
    async def handle(record):
        if not consumer.paused():
            consumer.pause()
            raise DatabaseDownError
        consumer.resume()

    await fill(client, 1)
    async with running(consumer := reader(client), handle):
        await finished(client, 1)


# -- other partitions ----------------------------------------------------------------------------------------


class FailingPartition:
    """A handler for which the first record of partition 0 raises `error` while `is_failing`."""

    def __init__(self, error):
        self.error = error
        self.is_failing = True

    async def handle(self, record):
        first = record[0] if isinstance(record, list) else record
        if self.is_failing and (first.partition, first.offset) == (0, 0):
            raise self.error


def uncommitted(consumer):
    owned = consumer._session.assignments.by_tp.get(FIRST)
    return 0 if owned is None else len(owned.tracker or ())


@pytest.mark.parametrize(
    ("error", "options"),
    [
        (KeyError(), {}),
        (KeyError(), {"ordering": "partition"}),
        (KeyError(), {"batch_size": 4}),
        (KeyError(), {"rate_limit": "100000/s"}),
        (flyq.RetryAfter(0.02), {}),
        (DatabaseDownError(), {}),
    ],
    ids=repr,
)
async def test_a_retried_record_stops_only_its_partition(client, error, options):
    handler = FailingPartition(error)
    options = {"concurrency": 2, "retry": retry(10**6, "20ms")} | options
    await fill(client, 3 * LIMIT)
    async with running(reader(client), handler.handle, **options) as consumer:
        await until(lambda: uncommitted(consumer) >= LIMIT * 3 // 4)
        await fill(client, 2 * LIMIT, partition=1)
        await finished(client, 2 * LIMIT)
        assert uncommitted(consumer) <= LIMIT
        assert consumer.paused() == set(), "only the application's pauses are shown"
        handler.is_failing = False
        await finished(client, 5 * LIMIT)


async def test_a_partition_is_read_again_as_soon_as_its_retry_succeeds(client, monkeypatch):
    monkeypatch.setattr("flyq.client.handlers.run._CHECK_SECONDS", LONG_MS)
    handler = FailingPartition(DatabaseDownError())
    await fill(client, 2 * LIMIT)
    async with running(reader(client, limit_ms=10**9), handler.handle, concurrency=2) as consumer:
        await until(lambda: consumer._runner and (consumer._runner._check(0) or consumer._runner.parked_partitions()))
        handler.is_failing = False
        await finished(client, 2 * LIMIT)


async def test_resume_does_not_read_a_parked_partition(client):
    await fill(client, 2 * LIMIT)
    async with running(reader(client), FailingPartition(DatabaseDownError()).handle, concurrency=2) as consumer:
        await until(lambda: consumer._runner and consumer._runner.parked_partitions())
        consumer.resume()
        assert consumer._session.assignments.by_tp[FIRST].state.paused


async def test_nothing_is_parked_while_every_handler_waits(client):
    script = Script(*[DatabaseDownError] * 2)
    await fill(client, 2 * LIMIT)
    async with running(reader(client), script.handle, concurrency=2, retry=retry(backoff="1h")) as consumer:
        await until(lambda: not script.errors and uncommitted(consumer) == LIMIT)
        consumer._runner._check(0)
        assert not consumer._runner.parked_partitions()


async def test_other_keys_continue_below_the_limit(client):
    await fill(client, LIMIT - 1)
    async with running(reader(client), FailingPartition(DatabaseDownError()).handle, concurrency=2) as consumer:
        await until(lambda: uncommitted(consumer) == LIMIT - 1 and consumer._runner._scheduler.has_room)
        await until(lambda: client.events.counts["record_retried"] and consumer._runner._scheduler.has_room)
        consumer._runner._check(0)
        assert not consumer._runner.parked_partitions()


@pytest.mark.parametrize(("reduced", "expected"), [(5, 5), (1, 2)], ids=["the minimum", "concurrency"])
async def test_fewer_records_are_polled_once_many_are_parked(client, monkeypatch, reduced, expected):
    async def handle(record):
        if record.offset == 0:
            raise flyq.RetryAfter(3_600)

    async def parked(count):
        await until(lambda: consumer._runner and len(consumer._runner.parked_partitions()) == count)

    monkeypatch.setattr("flyq.client.group.run.waiting_partitions.MAX_PARKED_RECORDS", 0)
    monkeypatch.setattr("flyq.client.group.run.waiting_partitions.REDUCED_LIMIT", reduced)
    await client.admin.create_topics({"wide": {"num_partitions": 3}})
    consumer = client.consumer("wide", group_id="g", auto_offset_reset="earliest")
    async with running(consumer, handle, concurrency=2), client.producer() as producer:
        for partition in range(3):
            await producer.send_many("wide", [b"v"] * 2 * LIMIT, partition=partition)
            await parked(partition + 1)
        counts = [len(owned.tracker) for owned in consumer._session.assignments.by_key.values()]
    assert sorted(counts) == [expected, LIMIT, LIMIT]


# -- slow lists ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_exactly_once", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_the_next_run_handles_the_records_of_a_hung_list_singly(client, caplog, is_exactly_once):
    def hang(records):
        for call in list(consumer._runner.attempts.running):
            call.started -= LONG_MS
        assert is_released.wait(HANG_SECONDS)

    async def save(records):
        sizes.append(len(records))

    sizes, is_released = [], threading.Event()
    await fill(client, 6)
    options = {"batch_size": 3}
    if is_exactly_once:
        options["exactly_once"] = client.producer(transactional_id="t")
    with ThreadPoolExecutor(1) as pool:
        async with running(consumer := reader(client), hang, executor=pool, **options):
            await until(lambda: "offsets 0 to 2 has not returned in time; if it is only slow, lower" in caplog.text)
        is_released.set()
    async with running(reader(client), save, **options):
        await finished(client, 6)
    assert sizes == [1, 1, 1, 3]
    assert (await client.admin.group_offsets("g"))[FIRST].metadata == ""
