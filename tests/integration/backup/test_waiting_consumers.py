"""A consumer that waits at a standby stops no restore, and starts at its group's offset after the failover."""

import asyncio
import contextlib
from functools import partial

import aiokafka
import confluent_kafka
import kafka
import pytest

import flyq
from flyq import errors
from flyq.backup.restoring.execution import RestoreRun
from flyq.broker.services.coordination import groups, withheld_offsets
from flyq.client.bulk.remote import Remote
from tests.support.backup.applications import application, java_application
from tests.support.backup.backups import ORDERS, produce
from tests.support.kafka.listener import kafka_broker
from tests.support.waiting import until

pytestmark = pytest.mark.slow


class Sites:
    def __init__(self, path, primary, standby, kafka_address):
        self.path, self.primary, self.standby, self.kafka_address = path, primary, standby, kafka_address
        self.offset_fetches = 0
        self.topics = ["orders"]

    async def follow(self, **options):
        await self.primary.admin.create_backup(self.path, **options)
        await self.standby.admin.restore_backup(self.path, standby=True)

    async def next_offset_fetch(self):
        before = self.offset_fetches
        await until(lambda: self.offset_fetches > before, "a consumer asks for its offsets")

    async def has_members(self):
        return any(group.members for group in (await Remote(self.standby).metadata()).groups)


@pytest.fixture
async def sites(tmp_path, monkeypatch):
    def counted(*arguments, original=withheld_offsets.withheld_topics, **options):
        sites.offset_fetches += 1
        return original(*arguments, **options)

    for module in groups, withheld_offsets:
        monkeypatch.setattr(module, "withheld_topics", counted)
    async with (
        kafka_broker(tmp_path / "primary") as first,
        kafka_broker(tmp_path / "standby") as second,
        flyq.connect(first.address) as primary,
        flyq.connect(second.address) as standby,
    ):
        sites = Sites(tmp_path / "backup", primary, standby, second.kafka_address)
        await primary.admin.create_topics(["orders"])
        await produce(primary, "abc")
        await primary.admin.reset_group_offsets("billing", {ORDERS: 1})
        await sites.follow()
        yield sites


async def native(sites, offsets, stop, *, assign=False):
    async with sites.standby.consumer(*sites.topics * (not assign), group_id="billing") as consumer:
        if assign:
            await consumer.assign([ORDERS])
        while not stop.is_set():
            offsets += [
                record.offset for batch in (await consumer.getmany(timeout_ms=100)).values() for record in batch
            ]


async def librdkafka(sites, offsets, stop, *, assign=False, **settings):
    def consume():
        with confluent_kafka.Consumer(
            {"bootstrap.servers": sites.kafka_address, "group.id": "billing"} | settings
        ) as consumer:
            if assign:
                consumer.assign([confluent_kafka.TopicPartition(*ORDERS)])
            else:
                consumer.subscribe(sites.topics)
            while not stop.is_set():
                offsets.extend(message.offset() for message in consumer.consume(timeout=0.1) if not message.error())

    await asyncio.to_thread(consume)


async def kafka_python(sites, offsets, stop):
    def consume():
        with contextlib.closing(
            kafka.KafkaConsumer("orders", bootstrap_servers=sites.kafka_address, group_id="billing")
        ) as consumer:
            while not stop.is_set():
                offsets.extend(record.offset for batch in consumer.poll(100).values() for record in batch)

    await asyncio.to_thread(consume)


async def aio_kafka(sites, offsets, stop):
    async with aiokafka.AIOKafkaConsumer(
        "orders", bootstrap_servers=sites.kafka_address, group_id="billing"
    ) as consumer:
        while not stop.is_set():
            offsets += [
                record.offset for batch in (await consumer.getmany(timeout_ms=100)).values() for record in batch
            ]


@contextlib.asynccontextmanager
async def running(consume, sites):
    """Yield the list of the offsets that the consumer has read."""
    offsets, stop = [], asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(consume(sites, offsets, stop))
        try:
            yield offsets
        finally:
            stop.set()


def after_each(monkeypatch, step, event):
    async def method(*arguments, original=getattr(RestoreRun, step)):  # noqa: B008
        await original(*arguments)
        await event()

    monkeypatch.setattr(RestoreRun, step, method)


