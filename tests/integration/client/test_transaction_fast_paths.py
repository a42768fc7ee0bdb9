"""The fast paths of transactional sends. They begin only after several sends, so each test sends a series."""

import asyncio
import sys
from contextlib import suppress

import pytest

import flyq
from flyq.client.producer.transactions.writer import TransactionalWriter
from flyq.errors import FencedProducer, FlyqError, RecordTooLarge, TransactionAborted, UsageError

pytestmark = pytest.mark.slow

COUNT = 2_000


@pytest.fixture
def address(flyq_broker):
    flyq_broker.create_topic("out", 1, configs={"max.message.bytes": 10_000})
    return flyq_broker.bootstrap_servers


@pytest.fixture
def slow_sends(monkeypatch):
    """The number of records that have not taken a fast path."""

    def counting(method):
        def call(*args):
            calls.append(None)
            return method(*args)

        return call

    calls = []
    monkeypatch.setattr(TransactionalWriter, "_open_transaction", counting(TransactionalWriter._open_transaction))
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)
    return calls


def series(name):
    return [b"%b %d" % (name, number) for number in range(COUNT)]


def stored(broker):
    return [record.value for record in broker.read_records("out")]


async def test_series_commit_and_abort_with_their_transactions(flyq_broker, address, slow_sends):
    async with flyq.connect(address) as client, client.producer(transactional_id="t") as producer:
        for name in (b"first", b"aborted", b"last"):
            slow_sends.clear()
            async with producer.transaction() as transaction:
                await producer.send_and_wait("out", name)
                for value in series(name):
                    await producer.send("out", value)
                assert len(slow_sends) < COUNT
                if name == b"aborted":
                    transaction.abort()
                    with pytest.raises(TransactionAborted):
                        await producer.send("out", b"after the abort")
            with pytest.raises(UsageError):
                await producer.send("out", b"outside")
    assert stored(flyq_broker) == [b"first", *series(b"first"), b"last", *series(b"last")]


@pytest.mark.parametrize("mistake", ["too large", "not awaited"])
async def test_a_mistake_after_a_series_aborts_it(flyq_broker, address, mistake):
    async with flyq.connect(address) as client, client.producer(transactional_id="t") as producer:
        with pytest.raises(TransactionAborted if mistake == "too large" else UsageError):
            async with producer.transaction():
                await producer.send_and_wait("out", b"")
                for value in series(b""):
                    await producer.send("out", value)
                if mistake == "not awaited":
                    producer.send("out", b"").close()
                else:
                    with suppress(RecordTooLarge):
                        await producer.send("out", bytes(20_000))
                    await producer.send("out", b"")
                    pytest.fail("a failed transaction has accepted a record")
    assert not stored(flyq_broker)


async def test_a_task_of_an_aborted_block_cannot_join_the_next_series(flyq_broker, address):
    async def late():
        while not is_done:
            await asyncio.sleep(0)
            with pytest.raises((TransactionAborted, UsageError)):
                await producer.send("out", b"late")

    is_done = False
    async with flyq.connect(address) as client, client.producer(transactional_id="t") as producer:
        async with producer.transaction() as transaction:
            task = asyncio.create_task(late())
            transaction.abort()
        async with producer.transaction():
            for value in series(b""):
                await producer.send("out", value)
        is_done = True
        await task
    assert stored(flyq_broker) == series(b"")


def test_blocking_series_commit_and_abort_with_their_transactions(flyq_broker, address, slow_sends):
    with flyq.sync.connect(address) as client, client.producer(transactional_id="t") as producer:
        for name in (b"first", b"aborted", b"last"):
            with producer.transaction() as transaction:
                producer.send_and_wait("out", name)
                slow_sends.clear()
                for value in series(name):
                    producer.send("out", value)
                if name == b"aborted":
                    transaction.abort()
            assert name == b"aborted" or len(slow_sends) < COUNT
            with pytest.raises(UsageError):
                producer.send("out", b"outside")
    assert stored(flyq_broker) == [b"first", *series(b"first"), b"last", *series(b"last")]


@pytest.mark.parametrize("cause", ["too large", "fenced"])
def test_a_failure_in_a_blocking_series_completes_every_delivery(flyq_broker, address, cause):
    deliveries = []
    with flyq.sync.connect(address) as client, client.producer(transactional_id="t") as producer:
        with pytest.raises(TransactionAborted if cause == "too large" else FencedProducer), producer.transaction():
            producer.send_and_wait("out", b"")
            if cause == "fenced":
                with client.producer(transactional_id="t") as newer, newer.transaction():
                    pass
            else:
                producer.send("out", bytes(20_000))
            deliveries += [producer.send("out", value) for value in series(b"")]
        assert all(isinstance(delivery.exception(), FlyqError) for delivery in deliveries)
    assert len(deliveries) == COUNT and not stored(flyq_broker)
