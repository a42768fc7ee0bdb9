"""What happens to handlers and commits when a `run` ends."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

import flyq
import flyq.sync
from flyq import Client, ConsumerRecord, Retry, TopicPartition
from flyq import errors as e
from flyq.testing import FlyqBroker
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

JOBS = TopicPartition("jobs", 0)
GROUP: dict[str, Any] = {"group_id": "g", "auto_offset_reset": "earliest"}
DEAD: dict[str, Any] = {"dead_letter_topic": "dead", "retry": Retry(1)}
LONG_MS = 3_600_000


@pytest.fixture(autouse=True)
async def one_record(client: Client) -> None:
    await client.producer().send_and_wait("jobs", b"v")


async def run_one(consumer: flyq.Consumer, **options: Any) -> None:
    run: asyncio.Task[None] = asyncio.create_task(consumer.run(lambda _: run.cancel(), concurrency=1, **options))
    with pytest.raises(asyncio.CancelledError):
        await asyncio.wait_for(run, HANG_SECONDS)


async def test_manual_commits_resume_after_a_run(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.client.group.run.runner._COMMIT_SECONDS", HANG_SECONDS)
    async with client.consumer("jobs", enable_auto_commit=False, auto_commit_interval_ms=10, **GROUP) as consumer:
        await run_one(consumer)
        await client.producer().send_and_wait("jobs", b"v")
        assert (await consumer.getone()).offset == 1
        await consumer.getmany(timeout_ms=50)
    assert (await client.admin.group_offsets("g"))[JOBS].offset == 1


@pytest.mark.parametrize("then", ["close", "poll", "seek"])
async def test_a_failed_last_commit_is_retried_until_the_application_takes_over(client: Client, then: str) -> None:
    async with client.consumer("jobs", enable_auto_commit=False, auto_commit_interval_ms=LONG_MS, **GROUP) as consumer:
        consumer._session.committer.refusal = e.RequestTimedOut("no response")
        await run_one(consumer)
        consumer._session.committer.refusal = None
        if then == "poll":
            await consumer.getmany()
        elif then == "seek":
            consumer.seek(JOBS, 0)
    assert (JOBS in await client.admin.group_offsets("g")) == (then == "close")


@pytest.mark.parametrize("is_member", [True, False])
async def test_a_run_cannot_read_its_dead_letter_topic(client: Client, is_member: bool) -> None:
    async def handle(record):
        with pytest.raises(e.UsageError, match="is read by this consumer"):
            await (consumer.subscribe("jobs", "dead") if is_member else consumer.assign([JOBS, ("dead", 0)]))
        refusals.append(record.offset)
        await consumer.aclose()

    refusals = []
    async with (
        client.consumer("jobs", **GROUP) if is_member else client.consumer(partitions=[JOBS], **GROUP) as consumer
    ):
        with pytest.raises(e.UsageError, match="is read by this consumer"):
            await consumer.run(handle, dead_letter_topic="jobs")
        await consumer.run(handle, dead_letter_topic="dead")
    assert refusals


@pytest.mark.parametrize("new_producer", [False, True])
@pytest.mark.parametrize("kind", ["consumer", "worker"])
async def test_closing_a_sync_client_writes_no_dead_letter(
    client: Client, flyq_broker: FlyqBroker, kind: str, new_producer: bool
) -> None:
    def work() -> None:
        def handle(record: ConsumerRecord) -> None:
            closing.start()
            blocking._connection.run("test", reader._inner._runner._stopping.wait)
            (blocking.producer() if new_producer else producer).send_and_wait("out", b"v")

        with flyq.sync.connect(flyq_broker.bootstrap_servers, close_timeout_ms=HANG_SECONDS * 1000) as blocking:
            producer, closing = blocking.producer(), threading.Thread(target=blocking.close)
            reader = blocking.worker("jobs", group_id="g") if kind == "worker" else blocking.consumer("jobs", **GROUP)
            try:
                reader.run(handle, shutdown_timeout_ms=HANG_SECONDS * 1000, **DEAD)
            finally:
                closing.join()

    await client.admin.create_topics(["out"])
    [outcome] = await asyncio.gather(asyncio.to_thread(work), return_exceptions=True)
    assert not await flyq_broker.aio.read_records("dead")
    assert isinstance(outcome, e.HandlerFailed) if new_producer else outcome is None
    assert (await client.admin.group_lag("g"))[JOBS].records == int(new_producer)


async def test_an_interrupted_sync_close_still_flushes(client: Client, flyq_broker: FlyqBroker) -> None:
    def work() -> int:
        def handle(record: ConsumerRecord) -> None:
            started.set()
            interrupted.wait(HANG_SECONDS)

        started, interrupted = threading.Event(), threading.Event()
        with flyq.sync.connect(flyq_broker.bootstrap_servers, close_timeout_ms=HANG_SECONDS * 1000) as blocking:
            producer = blocking.producer(linger_ms=60_000, delivery_timeout_ms=LONG_MS)
            delivery = producer.send("out", b"v")
            consumer = blocking.consumer("jobs", **GROUP)
            running = threading.Thread(target=lambda: consumer.run(handle, shutdown_timeout_ms=LONG_MS))
            running.start()
            assert started.wait(HANG_SECONDS)
            while not consumer._inner._closing:
                with pytest.raises(TimeoutError), flyq.sync.timeout(0.05):
                    blocking.close()
            interrupted.set()
            running.join()
            with flyq.sync.timeout(30):  # less than the linger
                return delivery.result().offset

    await client.admin.create_topics(["out"])
    assert await asyncio.to_thread(work) == 0


@pytest.mark.parametrize("options", [{}, {"shutdown_timeout_ms": LONG_MS}])
async def test_closing_waits_for_a_raised_shutdown_timeout(flyq_broker: FlyqBroker, options: dict[str, Any]) -> None:
    async def handle(record: ConsumerRecord) -> None:
        steps.append("started")
        await until(lambda: consumer._runner._stopping.is_set())
        await asyncio.sleep(0.1 if options else 4)
        steps.append("finished")

    steps: list[str] = []
    async with flyq.connect(flyq_broker.bootstrap_servers, close_timeout_ms=20) as client:
        async with client.consumer("jobs", **GROUP) as consumer:
            run = asyncio.create_task(consumer.run(handle, **options))
            await until(lambda: steps)
        await run
    assert ("finished" in steps) == bool(options)


@pytest.mark.parametrize("sync", [False, True])
async def test_a_handler_that_closes_its_consumer_does_not_wait_for_itself(flyq_broker: FlyqBroker, sync: bool) -> None:
    def work() -> bool:
        with flyq.sync.connect(flyq_broker.bootstrap_servers, close_timeout_ms=20) as client:
            consumer = client.consumer("jobs", **GROUP)
            consumer.run(lambda _: consumer.close(), shutdown_timeout_ms=HANG_SECONDS * 1000)
            return consumer.is_closed

    async with asyncio.timeout(HANG_SECONDS):
        if sync:
            assert await asyncio.to_thread(work)
            return
        client = flyq.connect(flyq_broker.bootstrap_servers, close_timeout_ms=20)
        async with client, client.consumer("jobs", **GROUP) as consumer:
            await consumer.run(lambda _: consumer.aclose(), shutdown_timeout_ms=HANG_SECONDS * 1000)
            assert consumer.is_closed
