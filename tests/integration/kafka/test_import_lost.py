"""`flyq admin import-kafka --finish --source-lost`."""

import asyncio
import socket
from contextlib import closing
from unittest.mock import AsyncMock

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka import TopicPartition as KafkaPartition

import flyq
from flyq import OffsetAndMetadata, TopicPartition, errors
from flyq.client.bulk.remote import Remote
from flyq.client.cluster.bootstrap import parse_bootstrap
from flyq.kafka_import.destination import Destination
from flyq.kafka_import.lost_run import LostSourceRun
from flyq.kafka_import.run import Options
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.security import Security
from flyq.kafka_import.state import StateFile
from tests.support.backup.backups import ORDERS, contents, produce
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.migration import Interrupted, after, migration, produce_keys

pytestmark = pytest.mark.slow


@pytest.fixture
async def m(tmp_path, monkeypatch):
    async with migration(tmp_path, monkeypatch) as started:
        yield started


@pytest.fixture
def lost():
    """An address that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


async def finish(m, address, *problems, during_prompt=None, **options):
    """Finish without Kafka, and assert that the run has exactly these problems, each given by its start."""
    kafka, state = Source(parse_bootstrap(address), Security(), TIMEOUT), StateFile(str(m.state))
    job = LostSourceRun(kafka, Destination(m.new), state, Options(finish=True, **options))
    with closing(kafka), state.opened(write=True):
        await job.plan()
        if during_prompt:
            await during_prompt()
        if job.closed_topics() and not job.report.problems:
            await job.execute()
    found = [f"{name}: {error.message}" for name, error in job.report.problems.items()]
    assert len(found) == len(problems), found
    assert all(map(str.startswith, found, problems)), found
    return job


async def interrupt():
    raise Interrupted


async def offsets(client):
    metadata = await Remote(client).metadata()
    names = {topic.topic_id: topic.name for topic in metadata.topics}
    return {
        (group.group.decode(), f"{names[entry.topic_id]}-{entry.partition}"): entry.offset
        for group in metadata.groups
        for entry in group.offsets
    }


async def test_the_command_says_what_is_missing_and_needs_consent(m, lost, monkeypatch):
    await m.old.admin.create_topics(["never"])
    only_orders = {"select_topics": lambda names: ["orders"]}
    await m.run(**only_orders)
    await produce(m.old, "def")
    await m.old.admin.reset_group_offsets("billing", {ORDERS: 6})
    async with m.old.producer(transactional_id="t") as producer, producer.transaction():
        await producer.send_and_wait("orders", b"open")
        after(monkeypatch, "append", interrupt)
        with pytest.raises(Interrupted):
            await m.run(**only_orders)
    m.source, before = lost, (await Remote(m.new).metadata(), m.state.read_bytes())

    output = await m.command(2, "--finish", "--source-lost")
    assert "offsets 4 to 5 were not copied" in output and "Pass --yes" in output
    assert (await Remote(m.new).metadata(), m.state.read_bytes()) == before

    report = await m.command(0, "--finish", "--source-lost", "--yes", "--format", "json")
    assert [(item["kind"], item["name"], item["reason"][:17]) for item in report["not_carried_over"]] == [
        ("topic", "never", "FlyQ has no copy;"),
        ("records", "orders-0", "offsets 4 to 5 we"),
        ("transaction", "orders-0", "offsets 6 to 6 we"),
        ("unknown", "orders", "records, groups, "),
    ]
    assert [(row["group"], row["kafka_offset"], row["offset"]) for row in report["offsets"]] == [("billing", 6, 2)]
    assert await m.new.admin.group_offsets("billing") == {ORDERS: OffsetAndMetadata(2, "note")}
    await produce(m.new, "x")
    assert [record.key for record in (await contents(m.new))[2]] == [b"a", b"b", b"c", b"d", b"x"]


async def test_a_failed_run_suggests_the_dry_run_which_changes_nothing(m, lost):
    await m.run()
    m.source, before = lost, (await Remote(m.new).metadata(), m.state.read_bytes())
    assert "--source-lost --dry-run` shows" in await m.command(5, "--finish", "--yes")
    assert "needs --finish" in await m.command(2, "--source-lost", "--yes")
    assert "would finish" in await m.command(0, "--finish", "--source-lost", "--dry-run", "--yes")
    assert (await Remote(m.new).metadata(), m.state.read_bytes()) == before


async def test_no_group_skips_a_record_after_any_interruption(m, lost, monkeypatch):
    wide = [TopicPartition("wide", number) for number in range(3)]
    await m.old.admin.create_topics({"wide": {"num_partitions": 3}})
    await produce_keys(m.old, "wide", "kafka-fnv1a")
    await m.old.admin.reset_group_offsets("billing", {wide[0]: 1, wide[1]: 1000})
    await m.old.admin.delete_records({wide[0]: 3})
    await m.run()
    await m.new.admin.alter_configs("wide", remove=["partitioner"])
    ends = [(await contents(m.old, *tp))[1] for tp in wide]

    for step in "set_partitioner", "write_offsets", "open":
        after(monkeypatch, step, interrupt)
        with pytest.raises(Interrupted):
            await finish(m, lost)
    await finish(m, lost)
    assert not await m.closed()
    starts = {"orders-0": 2, "wide-0": 3, "wide-1": ends[1], "wide-2": 0}
    assert await offsets(m.new) == {("billing", tp): offset for tp, offset in starts.items()}
    assert (await m.new.admin.describe_topics(["wide"]))["wide"].configs["partitioner"].value == "kafka-fnv1a"

    await produce_keys(m.new, "wide", "")
    unread = {(n, offset) for n, end in enumerate(ends) for offset in range(starts[f"wide-{n}"], 2 * end)}
    consumer = AIOKafkaConsumer(
        bootstrap_servers=m.destination.kafka_address, group_id="billing", auto_offset_reset="none"
    )
    async with asyncio.timeout(TIMEOUT), consumer:
        consumer.assign([KafkaPartition(*tp) for tp in wide])
        while unread:
            record = await consumer.getone()
            unread.remove((record.partition, record.offset))


async def test_only_topics_that_kafka_has_lost_are_opened(m):
    await m.old.admin.create_topics(["gone"])
    await m.run()
    await m.old.admin.delete_topics(["gone"])
    await m.old.admin.create_topics(["gone"])
    await finish(m, m.source, "orders: Kafka still has this topic")
    assert await m.closed() == {"gone", "orders"}
    await finish(m, m.source, select_topics=lambda names: ["gone"])
    assert await m.closed() == {"orders"}


async def test_unknown_groups_must_be_named_or_given_up(m, lost):
    await m.old.admin.create_topics(["other"])
    await m.run()
    m.state.unlink()
    with pytest.raises(errors.UnknownTopic, match="--state, or name the topic"):
        await finish(m, lost)

    def only(name):
        return {"named_topics": (name,), "select_topics": lambda names: [name]}

    await finish(m, lost, f"orders: {m.state} does not record which groups", **only("orders"))
    await finish(m, lost, "orders: -c cannot", from_start=("g",), configs={"retention.ms": "-1"}, **only("orders"))
    await finish(m, lost, from_start=("billing", "workers"), **only("orders"))
    await finish(m, lost, allow_unknown_groups=True, **only("other"))
    assert await offsets(m.new) == {("billing", "orders-0"): 0, ("workers", "orders-0"): 0}
    assert not await m.closed()


async def test_a_group_without_offsets_or_a_hidden_one_needs_a_decision(m, lost, monkeypatch):
    monkeypatch.setattr("flyq.kafka_import.source.cluster._DESCRIBE_OPERATION", 0)
    async with m.old.consumer("orders", group_id="new", auto_offset_reset="latest", enable_auto_commit=False):
        await m.run()
    await finish(m, lost, "orders: Kafka may have hidden", "group new: Kafka revealed no offsets")
    await finish(m, lost, from_start=("new",))
    assert await offsets(m.new) == {("billing", "orders-0"): 2, ("new", "orders-0"): 0}


async def test_a_change_after_the_report_keeps_the_topics_closed(m, lost, monkeypatch):
    def reset(group):
        return lambda: m.new.admin.reset_group_offsets(group, {ORDERS: 9})

    await m.run()
    await finish(m, lost, "group early: it changed in FlyQ", during_prompt=reset("early"))
    after(monkeypatch, "write_offsets", reset("late"))
    await finish(m, lost, "group late: it changed in FlyQ")
    assert await m.closed() == {"orders"}
    await finish(m, lost)
    assert await offsets(m.new) == {("billing", "orders-0"): 2, ("early", "orders-0"): 3, ("late", "orders-0"): 3}
    await produce(m.old, "z")
    await m.run("orders-0: offsets 3 to 3 were written to Kafka")


async def test_a_topic_that_is_opened_during_the_plan_is_reported_as_open(m, lost, monkeypatch):
    await m.run()
    outdated = await Destination(m.new).metadata()
    await m.run(finish=True)
    monkeypatch.setattr(Destination, "metadata", AsyncMock(return_value=outdated))
    async with flyq.connect(m.destination.address, request_timeout_ms=1000) as m.new:
        with pytest.raises(errors.NotReady, match="orders is open to clients"):
            await finish(m, lost)
