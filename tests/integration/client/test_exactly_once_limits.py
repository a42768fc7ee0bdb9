"""`consumer.run(exactly_once=producer)` when its output is throttled or rejected."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

import flyq
from flyq import Client, ConsumerRecord, Retry
from flyq.client.group.exactly_once import driver as exactly_once
from flyq.client.group.exactly_once import rejections
from flyq.model import errors as e
from flyq.testing import FlyqBroker
from tests.support.timeouts import HANG_SECONDS
from tests.support.transactions.client import EndRequests, values, wait_for_slow_responses
from tests.support.waiting import until

pytestmark = pytest.mark.slow

COUNT = 200
ALL = [b"%03d" % n for n in range(COUNT)]
GROUP: dict[str, Any] = {"group_id": "g", "auto_offset_reset": "earliest"}
DEAD: dict[str, Any] = {"dead_letter_topic": "dead", "retry": Retry(attempts=1)}


@pytest.fixture
async def client(flyq_broker: FlyqBroker, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    wait_for_slow_responses(monkeypatch)
    async with flyq.connect(
        flyq_broker.bootstrap_servers, client_id="w", close_timeout_ms=HANG_SECONDS * 1000
    ) as client:
        keyed: Any = {"configs": {"validators": "key-required"}}
        await client.admin.create_topics({"in": {"num_partitions": 2}, "out": keyed, "dead": None, "keyed": keyed})
        await client.admin.alter_group("g", {"heartbeat.interval.ms": 100})
        async with client.producer() as producer:
            for partition in (0, 1):
                await producer.send_many("in", ALL[partition::2], partition=partition)
        yield client


async def work(
    client: Client, route: Callable[[int], dict[str, Any]], timeout_ms: int = 60_000, **options: Any
) -> None:
    """Copy the input until it is all committed. `route` changes the arguments of the send for a record's number."""
    async with (
        client.producer(transactional_id="p", transaction_timeout_ms=timeout_ms) as producer,
        client.consumer("in", **GROUP) as consumer,
    ):

        async def copy(record: ConsumerRecord) -> None:
            send = {"topic": "out", "value": record.value, "key": b"k"} | route(int(record.value or 0))
            for _ in range(send.pop("copies", 1)):
                await producer.send(**send)

        run = asyncio.create_task(consumer.run(copy, exactly_once=producer, handle_sigterm=False, **options))
        async with asyncio.timeout(HANG_SECONDS):
            while not run.done() and await committed(client) < COUNT:
                await asyncio.wait([run], timeout=0.05)
    await run


async def committed(client: Client) -> int:
    try:
        return sum(offset.offset for offset in (await client.admin.group_offsets("g")).values())
    except e.UnknownGroup:
        return 0


async def output(broker: FlyqBroker, count: int, topic: str = "out") -> list[bytes]:
    return sorted(value[:3] for value in await values(broker, topic, count))


def padded(size: int) -> Callable[[int], dict[str, Any]]:
    return lambda n: {"value": ALL[n].ljust(size)}


async def test_a_backlog_under_a_quota_is_split_into_transactions_that_fit(
    flyq_broker: FlyqBroker, client: Client
) -> None:
    await client.admin.alter_quota("client:w", {"bytes_in_per_second": 1_000_000})
    await work(client, padded(30_000), timeout_ms=2_000, concurrency=COUNT)
    assert await output(flyq_broker, COUNT) == ALL


async def test_a_slowed_run_gives_up_a_partition_and_stops_without_writing_all_its_output(
    flyq_broker: FlyqBroker, client: Client
) -> None:
    await client.admin.alter_quota("client:slow", {"bytes_in_per_second": 100_000})
    async with flyq.connect(flyq_broker.bootstrap_servers, client_id="slow", close_timeout_ms=2_000) as slow:
        producer = slow.producer(transactional_id="slow", transaction_timeout_ms=2_000)

        async def copy(record: ConsumerRecord) -> None:
            await producer.send("out", (record.value or b"").ljust(20_000), key=b"k")

        async with producer, slow.consumer("in", **GROUP) as consumer:
            run = asyncio.create_task(consumer.run(copy, exactly_once=producer, handle_sigterm=False))
            await values(flyq_broker, "out", 1)
            fast = asyncio.create_task(work(client, padded(3)))
            await until(lambda: slow.events.counts["partitions_revoked"])
        (outcome,) = await asyncio.gather(run, return_exceptions=True)
        assert outcome is None or isinstance(outcome, e.OutcomeUnknown)
    await fast
    assert await output(flyq_broker, COUNT) == ALL
    assert sum(len(value) > 3 for value in await values(flyq_broker, "out", COUNT)) < COUNT // 2


