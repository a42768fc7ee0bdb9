"""`run(rate_limit=...)`. Load only delays calls, so the tests assert that they are not too early."""

import asyncio
import time
from contextlib import asynccontextmanager

import pytest

import flyq
from flyq.errors import UsageError
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until

RETRY = flyq.Retry(attempts=3, backoff="1ms")
NEVER_AGAIN = "1/h"


def group(client, limit_ms=LONG_MS):
    return client.consumer("in", group_id="g", auto_offset_reset="earliest", max_poll_interval_ms=limit_ms)


def queue(client, limit_ms=LONG_MS):
    return client.worker("in", group_id="g", job_timeout_ms=limit_ms)


@pytest.fixture
async def client(flyq_broker):
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await client.admin.create_topics({name: {"num_partitions": 2} for name in ("in", "out", "dead")})
        yield client


async def fill(client, keys, partition=0):
    async with client.producer() as producer:
        await producer.send_many("in", [(key.encode(), b"") for key in keys], partition=partition)


async def committed(client):
    return sum(each.offset for each in (await client.admin.group_offsets("g")).values())


@asynccontextmanager
async def running(reader, handler, **options):
    async with asyncio.timeout(HANG_SECONDS), reader:
        run = asyncio.create_task(reader.run(handler, dead_letter_topic="dead", shutdown_timeout_ms=LONG_MS, **options))
        yield reader
        await reader.aclose()
        await run


@pytest.mark.parametrize(
    ("reader", "option"),
    [(group, None), (queue, None), (group, "batch_size"), (group, "exactly_once"), (group, "producer")],
)
@pytest.mark.parametrize("error", [KeyError(), flyq.RetryAfter(0)], ids=["backoff", "retry_after"])
@pytest.mark.slow
async def test_retries_count(client, reader, option, error):
    async def handle(record, producer=None):
        calls.append(time.monotonic())
        if producer is not None:
            await producer.send("out", b"")
        if flyq.current_attempt().number < 3:
            raise error

    await fill(client, "abca")
    calls, start = [], time.monotonic()
    async with client.producer(transactional_id="t" if option == "exactly_once" else None) as producer:
        options = {option: 1 if option == "batch_size" else producer} if option else {}
        async with running(reader(client), handle, rate_limit="20/s", retry=RETRY, **options):
            await until(lambda: len(calls) == 12)
    assert calls[-1] - start >= 11 / 20 - 0.01


@pytest.mark.parametrize("reader", [group, queue])
@pytest.mark.slow
def test_the_blocking_client_has_the_limit(flyq_broker, reader):
    def handle(record):
        calls.append(time.monotonic())
        if len(calls) == 10:
            source.close()

    flyq_broker.create_topic("in", 1)
    calls = []
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, reader(client) as source:
        with client.producer() as producer:
            producer.send_many("in", [b""] * 10)
        with pytest.raises(UsageError, match="rate_limit must be a positive number"):
            source.run(handle, dead_letter_topic=None, rate_limit="0/s")
        start = time.monotonic()
        source.run(handle, dead_letter_topic=None, rate_limit="20/s")
    assert calls[-1] - start >= 9 / 20 - 0.01


@pytest.mark.parametrize("reader", [group, queue])
@pytest.mark.slow
async def test_waiting_uses_no_time_limit_and_loses_no_lock_or_partition(client, reader):
    async def handle(record):
        attempts.append(flyq.current_attempt().number)

    await fill(client, "ab")
    attempts = []
    if reader is queue:
        async with reader(client):
            await client.admin.alter_group("g", {"share.record.lock.duration.ms": 1000})
    async with running(reader(client, 1000), handle, rate_limit="0.4/s"):
        await until(lambda: len(attempts) == 2)
    assert attempts == [1, 1]
    assert await committed(client) == 2


@pytest.mark.parametrize("reader", [group, queue])
async def test_a_running_call_does_not_delay_the_next(client, reader):
    async def handle(record):
        await all_started.wait()

    await fill(client, "abc")
    all_started = asyncio.Barrier(4)
    async with running(reader(client), handle, rate_limit="10/s"):
        await all_started.wait()


@pytest.mark.parametrize("reader", [group, queue])
async def test_a_stop_does_not_wait_and_leaves_the_other_records_unused(client, reader):
    async def handle(record):
        calls.append((record.offset, flyq.current_attempt().number))

    await fill(client, "abcd")
    calls = []
    async with running(reader(client), handle, rate_limit=NEVER_AGAIN):
        await until(lambda: calls)
    assert len(calls) == 1
    async with running(reader(client), handle):
        await until(lambda: len(calls) >= 4)
    assert sorted(calls) == [(0, 1), (1, 1), (2, 1), (3, 1)]


async def test_a_limited_worker_leaves_the_jobs_to_others(client):
    async def slow(record):
        limited.append(record.offset)

    async def fast(record):
        others.append(record.offset)

    await fill(client, "abcdefgh")
    limited, others = [], []
    async with running(queue(client), slow, rate_limit=NEVER_AGAIN):
        await until(lambda: limited)
        async with running(queue(client), fast):
            await until(lambda: len(others) == 7)
    assert len(limited) == 1


@pytest.mark.slow
async def test_a_stop_repeats_no_record_although_keys_repeat(client):
    async def handle(record):
        offsets.append(record.offset)

    await fill(client, "aaaaaaaa" + "bcdefghijklmnopqrstuvwxyz" * 10)
    offsets = []
    async with running(group(client), handle, rate_limit="50/s"):
        await until(lambda: len(offsets) >= 4)
    assert await committed(client) == len(offsets)


@pytest.mark.slow
async def test_a_revocation_does_not_wait_for_a_retry(client):
    async def fail(record):
        failed.append(record.offset)
        raise KeyError

    async def handle(record):
        handled.append(record.offset)

    await fill(client, "ab")
    failed, handled = [], []
    async with running(group(client), fail, rate_limit=NEVER_AGAIN, retry=RETRY) as first:
        await until(lambda: failed)
        await first.subscribe("out")
        async with running(group(client), handle):
            await until(lambda: len(handled) == 2)
    assert (failed, handled) == ([0], [0, 1])
