"""`producer.transaction()` against a real broker: commits, aborts, offsets, fencing, unknown outcomes and misuse."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

import flyq
from flyq import Client, TopicPartition, codecs
from flyq.model import errors as e
from flyq.model.messages.transaction import AbortTransactionRequest, TransactionResponse
from flyq.protocol import apis
from flyq.testing import FlyqBroker
from tests.support.clients.fake_broker import FakeBroker
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.transactions.client import EndRequests, values, wait_for_slow_responses
from tests.support.waiting import until

IN = TopicPartition("in", 0)
MANUAL: dict[str, Any] = {"group_id": "g", "enable_auto_commit": False, "auto_offset_reset": "earliest"}


@pytest.fixture
async def client(flyq_broker: FlyqBroker, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    wait_for_slow_responses(monkeypatch)
    async with flyq.connect(flyq_broker.bootstrap_servers, retry_backoff_ms=5, retry_backoff_max_ms=50) as client:
        await client.admin.alter_group("g", {"heartbeat.interval.ms": 100})
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ["in", "out"]})
        async with client.producer() as producer:
            await producer.send_many("in", [b"0", b"1", b"2", b"3"])
        yield client


@pytest.fixture
async def producer(client: Client) -> AsyncIterator[flyq.Producer]:
    async with client.producer(transactional_id="p") as producer:
        yield producer


async def commit(producer: flyq.Producer, value: bytes) -> None:
    async with producer.transaction():
        await producer.send("out", value)


async def committed(consumer: flyq.Consumer) -> int | None:
    offset = (await consumer.committed(IN))[IN]
    return None if offset is None else offset.offset


def shorten_wait(client: Client) -> None:
    """Make the next commit give up waiting soon. Calling `restore_wait` undoes this."""
    assert client._cluster is not None
    client._cluster.settings = replace(client.settings, request_timeout_ms=50)


def restore_wait(client: Client) -> None:
    assert client._cluster is not None
    client._cluster.settings = client.settings


@pytest.mark.parametrize("compression", ["none", "zstd"])
async def test_every_way_of_sending_commits_or_aborts(
    flyq_broker: FlyqBroker, client: Client, compression: Any
) -> None:
    async def send(prefix: str) -> None:
        producer.send_nowait("out", prefix + "a")
        await producer.send("out", prefix + "b", key=b"k", headers={"h": b"v"})
        await producer.send_many("out", [prefix + "c", (b"k", prefix + "d")])
        await producer.send_and_wait("out", prefix + "e", partition=0)

    async with client.producer(
        transactional_id="p", value_serializer=codecs.text(), compression=compression
    ) as producer:
        async with producer.transaction() as first:
            await send("1")
            assert first.state == "open"
        with pytest.raises(KeyError):
            async with producer.transaction() as second:
                await send("2")
                unsent = producer.send_nowait("out", "2f")
                raise KeyError
        async with producer.transaction():
            await send("3")
    assert (first.state, second.state) == ("committed", "aborted")
    assert isinstance(unsent.exception(), e.TransactionAborted)
    assert await values(flyq_broker, "out", 10) == [f"{n}{letter}".encode() for n in "13" for letter in "abcde"]


async def test_an_empty_transaction_sends_no_request(client: Client, producer: flyq.Producer) -> None:
    ends = EndRequests(client)
    async with producer.transaction() as transaction:
        pass
    with pytest.raises(KeyError):
        async with producer.transaction():
            raise KeyError
    assert transaction.state == "committed" and ends.sent == []


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["rejected", "unknown topic", "caught", "send_many"])
async def test_a_failed_send_aborts_even_if_ignored(
    flyq_broker: FlyqBroker, client: Client, producer: flyq.Producer, failure: str
) -> None:
    await flyq_broker.aio.create_topic("keyed", configs={"cleanup.policy": "compact"})
    with pytest.raises(e.TransactionAborted) as raised:
        async with producer.transaction():
            await producer.send_and_wait("out", b"lost")
            if failure == "caught":
                with pytest.raises(e.InvalidRecord):
                    await producer.send("out", "text")  # type: ignore[arg-type]
            elif failure == "send_many":
                await producer.send_many("out", [b"lost", 5])  # type: ignore[list-item]
            else:
                producer.send_nowait("keyed" if failure == "rejected" else "missing", b"no key")
    expected = {"rejected": e.KeyRequired, "unknown topic": e.UnknownTopic}.get(failure, e.InvalidRecord)
    assert isinstance(raised.value.__cause__, expected)
    await commit(producer, b"next")
    assert await values(flyq_broker, "out", 1) == [b"next"]


async def test_a_commit_includes_sends_that_wait_for_buffer_space(flyq_broker: FlyqBroker, client: Client) -> None:
    async with client.producer(transactional_id="p", buffer_memory=2048) as producer:
        with pytest.raises(KeyError):
            async with producer.transaction():
                aborted = [asyncio.create_task(producer.send("out", b"a" * 1000)) for _ in range(8)]
                await asyncio.sleep(0)
                raise KeyError
        async with producer.transaction():
            sends = [asyncio.create_task(producer.send("out", b"c" * 1000)) for _ in range(8)]
    await asyncio.gather(*sends)
    assert isinstance((await asyncio.gather(*aborted, return_exceptions=True))[-1], e.TransactionAborted)
    assert await values(flyq_broker, "out", 8) == [b"c" * 1000] * 8


@pytest.mark.slow
@pytest.mark.parametrize("member", [True, False])
async def test_offsets_commit_with_the_records_and_an_abort_rewinds(
    flyq_broker: FlyqBroker, client: Client, producer: flyq.Producer, member: bool
) -> None:
    async def copy_one(fail: bool = False) -> None:
        record = await consumer.getone()
        async with producer.transaction() as transaction:
            await producer.send_and_wait("out", record.value)
            if fail:
                raise KeyError
            transaction.add_offsets(consumer)

    async with client.consumer("in", **MANUAL) if member else client.consumer(partitions=[IN], **MANUAL) as consumer:
        await copy_one()
        with pytest.raises(KeyError):
            await copy_one(fail=True)
        assert await committed(consumer) == await consumer.position(IN) == 1
        with pytest.raises(e.UsageError, match="rewound the consumer"):
            async with producer.transaction() as transaction:
                transaction.add_offsets(consumer)
                await producer.send("out", b"1")
        await copy_one()
        await copy_one()
        assert await committed(consumer) == 3
        async with producer.transaction() as transaction:
            transaction.add_offsets(consumer, {IN: 4})
        assert await committed(consumer) == 4
    assert await values(flyq_broker, "out", 3) == [b"0", b"1", b"2"]


async def test_an_abort_before_the_first_add_offsets_skips_nothing(client: Client, producer: flyq.Producer) -> None:
    async with client.consumer("in", **MANUAL) as consumer:
        consumer.seek(IN, 1)
        await consumer.getone()
        with pytest.raises(KeyError):
            async with producer.transaction():
                raise KeyError
        await consumer.getone()
        with pytest.raises(e.TransactionAborted, match="earlier transaction"):
            async with producer.transaction() as transaction:
                transaction.add_offsets(consumer)
        assert await committed(consumer) is None and (await consumer.getone()).offset == 1


async def test_a_cancellation_aborts(flyq_broker: FlyqBroker, client: Client, producer: flyq.Producer) -> None:
    written = asyncio.Event()

    async def work() -> None:
        async with producer.transaction() as transaction:
            transaction.add_offsets(consumer)
            await producer.send_and_wait("out", (await consumer.getone()).value)
            written.set()
            await asyncio.Event().wait()

    async with client.consumer("in", **MANUAL) as consumer:
        task = asyncio.create_task(work())
        await written.wait()
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() and await consumer.position(IN) == 0
    await commit(producer, b"next")
    assert await values(flyq_broker, "out", 1) == [b"next"]


async def test_a_removed_member_commits_nothing(
    flyq_broker: FlyqBroker, client: Client, producer: flyq.Producer
) -> None:
    async with client.consumer("in", **MANUAL) as consumer:
        with pytest.raises(e.TransactionAborted):
            async with producer.transaction() as transaction:
                transaction.add_offsets(consumer)
                await producer.send_and_wait("out", (await consumer.getone()).value)
                await client.admin.remove_group_members("g")
                await until(lambda: client.events.counts["partitions_lost"])
        assert (await consumer.getone()).offset == 0
    await commit(producer, b"next")
    assert await values(flyq_broker, "out", 1) == [b"next"]


@pytest.mark.slow
async def test_a_revocation_waits_for_the_commit(client: Client, producer: flyq.Producer) -> None:
    async with client.consumer("in", **MANUAL) as consumer:
        async with producer.transaction() as transaction:
            transaction.add_offsets(consumer)
            await producer.send("out", (await consumer.getone()).value)
            await consumer.subscribe("out")
            await until(lambda: IN not in consumer.assignment)
        await until(lambda: client.events.counts["partitions_revoked"])
        assert await committed(consumer) == 1


@pytest.mark.slow
async def test_a_conflicting_offset_aborts(flyq_broker: FlyqBroker, client: Client, producer: flyq.Producer) -> None:
    async with client.consumer(partitions=[IN], **MANUAL) as mine, client.consumer(partitions=[IN], **MANUAL) as other:
        await other.commit({IN: 2})
        with pytest.raises(e.TransactionAborted, match="OffsetConflict"):
            async with producer.transaction() as transaction:
                transaction.add_offsets(mine)
                await producer.send("out", (await mine.getone()).value)
        assert await committed(other) == 2
    await commit(producer, b"next")
    assert await values(flyq_broker, "out", 1) == [b"next"]


@pytest.mark.slow
@pytest.mark.parametrize("by", ["newer producer", "operator"])
async def test_a_fenced_producer_stays_fenced(
    flyq_broker: FlyqBroker, client: Client, producer: flyq.Producer, by: str
) -> None:
    successor = client.producer(transactional_id="p")
    with pytest.raises(e.FencedProducer, match=by):
        async with producer.transaction():
            await producer.send_and_wait("out", b"lost")
            if by == "operator":
                assert client._cluster is not None
                request = AbortTransactionRequest(b"p")
                await client._cluster.request_any_broker(apis.ABORT_TRANSACTION, request, TransactionResponse)
            else:
                await commit(successor, b"first")
    with pytest.raises(e.FencedProducer, match=by):
        await commit(producer, b"lost")
    await commit(successor, b"last")
    expected = [b"last"] if by == "operator" else [b"first", b"last"]
    assert await values(flyq_broker, "out", len(expected)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("sends_again", [False, True])
async def test_a_producer_continues_after_a_timeout(flyq_broker: FlyqBroker, client: Client, sends_again: bool) -> None:
    async with client.producer(transactional_id="p", transaction_timeout_ms=100) as producer:
        with pytest.raises(e.TransactionAborted) as raised:
            async with producer.transaction():
                await producer.send("out", b"lost")
                await producer.flush()
                await flyq_broker.aio.send("out", b"plain")
                await values(flyq_broker, "out", 1)  # readable only once the transaction has ended
                if sends_again:
                    await producer.send_and_wait("out", b"lost")
        assert raised.value.details["cause"] == "timeout"
        # Raise the timeout, which a slow machine would exceed again. That needs the epoch from after the abort.
        driver = producer._writer.driver  # type: ignore[attr-defined]
        await driver.ready(HANG_SECONDS)
        driver._transaction_timeout_ms, driver.state.request = LONG_MS, "init"
        await commit(producer, b"next")
    assert await values(flyq_broker, "out", 2) == [b"plain", b"next"]


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["request", "response"])
async def test_an_unconfirmed_commit_is_retried_until_it_is_known(
    flyq_broker: FlyqBroker, client: Client, producer: flyq.Producer, lost: str
) -> None:
    ends = EndRequests(client)
    async with client.consumer(partitions=[IN], **MANUAL) as consumer:
        with pytest.raises(e.OutcomeUnknown):
            async with producer.transaction() as transaction:
                transaction.add_offsets(consumer)
                await producer.send_and_wait("out", (await consumer.getone()).value)
                ends.lose = lost
                shorten_wait(client)
        with pytest.raises(e.OutcomeUnknown):
            await commit(producer, b"refused")
        restore_wait(client)
        assert transaction.state == "unknown" and await consumer.getmany() == {}
        with pytest.raises(e.OutcomeUnknown):
            await consumer.commit()
        await until(lambda: ends.lost)
        ends.lose = None
        async with producer.transaction() as following:
            assert transaction.state == "committed"
            following.add_offsets(consumer)
            await producer.send("out", (await consumer.getone()).value)
        assert await committed(consumer) == 2
    assert await values(flyq_broker, "out", 2) == [b"0", b"1"]


async def test_an_outcome_that_cannot_be_learned_stops_producer_and_consumer(
    client: Client, producer: flyq.Producer
) -> None:
    async def fence_after_the_commit() -> None:
        await until(lambda: ends.lost)
        ends.lose = "request"
        async with client.producer(transactional_id="p"):
            ends.lose = None

    ends = EndRequests(client)
    ends.lose = "response"
    async with client.consumer("in", **MANUAL) as consumer:
        fencing = asyncio.create_task(fence_after_the_commit())
        with pytest.raises(e.OutcomeUnknown, match="can no longer be determined"):
            async with producer.transaction() as transaction:
                transaction.add_offsets(consumer)
                await producer.send("out", (await consumer.getone()).value)
        await fencing
        assert transaction.state == "unknown" and await committed(consumer) == 1
        for call in (consumer.getone(), commit(producer, b"refused")):
            with pytest.raises(e.OutcomeUnknown):
                await call


async def test_closing_aborts_the_open_transaction(flyq_broker: FlyqBroker, client: Client) -> None:
    producer = client.producer(transactional_id="p", transaction_timeout_ms=LONG_MS)
    with pytest.raises(e.ClientClosed):
        async with producer.transaction():
            await producer.send_and_wait("out", b"lost")
            await producer.aclose(LONG_MS)
    await flyq_broker.aio.send("out", b"plain")
    assert await values(flyq_broker, "out", 1) == [b"plain"]


async def test_misuse_names_the_cause(client: Client, producer: flyq.Producer) -> None:
    settings: dict[str, Any]
    for settings, cause in (
        ({"acks": 1}, "acks='all'"),
        ({"enable_idempotence": False}, "enable_idempotence"),
        ({"transactional_id": ""}, "1 to 1024 bytes"),
        ({"transaction_timeout_ms": 0}, "transaction_timeout_ms"),
    ):
        with pytest.raises(e.UsageError, match=cause):
            client.producer(**{"transactional_id": "q"} | settings)
    with pytest.raises(e.InvalidTransactionTimeout):
        await client.producer(transactional_id="q", transaction_timeout_ms=2**31 - 1).__aenter__()
    with pytest.raises(e.UsageError, match="pass transactional_id"):
        client.producer().transaction()
    for send in (producer.send("out", b"v"), producer.send_and_wait("out", b"v"), producer.send_many("out", [b"v"])):
        with pytest.raises(e.UsageError, match="sends only inside"):
            await send
    async with producer.transaction() as transaction:
        with pytest.raises(e.UsageError, match="nested or concurrent"):
            await commit(producer, b"v")
        with pytest.raises(e.UsageError, match="requires a consumer group"):
            transaction.add_offsets(client.consumer("in"))
        with pytest.raises(e.UsageError, match=r"must be a flyq\.Consumer"):
            transaction.add_offsets({IN: 1})  # type: ignore[arg-type]
        async with client.consumer(partitions=[IN], group_id="g") as consumer:
            with pytest.raises(e.UsageError, match="enable_auto_commit=False"):
                transaction.add_offsets(consumer)
        async with FakeBroker() as other, flyq.connect(other.address) as far, far.consumer(**MANUAL) as consumer:
            with pytest.raises(e.UsageError, match="cannot span clusters"):
                transaction.add_offsets(consumer)
    with pytest.raises(e.UsageError, match="inside the transaction"):
        transaction.add_offsets(consumer)
    with pytest.raises(e.UsageError, match="only once"):
        await transaction.__aenter__()


async def test_a_task_of_an_aborted_block_cannot_send_in_the_next_transaction(
    flyq_broker: FlyqBroker, producer: flyq.Producer
) -> None:
    async def send_later() -> None:
        await go.wait()
        await producer.send("out", b"of the aborted block")

    go = asyncio.Event()
    with pytest.raises(KeyError):
        async with producer.transaction():
            left_behind = asyncio.create_task(send_later())  # as by a `gather` in which another task fails
            raise KeyError
    async with producer.transaction():
        go.set()
        await asyncio.wait([left_behind])
        await producer.send("out", b"next")
    assert await values(flyq_broker, "out", 1) == [b"next"]
    assert isinstance(left_behind.exception(), e.TransactionAborted)


async def test_entering_the_producer_keeps_its_open_transaction(
    flyq_broker: FlyqBroker, client: Client, producer: flyq.Producer
) -> None:
    ends = EndRequests(client)
    async with producer.transaction():
        await producer.send_and_wait("out", b"v")
        await producer.__aenter__()
    assert ends.sent and await values(flyq_broker, "out", 1) == [b"v"]


async def test_a_transaction_that_cannot_begin_rewinds_too(
    client: Client, producer: flyq.Producer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(seconds: float) -> None:
        raise e.RequestTimedOut

    async with client.consumer(partitions=[IN], **MANUAL) as consumer:
        async with producer.transaction() as transaction:
            transaction.add_offsets(consumer)
        record = await consumer.getone()
        monkeypatch.setattr(producer._writer.driver, "ready", time_out)  # type: ignore[attr-defined]
        with pytest.raises(e.RequestTimedOut):
            await commit(producer, b"v")
        assert (await consumer.getone()).offset == record.offset


async def test_offsets_of_records_from_before_a_rewind_are_refused(client: Client, producer: flyq.Producer) -> None:
    async with client.consumer(partitions=[IN], **MANUAL) as consumer:
        failed, filtered = await consumer.getone(), await consumer.getone()
        with pytest.raises(KeyError):
            async with producer.transaction() as transaction:
                transaction.add_offsets(consumer, {IN: failed.offset + 1})
                raise KeyError
        with pytest.raises(e.UsageError, match="has rewound"):
            async with producer.transaction() as transaction:
                transaction.add_offsets(consumer, {IN: filtered.offset + 1})
        assert await committed(consumer) is None
        consumer.seek(IN, filtered.offset)  # skips the failed record on purpose
        async with producer.transaction() as transaction:
            transaction.add_offsets(consumer, {IN: filtered.offset})
        assert await committed(consumer) == filtered.offset