@pytest.mark.parametrize("options", [{}, DEAD])
async def test_output_that_never_fits_into_the_timeout(
    flyq_broker: FlyqBroker, client: Client, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    monkeypatch.setattr(rejections, "_TIMEOUTS_OF_LARGE_OUTPUT", 2)
    await client.admin.alter_quota("client:w", {"bytes_in_per_second": 200_000})
    large = padded(600_000)(100) | {"copies": 2}  # the second batch waits for the throttle time of the first
    run = work(client, lambda n: large if n == 100 else {}, timeout_ms=1_000, **options)
    if options:
        await run
        assert await output(flyq_broker, 1, "dead") == [b"100"]
        assert await output(flyq_broker, COUNT - 1) == ALL[:100] + ALL[101:]
    else:
        with pytest.raises(e.TransactionAborted, match=r"in-0 offset 50: .* raise transaction_timeout_ms"):
            await run


@pytest.mark.parametrize("bad", [{"key": None}, {"topic": "missing"}, {"topic": "__consumer_offsets"}])
async def test_rejected_records_are_dead_lettered_and_the_others_commit_once(
    flyq_broker: FlyqBroker, client: Client, bad: dict[str, Any]
) -> None:
    numbers, calls = [0, 50, 52, 54, 137, 199], []
    await work(client, lambda n: calls.append(n) or (bad if n in numbers else {}), **DEAD)
    assert await output(flyq_broker, len(numbers), "dead") == [ALL[n] for n in numbers]
    assert await output(flyq_broker, COUNT - len(numbers)) == [v for v in ALL if int(v) not in numbers]
    assert sorted(calls) == list(range(COUNT)), "the search calls no handler again"
    assert client.events.counts["dead_letter"] == len(numbers)


@pytest.mark.parametrize("options", [{}, {**DEAD, "dead_letter_topic": "keyed"}])
async def test_without_a_dead_letter_the_error_names_the_record(
    flyq_broker: FlyqBroker, client: Client, options: dict[str, Any]
) -> None:
    with pytest.raises(e.TransactionAborted, match="in-1 offset 68") as raised:
        await work(client, lambda n: {"key": None} if n == 137 else {}, **options)
    assert [raised.value.details[name] for name in ("topic", "partition", "offset")] == ["in", 1, 68]
    assert isinstance(raised.value.__cause__, e.RejectedByValidator)
    assert (await client.admin.group_offsets("g"))[flyq.TopicPartition("in", 1)].offset == 68
    await work(client, padded(3))
    assert await output(flyq_broker, COUNT) == ALL


@pytest.mark.parametrize("bad", [{"key": None}, {"topic": "missing"}, {"topic": "__consumer_offsets"}])
async def test_a_cause_that_rejects_every_record_writes_no_dead_letter(
    flyq_broker: FlyqBroker, client: Client, monkeypatch: pytest.MonkeyPatch, bad: dict[str, Any]
) -> None:
    monkeypatch.setattr(rejections, "MAX_CONTENT_REJECTIONS", 15)
    with pytest.raises(e.TransactionAborted, match=r"offset 0: .* too many records in a row"):
        await work(client, lambda _: bad, **DEAD)
    assert await committed(client) == 0 and not client.events.counts["dead_letter"]


async def test_losing_a_topic_that_the_run_has_written_to_is_not_blamed_on_a_record(
    flyq_broker: FlyqBroker, client: Client
) -> None:
    async with client.producer(transactional_id="p") as producer, client.consumer("in", **GROUP) as consumer:

        async def copy(record: ConsumerRecord) -> None:
            await producer.send("out", record.value, key=b"k")

        run = asyncio.create_task(consumer.run(copy, exactly_once=producer, **DEAD))
        await flyq_broker.aio.wait_for_group("g", "in", timeout=HANG_SECONDS)
        await client.admin.delete_topics(["out"])
        await flyq_broker.aio.send("in", b"200", partition=0)
        with pytest.raises((e.TransactionAborted, e.HandlerFailed), match="in-0 offset 100"):
            await asyncio.wait_for(run, HANG_SECONDS)
    assert await committed(client) == COUNT


async def test_a_handler_that_waited_for_buffer_space_does_not_start_after_its_partition_was_lost(
    flyq_broker: FlyqBroker, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exactly_once, "_MIN_READY_BYTES", 1)
    ends, unassigned = EndRequests(client), []
    ends.lose = "request"
    async with (
        client.producer(transactional_id="p", buffer_memory=4096) as producer,
        client.consumer("in", max_poll_interval_ms=1_000, **GROUP) as consumer,
    ):

        async def copy(record: ConsumerRecord) -> None:
            if (record.topic, record.partition) not in consumer.assignment:
                unassigned.append(record.offset)
            await producer.send("out", record.value, key=b"k")

        run = asyncio.create_task(consumer.run(copy, exactly_once=producer, concurrency=1, handle_sigterm=False))
        await until(lambda: client.events.counts["partitions_lost"])
        ends.lose = None
        assert await output(flyq_broker, COUNT) == ALL
    await run
    assert not unassigned
