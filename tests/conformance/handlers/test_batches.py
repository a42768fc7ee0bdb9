"""A batch handler gets a partition's records in order, and only the bad ones of a failed list become dead letters."""

import asyncio
import contextlib
import inspect
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from datetime import timedelta
from multiprocessing import get_context

import pytest

import flyq
from flyq.cli.worker.command import worker
from flyq.errors import HandlerFailed, TransactionAborted, UsageError
from flyq.model.dead_letters import REPLAY_HEADER, fingerprint
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until

COUNT, SIZE, BAD = 10, 4, 5
IN = flyq.TopicPartition("in", 0)
ALL = list(range(COUNT))
GOOD = [number for number in ALL if number != BAD]
SLOW = pytest.mark.slow
MODES = pytest.mark.parametrize("mode", ["attempt", "exactly_once"])


@pytest.fixture
async def client(flyq_broker):
    for topic in ("in", "dead"):
        flyq_broker.create_topic(topic)
    flyq_broker.create_topic("out", configs={"cleanup.policy": "compact"})  # only the broker notices a missing key
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await fill(client, ALL)
        yield client


async def fill(client, numbers, topic="in", **options):
    async with client.producer() as producer:
        records = [(b"key-%d" % number, b"%d" % number) for number in numbers]
        assert (await producer.send_many(topic, records, **options)).first_error is None


def reader(client, topic="in", **options):
    options = {"group_id": "g", "auto_offset_reset": "earliest", "auto_commit_interval_ms": 10} | options
    return client.consumer(topic, **options)


async def committed(client):
    with contextlib.suppress(flyq.errors.UnknownGroup):
        return sum(each.offset for each in (await client.admin.group_offsets("g")).values())
    return 0


async def stored(client, topic):
    async with client.consumer(topic, auto_offset_reset="earliest") as consumer:
        # The end of the log, because a transaction's markers are written after its commit.
        [(tp, end)] = (await client.admin.list_offsets(dict.fromkeys(consumer.assignment, "log_end"))).items()
        found = []
        while await consumer.position(tp) < end.offset:
            found += (await consumer.getmany(timeout_ms=10)).get(tp, ())
    return [int(record.value) for record in found]


class Copier:
    """A run that copies each list to `out`, and then calls `after(offsets)`. The record `keyless` loses its key."""

    def __init__(self, client, mode="attempt", after=None, keyless=None, consumer=None, **options):
        self.client, self.after, self.keyless, self.calls = client, after, keyless, []
        self.consumer = consumer or reader(client)
        producer = client.producer(transactional_id=f"t{id(self)}" if mode == "exactly_once" else None)
        self.options = {"exactly_once": producer} if mode == "exactly_once" else {}
        self.options |= {"producer": producer, "batch_size": SIZE, "retry": flyq.Retry(2, "1ms")}
        self.options |= {"dead_letter_topic": "dead"} | options

    async def __aenter__(self):
        await self.consumer.start()
        self.run = asyncio.create_task(self.consumer.run(self.copy, **self.options))
        return self

    async def __aexit__(self, *_):
        await self.consumer.aclose()
        await asyncio.wait_for(self.run, HANG_SECONDS)

    async def copy(self, records, producer):
        self.calls.append(offsets := [record.offset for record in records])
        for record in records:
            await producer.send("out", b"%d" % int(record.value), key=None if record.offset == self.keyless else b"k")
        if self.after is not None and inspect.isawaitable(result := self.after(offsets)):
            await result
        records.clear()  # the list is the handler's own

    async def until(self, condition):
        async def check():
            assert not self.run.done() or self.run.result()
            return await result if inspect.isawaitable(result := condition()) else result

        await until(check)

    async def finished(self, count=COUNT):
        async def is_committed():
            return await committed(self.client) == count

        await self.until(is_committed)


def raising(error):
    def after(offsets):
        if BAD in offsets:
            raise error

    return after


@MODES
async def test_lists_are_in_order_and_within_the_count(client, mode):
    async with Copier(client, mode) as copier:
        await copier.finished()
    assert copier.calls == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]]
    assert await stored(client, "out") == ALL