@pytest.mark.parametrize(
    ("consume", "is_member"),
    [
        pytest.param(native, True, id="flyq"),
        pytest.param(partial(native, assign=True), False, id="flyq-assign"),
        pytest.param(librdkafka, True, id="librdkafka"),
        pytest.param(
            partial(librdkafka, assign=True, **{"isolation.level": "read_uncommitted"}), False, id="librdkafka-assign"
        ),
        pytest.param(
            partial(librdkafka, **{"group.protocol": "consumer"}), True, id="kip-848", marks=pytest.mark.heavy
        ),
        pytest.param(kafka_python, True, id="kafka-python", marks=pytest.mark.heavy),
        pytest.param(aio_kafka, True, id="aiokafka", marks=pytest.mark.heavy),
    ],
)
async def test_a_waiting_consumer_starts_at_its_offset(sites, monkeypatch, consume, is_member):
    async with running(consume, sites) as offsets:
        await until(sites.has_members) if is_member else await sites.next_offset_fetch()
        await produce(sites.primary, "de")
        await sites.primary.admin.reset_group_offsets("billing", {ORDERS: 2})
        await sites.follow()
        after_each(monkeypatch, "_restore_records", sites.next_offset_fetch)
        await sites.standby.admin.restore_backup(sites.path)
        await until(lambda: 4 in offsets)
    assert offsets == [2, 3, 4]


@pytest.mark.parametrize("consume", [native, librdkafka])
async def test_an_interrupted_failover_that_copies_the_topic_again(sites, monkeypatch, consume):
    async with running(consume, sites) as offsets:
        await until(sites.has_members)
        await sites.next_offset_fetch()  # a member that finds no topic to assign does not ask
        await sites.primary.admin.create_backup(sites.path, full=True)
        with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
            after_each(patch, "_restore_records", lambda: 1 / 0)
            await sites.standby.admin.restore_backup(sites.path)
        await sites.next_offset_fetch()
        await sites.standby.admin.restore_backup(sites.path)
        await until(lambda: 2 in offsets)
    assert offsets == [1, 2]


@pytest.mark.parametrize(
    "consume",
    [
        pytest.param(native, marks=pytest.mark.heavy),
        librdkafka,
        pytest.param(partial(librdkafka, **{"group.protocol": "consumer"}), id="kip-848", marks=pytest.mark.heavy),
    ],
)
async def test_a_member_reads_its_open_topic_and_later_gets_its_restored_offset(sites, consume):
    """Like a member that waited on FlyQ 0.8, it is first told that the standby topic has no offset."""
    sites.topics.append("local")
    await sites.standby.admin.create_topics(["local"])
    await sites.standby.admin.reset_group_offsets("billing", {("local", 0): 0})
    async with sites.standby.producer() as producer:
        await producer.send("local", b"value")
    async with running(consume, sites) as offsets:
        await until(lambda: offsets == [0])
        await sites.standby.admin.restore_backup(sites.path)
        await until(lambda: 2 in offsets)
    assert [offset for offset in offsets if offset] == [1, 2]


async def test_a_kafka_consumer_waits_while_its_topic_is_absent(sites, monkeypatch):
    async with running(partial(librdkafka, assign=True), sites) as offsets:
        await sites.next_offset_fetch()
        after_each(monkeypatch, "_delete_standby", sites.next_offset_fetch)
        await sites.follow(full=True)
        await sites.standby.admin.restore_backup(sites.path)
        await until(lambda: 2 in offsets)
    assert offsets == [1, 2]


async def test_a_member_that_joins_during_the_failover(sites, monkeypatch):
    async def join():
        readers.append(await stack.enter_async_context(running(native, sites)))
        await until(sites.has_members)

    async with contextlib.AsyncExitStack() as stack:
        readers = []
        after_each(monkeypatch, "_restore_records", join)
        await sites.standby.admin.restore_backup(sites.path)
        await until(lambda: 2 in readers[0])
    assert readers == [[1, 2]]


@pytest.mark.heavy
async def test_waiting_java_consumers(sites):
    async with application(*await asyncio.to_thread(java_application), sites.kafka_address, "orders") as java:
        await until(sites.has_members)
        await sites.next_offset_fetch()
        await produce(sites.primary, "d", b"unread")
        for role in "assigned", "member":
            await sites.primary.admin.reset_group_offsets(f"java-{role}", {ORDERS: 3})
        await sites.follow()
        await sites.standby.admin.restore_backup(sites.path)
        await until(lambda: java.events["assigned"] and java.events["member"])
    assert java.events["assigned"] == java.events["member"] == ["unread"]


async def test_a_waiting_worker_gets_only_the_unfinished_jobs(sites):
    async with sites.primary.worker("orders", group_id="jobs") as worker:
        await (await anext(aiter(worker))).accept()
    async with sites.standby.worker("orders", group_id="jobs") as worker:
        first = asyncio.ensure_future(anext(aiter(worker)))
        await until(sites.has_members)
        await sites.follow()
        await sites.standby.admin.restore_backup(sites.path)
        assert (await first).record.offset == 1


async def test_members_still_block_other_resets(sites):
    async with running(native, sites):
        await until(sites.has_members)
        await sites.follow()
        await sites.standby.admin.restore_backup(sites.path)
        offsets = await sites.standby.admin.export_group_offsets("billing")
        with pytest.raises(errors.GroupHasMembers):
            await sites.standby.admin.import_group_offsets(offsets)
