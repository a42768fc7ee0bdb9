"""A rebalance listener that raises."""

import asyncio
import itertools

import pytest

import flyq
from flyq import TopicPartition
from flyq.errors import ListenerFailed, UsageError
from flyq.testing import FlyqBroker
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

EAGER = {"auto_commit_interval_ms": 10}
_numbers = itertools.count()


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as broker:
        with flyq.sync.connect(broker.bootstrap_servers) as client, client.producer() as producer:
            for topic in ("a", "b"):
                broker.create_topic(topic)
                producer.send_many(topic, [(b"k", b"v")] * 3)
        yield broker


@pytest.fixture
async def client(broker):
    async with flyq.connect(broker.bootstrap_servers) as client:
        yield client


@pytest.fixture
def group():
    return f"g{next(_numbers)}"


class FailsFor:
    def __init__(self, topic):
        self.topic, self.revoked = topic, []

    def on_partitions_assigned(self, partitions):
        if TopicPartition(self.topic, 0) in partitions:
            raise OSError("no state")

    def on_partitions_revoked(self, partitions):
        self.revoked += partitions


async def committed(client, group):
    return {tp.topic: each.offset for tp, each in (await client.admin.group_offsets(group)).items() if each.offset}


class CannotSave:
    def on_partitions_revoked(self, partitions):
        raise OSError("no space")


@pytest.mark.parametrize("closes", ["consumer", "client"])
async def test_closing_raises_a_failed_revocation_once_and_commits_nothing(broker, client, group, closes):
    async with flyq.connect(broker.bootstrap_servers) as own:
        consumer = own.consumer("a", group_id=group, listener=CannotSave(), auto_commit_interval_ms=3_600_000)
        await consumer.start()
        assert [(await consumer.getone()).offset for _ in range(2)] == [0, 1]
        with pytest.raises(ListenerFailed, match="no space"):
            await (consumer if closes == "consumer" else own).aclose()
    assert not await committed(client, group)


@pytest.mark.parametrize("closes", ["block", "consumer", "client"])
def test_blocking_closing_raises_a_failed_revocation(broker, group, closes):
    with flyq.sync.connect(broker.bootstrap_servers) as client, flyq.sync.timeout(HANG_SECONDS):
        consumer = client.consumer("a", group_id=group, listener=CannotSave())
        with pytest.raises(ListenerFailed, match="no space"), consumer:
            consumer.getone()
            if closes != "block":
                (consumer if closes == "consumer" else client).close()


READS = {
    "iteration": lambda consumer: anext(aiter(consumer)),
    "getmany": lambda consumer: consumer.getmany(timeout_ms=HANG_SECONDS * 1000),
    "batches": lambda consumer: anext(consumer.batches()),
    "run": lambda consumer: consumer.run(lambda _: pytest.fail("a record was handled")),
}


@pytest.mark.parametrize("read", READS)
async def test_every_read_raises(client, group, read):
    listener = FailsFor("a")
    async with (
        asyncio.timeout(HANG_SECONDS),
        client.consumer("a", group_id=group, listener=listener, **EAGER) as each,
    ):
        for _ in range(2):
            with pytest.raises(ListenerFailed, match="no state") as raised:
                await READS[read](each)
    assert isinstance(raised.value.__cause__, OSError)
    assert raised.value.details == {"method": "on_partitions_assigned", "partitions": ["a-0"]}
    assert not listener.revoked and not await committed(client, group)


@pytest.mark.parametrize("read", READS)
def test_every_blocking_read_raises(broker, group, read):
    reads = READS | {"iteration": lambda each: next(iter(each)), "batches": lambda each: next(each.batches())}
    with flyq.sync.connect(broker.bootstrap_servers) as client, flyq.sync.timeout(HANG_SECONDS):
        with (
            pytest.raises(ListenerFailed),
            client.consumer("a", group_id=group, listener=FailsFor("a"), **EAGER) as c,
        ):
            reads[read](c)
        assert not any(each.offset for each in client.admin.group_offsets(group).values())


@pytest.mark.parametrize("fails", [False, True])
async def test_a_seek_is_committed_only_if_the_listener_succeeds(client, group, fails):
    class Seeks:
        async def on_partitions_assigned(self, partitions):
            consumer.seek(partitions[0], 2)
            await consumer.commit()
            if fails:
                raise OSError

    async with client.consumer("a", group_id=group, listener=Seeks(), **EAGER) as consumer:
        [read] = await asyncio.gather(consumer.getone(), return_exceptions=True)
        await consumer.aclose()
    assert isinstance(read, ListenerFailed) == fails
    assert await committed(client, group) == ({} if fails else {"a": 2})


async def test_a_later_failure_ends_an_iteration_and_keeps_its_progress(client, group, caplog):
    listener, seen = FailsFor("b"), []
    with pytest.raises(ListenerFailed):
        async with client.consumer("a", group_id=group, listener=listener, **EAGER) as consumer:
            async for record in consumer:
                seen.append(record.offset)
                await consumer.subscribe("a", "b")
                await until(lambda: "no state" in caplog.text)
    assert seen == [0] and await committed(client, group) == {"a": 1}
    assert listener.revoked == [TopicPartition("a", 0)]


async def test_a_failed_revocation_wakes_a_waiting_read(client, group):
    options = EAGER | {"auto_offset_reset": "latest"}
    async with client.consumer("a", "b", group_id=group, listener=CannotSave(), **options) as consumer:
        await consumer.subscribe("b")
        with pytest.raises(ListenerFailed, match="on_partitions_revoked"):
            await asyncio.wait_for(consumer.getone(), HANG_SECONDS)


class Yields:
    def on_partitions_assigned(self, partitions):
        yield


@pytest.mark.parametrize(("listener", "message"), [(print, "none of the methods"), (Yields(), "`yield`")])
async def test_a_listener_that_would_never_run_is_refused(client, listener, message):
    with pytest.raises(UsageError, match=message):
        client.consumer("a", group_id="g", listener=listener)


@pytest.mark.parametrize("listener", [print, Yields()])
def test_the_blocking_client_refuses_it_too(broker, listener):
    with flyq.sync.connect(broker.bootstrap_servers) as client, pytest.raises(UsageError, match="listener"):
        client.consumer("a", group_id="g", listener=listener)