async def test_a_list_waits_until_it_is_full_and_a_stop_leaves_it_uncommitted(client):
    async with Copier(client, batch_wait_ms=LONG_MS) as copier:
        await copier.finished(8)
        await fill(client, [10])
        await fill(client, [11, 12])
        await copier.finished(12)
    assert (copier.calls[2:], await committed(client)) == ([[8, 9, 10, 11]], 12)


async def test_the_wait_ends_although_records_keep_arriving(client):
    async with Copier(client, batch_size=10**6, batch_wait_ms=timedelta(milliseconds=20)) as copier:
        await copier.until(lambda: copier.calls or fill(client, [0]))
    assert copier.calls[0][:COUNT] == ALL


async def test_records_that_arrive_during_a_call_share_the_next_list(client):
    is_open = asyncio.Event()
    async with Copier(client, after=lambda _: is_open.wait(), batch_size=100) as copier:
        await copier.until(lambda: copier.calls)
        for number in (10, 11, 12):
            await fill(client, [number])
            await until(lambda last=number: copier.consumer._session.assignments.by_tp[IN].tracker.last == last)
        is_open.set()
        await copier.finished(13)
    assert copier.calls == [ALL, [10, 11, 12]]


@SLOW
async def test_every_partition_can_fill_a_list_that_exceeds_the_limit_on_uncommitted_records(client):
    await client.admin.create_topics({"wide": {"num_partitions": 4}})
    options = {"batch_size": 1_500, "batch_wait_ms": LONG_MS, "concurrency": 1}
    async with Copier(client, consumer=reader(client, "wide"), **options) as copier:
        for count in (1_499, 1):
            for partition in range(4):
                await fill(client, range(count), "wide", partition=partition)
        await copier.finished(6_000)
    assert copier.calls == [list(range(1_500))] * 4


@MODES
@pytest.mark.parametrize("error", [KeyError(), flyq.RetryAfter(0), flyq.Fail()], ids=repr)
async def test_only_the_bad_record_becomes_a_dead_letter(client, mode, error):
    attempts = 1 if isinstance(error, flyq.Fail) else 2
    async with Copier(client, mode, raising(error)) as copier:
        await copier.finished()
    assert copier.calls == [[0, 1, 2, 3], *[[4, 5, 6, 7]] * attempts, [4], *[[5]] * attempts, [6], [7], [8, 9]]
    assert await stored(client, "dead") == [BAD]
    if mode == "exactly_once":
        assert await stored(client, "out") == GOOD


async def test_a_failed_list_is_reported_with_its_offsets(client, caplog):
    async with Copier(client, after=raising(KeyError())) as copier:
        await copier.finished()
    assert "in-0 offsets 4 to 7: attempt 2 failed: KeyError(); its records are now handled one at a time" in caplog.text


async def test_only_an_attempt_at_one_record_is_the_last(client):
    def after(offsets):
        if BAD in offsets:
            seen.append((len(offsets), (attempt := flyq.current_attempt()).number, attempt.is_last))
            raise KeyError

    seen = []
    async with Copier(client, after=after, retry=flyq.Retry(1)) as copier:
        await copier.finished()
    assert seen == [(SIZE, 1, False), (1, 1, True)]


@MODES
async def test_without_a_dead_letter_topic_the_run_ends_at_the_bad_record(client, mode):
    with pytest.raises(HandlerFailed, match=f"in-0 offset {BAD}:"):
        async with Copier(client, mode, raising(KeyError()), dead_letter_topic=None) as copier:
            await copier.finished()
    assert (await committed(client), copier.calls[-1]) == (BAD, [BAD])


@pytest.mark.parametrize("mode", ["attempt", pytest.param("exactly_once", marks=SLOW)])
async def test_output_that_the_broker_rejects_fails_only_its_record(client, mode):
    async with Copier(client, mode, keyless=BAD) as copier:
        await copier.finished()
    output = await stored(client, "out")
    assert (output if mode == "exactly_once" else sorted(set(output)), await stored(client, "dead")) == (GOOD, [BAD])


async def test_a_list_with_refused_output_is_split_at_once(client):
    async with Copier(client, keyless=BAD) as copier:
        await copier.finished()
    assert copier.calls[1:-1] == [[4, 5, 6, 7], [4], [BAD], [BAD], [6], [7]]


async def test_a_list_keeps_its_attempts_if_its_handler_asks_for_one_after_a_refusal(client):
    error = flyq.RetryAfter(0)
    error.__cause__ = flyq.errors.RejectedByValidator()
    async with Copier(client, after=raising(error)) as copier:
        await copier.finished()
    assert copier.calls.count([4, 5, 6, 7]) == 2


@SLOW
async def test_rejected_output_that_cannot_become_a_dead_letter_ends_the_run(client):
    consumer = reader(client, auto_commit_interval_ms=LONG_MS)
    with pytest.raises(TransactionAborted):
        async with Copier(client, "exactly_once", keyless=BAD, consumer=consumer, dead_letter_topic=None) as copier:
            await copier.finished()
    assert await committed(client) == BAD


@pytest.mark.parametrize("bad", [[0], [BAD], [4, 7], ALL])
async def test_an_undecodable_record_never_reaches_a_list(client, bad):
    def decode(data):
        if int(data) in bad:
            raise ValueError("malformed")
        return int(data)

    async with Copier(client, consumer=reader(client, value_deserializer=decode)) as copier:
        await copier.finished()
    good = [number for number in ALL if number not in bad]
    assert all(copier.calls) and [offset for call in copier.calls for offset in call] == good
    assert len(copier.calls) <= 4, "the neighbours stay in lists"
    assert (await stored(client, "dead"), client.events.counts["record_retried"]) == (bad, 0)


async def test_a_list_that_exceeds_the_time_limit_is_handled_singly(client):
    async def after(offsets):
        if len(offsets) > 1 and BAD in offsets:
            for call in copier.consumer._runner.attempts.running:
                call.started -= LONG_MS
            copier.consumer._runner._check(flyq.host.clock.boot_time())
            await asyncio.Event().wait()

    async with Copier(client, "exactly_once", after) as copier:
        await copier.finished()
    assert copier.calls[1:4] == [[4, 5, 6, 7], [4], [5]]
    assert (await stored(client, "out"), await stored(client, "dead")) == (ALL, [])


@SLOW
async def test_the_records_of_a_hung_list_wait_for_its_thread(client, caplog):
    def handle(records):
        calls.append([record.offset for record in records])
        if len(calls) == 2:
            assert is_released.wait(HANG_SECONDS)

    calls, is_released = [], threading.Event()
    with ThreadPoolExecutor(2) as pool:
        async with reader(client, max_poll_interval_ms=1_000) as consumer:
            options = {"executor": pool, "batch_size": SIZE, "retry": flyq.Retry(1), "dead_letter_topic": "dead"}
            run = asyncio.create_task(consumer.run(handle, **options))
            await until(lambda: "one at a time" in caplog.text)
            assert (await committed(client), len(calls)) == (SIZE, 2)
            is_released.set()
            await until(lambda: calls[-1] == [8, 9])
        await run
    assert (calls[2:-1], await stored(client, "dead")) == ([[4], [5], [6], [7]], [])


async def test_the_rate_limit_counts_calls(client):
    async with Copier(client, rate_limit="1/h") as copier:
        await copier.finished(SIZE)
    assert copier.calls == [[0, 1, 2, 3]]


@pytest.mark.parametrize("wait_ms", [0, LONG_MS])
async def test_a_seek_discards_the_lists_that_have_not_started(client, wait_ms):
    def after(offsets):
        if offsets[0] == 0:
            copier.consumer.seek(IN, 2)

    async with Copier(client, after=after, batch_wait_ms=wait_ms) as copier:
        await copier.finished()
    assert copier.calls == [[0, 1, 2, 3], [2, 3, 4, 5], [6, 7, 8, 9]]


async def test_a_pause_holds_the_next_list(client):
    def after(offsets):
        if offsets[0] == 0:
            copier.consumer.pause(IN)

    async with Copier(client, after=after) as copier:
        await copier.finished(SIZE)
        assert (await copier.consumer.position(IN), len(copier.calls)) == (SIZE, 1)
        copier.consumer.resume(IN)
        await copier.finished()
    assert await stored(client, "out") == ALL


@MODES
async def test_a_revocation_commits_the_running_list_and_starts_no_other(client, mode):
    async def after(offsets):
        await copier.consumer.subscribe("dead")
        await until(lambda: copier.consumer._session.assignments.by_tp[IN].revoked)

    async with Copier(client, mode, after, dead_letter_topic=None) as copier:
        await copier.finished(SIZE)
        async with Copier(client, mode) as successor:
            await successor.finished()
    assert (copier.calls, await stored(client, "out")) == ([[0, 1, 2, 3]], ALL)


@pytest.mark.parametrize("mode", ["attempt", "exactly_once"])
async def test_replays_for_other_groups_are_left_out(client, mode):
    address = fingerprint("in", None, None, b"0") + b" other"
    async with client.producer() as producer:
        for headers in ({REPLAY_HEADER: address}, {"other": "header"}, {REPLAY_HEADER: address}):
            await producer.send("in", b"0", headers=headers)
    async with Copier(client, mode, batch_size=100) as copier:
        await copier.finished(COUNT + 3)
    assert (copier.calls, await stored(client, "out")) == ([[*ALL, COUNT + 1]], [*ALL, 0])


@SLOW
async def test_a_stop_under_a_quota_commits_all_stored_output(client):
    async def copy(records, producer):
        for _ in records:
            await producer.send("dead", bytes(1_000))
        handled.extend(records)

    handled = []
    await client.admin.create_topics({"wide": {"num_partitions": 4}})
    await fill(client, range(10_000), "wide")
    await client.admin.alter_quota("default", {"bytes_in_per_second": 300_000})
    async with client.producer() as producer, reader(client, "wide", auto_commit_interval_ms=LONG_MS) as consumer:
        options = {"batch_size": 200, "shutdown_timeout_ms": 10_000}
        run = asyncio.create_task(consumer.run(copy, producer=producer, **options))
        await until(lambda: len(handled) >= 2_400)
    await run
    assert await committed(client) == len(handled) < 10_000


def refuse_bad(records):
    assert BAD not in [record.value for record in records] and flyq.current_attempt().is_last == (len(records) == 1)


@SLOW
async def test_a_process_pool(client):
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        async with reader(client, value_deserializer=int) as consumer:
            options = {"executor": pool, "batch_size": SIZE, "retry": flyq.Retry(1), "dead_letter_topic": "dead"}
            run = asyncio.create_task(consumer.run(refuse_bad, **options))

            async def is_finished():
                return await committed(client) == COUNT or run.done()

            await until(is_finished)
        await run
    assert await stored(client, "dead") == [BAD]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch_size": 0}, "batch_size must be a positive integer"),
        ({"batch_size": True}, "batch_size"),
        ({"batch_size": "5"}, "batch_size"),
        ({"batch_wait_ms": 5}, "batch_wait_ms needs batch_size"),
        ({"batch_size": 5, "batch_wait_ms": -1}, "batch_wait_ms must be at least 0"),
        ({"batch_size": 5, "batch_wait_ms": float("inf")}, "batch_wait_ms must be"),
        ({"batch_size": 5, "batch_wait_ms": None}, "batch_wait_ms must be .*, not None"),
    ],
)
async def test_invalid_options_are_refused(client, options, message):
    async with reader(client) as consumer:
        with pytest.raises(UsageError, match=message):
            await consumer.run(print, **options)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("-q jobs --drop-failed --batch-size 5", "--batch-size cannot be used with --queue"),
        ("-t in --batch-wait 1s", "--batch-wait needs --batch-size"),
    ],
)
def test_the_command_refuses_senseless_options(options, message):
    with pytest.raises(UsageError, match=message):
        worker.main(f"app:handle -g g {options}".split(), standalone_mode=False)
