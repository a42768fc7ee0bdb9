"""The asyncio table on one broker."""

import asyncio
import contextlib
import dataclasses
import gc
import json
import shutil
import weakref
import zlib

import pytest

import flyq
from flyq import TopicPartition, codecs
from flyq.client.table import changes, follower, loader
from flyq.errors import (
    ClientClosed,
    InvalidConfig,
    InvalidName,
    OffsetOutOfRange,
    TableStale,
    TableTooLarge,
    UndecodableRecord,
    UnknownTopic,
    UsageError,
)
from flyq.host.clock import boot_time
from flyq.host.ports import free_ports
from flyq.testing import FlyqBroker
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.slow

COMPACT = {"cleanup.policy": "compact"}
TEXT = {"key_deserializer": bytes.decode}


def contents(table):
    """Return None while the table is stale."""
    with contextlib.suppress(TableStale):
        return table.snapshot()


async def take(iterator, count):
    return [(change.key, "deleted" if change.is_deleted else change.value) for change in
            [await anext(iterator) for _ in range(count)]]  # fmt: skip


async def compact(client, *, passes=2):
    """Seal the segments with large records of the keys `pad0` and `pad1`, and compact them."""
    await client.admin.alter_configs("t", {"segment.bytes": "1MiB", "delete.retention.ms": 0})
    async with client.producer() as producer:
        for partition in [0, 1] * 3:
            await producer.send_and_wait("t", bytes(600_000), key=b"pad%d" % partition, partition=partition)
        for partition in (0, 1):
            await producer.send_and_wait("t", None, key=b"pad%d" % partition, partition=partition)
    for _ in range(passes):
        await client.admin.run_compaction(["t"], wait=True)


async def test_it_is_a_read_only_mapping(client, write):
    await write(a=b"1", b=b"2", empty=b"")
    await write(a=b"3", b=None)
    async with client.table("t") as table:
        assert table == dict(table) == dict(table.items()) == {b"a": b"3", b"empty": b""}
        assert (len(table), sorted(table), sorted(table.values())) == (2, [b"a", b"empty"], [b"", b"3"])
        assert (b"b" in table, table.get(b"b"), table.get(b"b", default=5)) == (False, None, 5)
        with pytest.raises(KeyError):
            table[b"b"]
        with pytest.raises(TypeError):
            table[b"b"] = b""
        with pytest.raises(UsageError, match="keys are bytes, not str"):
            table.get("a")
        table.snapshot().clear()
        assert len(table) == 2 and await client.admin.list_groups() == []
    with pytest.raises(ClientClosed):
        table.get(b"a")


async def test_wrong_uses_are_refused(client, write):
    for options in ({"max_age_ms": 0}, {"max_age_ms": "1m"}, {"max_bytes": 0}, {"value_deserializer": codecs.json}):
        with pytest.raises(UsageError, match=next(iter(options))):
            client.table("t", **options)
    with pytest.raises(InvalidName):
        client.table("a b")
    table = client.table("later")
    with pytest.raises(UsageError, match="not started"):
        len(table)
    with pytest.raises(UnknownTopic):
        await table.start()
    await client.admin.create_topics({"later": {"configs": COMPACT}})
    async with table:
        with pytest.raises(UsageError, match="already started"):
            await table.start()
        with pytest.raises(UsageError, match="the table reads later"):
            await table.wait_for(await write(a=b""))
        with pytest.raises(UsageError, match="acks=0"):
            await table.wait_for(await client.producer(acks=0).send_and_wait("later", b"", key=b""))
        with pytest.raises(OffsetOutOfRange, match="ends before offset 9"):
            await table.wait_for(flyq.RecordMetadata("later", 0, 9, 0))


async def test_a_topic_whose_retention_drops_keys_is_refused(client):
    forever = {"retention.ms": -1}
    refused = [{}, {"cleanup.policy": "compact,delete"}, {**forever, "retention.bytes": "1GiB"}]
    for number, configs in enumerate([*refused, forever, {"cleanup.policy": "compact,delete", **forever}]):
        await client.admin.create_topics({f"t{number}": {"configs": configs}})
        if configs in refused:
            with pytest.raises(InvalidConfig, match="retention would drop keys"):
                await client.table(f"t{number}").start()
        else:
            await client.producer().send_and_wait(f"t{number}", b"1", key=b"a")
            async with client.table(f"t{number}") as table:
                assert table == {b"a": b"1"}


async def test_it_becomes_stale_while_retention_applies(client, write):
    await write(a=b"1")
    async with client.table("t", max_age_ms=500) as table:
        await client.admin.alter_configs("t", {"cleanup.policy": "delete"})
        await until(lambda: client.events.counts["table_trouble"] and table.age > 0.5)
        with pytest.raises(TableStale, match="retention would drop keys"):
            table[b"a"]
        await client.admin.alter_configs("t", COMPACT)
        await until(lambda: contents(table) == {b"a": b"1"})


async def test_a_malformed_record_affects_only_its_key(client, write):
    await write(**{'"bad"': b"{", '"good"': b"1", '"null"': b"null", "{": b"1", "[]": b"1"})
    async with client.table("t", key_deserializer=json.loads, value_deserializer=json.loads) as table:
        feed = table.changes()
        await table.wait_for(await write(**{'"good"': b"2", '"later"': b"}"}))
        await table.catch_up()
        assert sorted(table) == ["bad", "good", "later", "null"] and "bad" in table
        assert table.snapshot(skip_undecodable=True) == {"good": 2, "null": None}
        change = next(each for each in [await anext(feed), await anext(feed)] if each.key == "later")
        for lookup in (lambda: table["bad"], lambda: table.get("later"), table.items, lambda: change.value):
            with pytest.raises(UndecodableRecord, match="cannot decode the value at topic t") as raised:
                lookup()
        assert raised.value.record.value == b"}"
        await table.wait_for(await write(**{'"bad"': b"3"}))
        assert table["bad"] == 3


class ComparedByIdentity:
    def __init__(self, data):
        self.data = data


@pytest.mark.parametrize(("decode", "kind"), [(json.loads, "dict"), (ComparedByIdentity, "ComparedByIdentity")])
async def test_keys_that_a_dict_cannot_find_are_refused(client, write, decode, kind):
    await write(**{'{"id": 1}': b"1"})
    with pytest.raises(UsageError, match=f"must be hashable by value, but key_deserializer returns {kind}"):
        await client.table("t", key_deserializer=lambda data: decode(data)).start()


@dataclasses.dataclass(frozen=True)
class Product:
    name: str


@dataclasses.dataclass
class Price:
    cents: int


async def test_schemas(client, flyq_broker):
    keys, values = codecs.schema(Product), codecs.schema(Price)
    async with flyq.connect(flyq_broker.bootstrap_servers) as writer:
        producer = writer.producer(key_serializer=keys, value_serializer=values)
        await producer.send_and_wait("t", Price(1), key=Product("tea"))
        async with client.table(
            "t", key_deserializer=codecs.schema(Product), value_deserializer=codecs.schema(Price)
        ) as table:
            await table.wait_for(await producer.send_and_wait("t", Price(2), key=Product("jam")))
            assert table == {Product("tea"): Price(1), Product("jam"): Price(2)}
            raw_values = writer.producer(key_serializer=keys)
            await table.wait_for(await raw_values.send_and_wait("t", b"\0\0\0\7\7unknown id", key=Product("jam")))
            assert table.snapshot(skip_undecodable=True) == {Product("tea"): Price(1)} and len(table) == 2


async def test_a_deserializers_outage_delays_the_table_but_fails_no_key(client, write):
    errors = [ConnectionError()]

    def decode(data):
        if errors:
            raise errors.pop()
        return int(data)

    await write(a=b"1")
    async with client.table("t", value_deserializer=decode) as table:
        assert table == {b"a": 1}


@pytest.mark.parametrize("decode", [None, len])
async def test_the_memory_limit_counts_only_current_values(client, write, decode):
    async with client.table("t", max_bytes=10_000, value_deserializer=decode) as table:
        feed = table.changes()
        for _ in range(4):
            await write(a=bytes(4000), b=bytes(4000))
            await table.catch_up()
            await write(b=None)
        await write(b=bytes(7000))
        with pytest.raises(TableTooLarge, match="max_bytes=10000"):
            async for _ in feed:
                pass
        with pytest.raises(TableTooLarge):
            table.get(b"a")
    with pytest.raises(TableTooLarge):
        await client.table("t", max_bytes=10_000, value_deserializer=decode).start()


async def test_a_reload_replaces_the_contents_at_once_and_yields_the_differences(client, write):
    await client.admin.delete_topics(["t"])
    await client.admin.create_topics({"t": {"configs": COMPACT}})
    await write(old=b"1", same=b"2", changed=b"3")
    await write(changed=b"4")
    seen, references = [], []

    def decode(data):
        seen.append(table.age != float("inf") and sorted(table))
        references.append(weakref.ref(value := Price(int(data))))
        return value

    gc.disable()
    try:
        async with (table := client.table("t", value_deserializer=decode, **TEXT)):
            feed, seen[:] = table.changes(), []
            await client.admin.delete_records({TopicPartition("t", 0): 1})
            await table.catch_up()
            assert seen == [["changed", "old", "same"]] * 3
            assert await take(feed, 1) == [("old", "deleted")] and not feed._backlog.ready
            assert [each() for each in references[:4]] == [None] * 4, "the old copy is freed"
    finally:
        gc.enable()


async def test_a_write_to_a_recreated_topic_is_awaited(client, write, flyq_broker):
    await write(a=b"old")
    await write(b=b"old")
    async with flyq.connect(flyq_broker.bootstrap_servers) as reader, reader.table("t") as table:
        table._loader.follower._consumer.pause()  # so that no fetch reveals the deletion
        await client.admin.delete_topics(["t"])
        await client.admin.create_topics({"t": {"num_partitions": 2, "configs": COMPACT}})
        await table.wait_for(await write(a=b"new"))
        assert table == {b"a": b"new"}


@pytest.mark.parametrize("passes", [1, 2])
async def test_only_a_missed_tombstone_causes_a_reload(client, write, passes):
    await write(a=b"1", b=b"2")
    await compact(client, passes=0)
    async with client.table("t") as table:
        consumer = table._loader.follower._consumer
        consumer.pause()
        written = await write(a=None)
        await compact(client, passes=passes)
        consumer.resume()
        await table.wait_for(written)
        assert b"a" not in table
        await table.catch_up()
        assert table == {b"b": b"2"} and client.events.counts["table_reloading"] == passes - 1


async def test_a_tombstone_that_expires_during_the_load(client, write, monkeypatch):
    await write(a=b"1", b=b"2")
    apply, is_first = follower.Follower._apply, [True]

    async def apply_slowly(self, records):
        if any(record.key == b"a" for record in records) and is_first and is_first.pop():
            self._consumer.pause()
            await write(a=None)
            await compact(client)
            self._consumer.resume()
        await apply(self, records)

    monkeypatch.setattr(follower.Follower, "_apply", apply_slowly)
    async with client.table("t") as table:
        assert table == {b"b": b"2"}


async def test_an_open_transaction_counts_towards_the_age(client, write):
    async with client.table("t", max_age_ms=500) as table, client.producer(transactional_id="w") as producer:
        async with producer.transaction():
            await producer.send_and_wait("t", b"1", key=b"a")
            await write(a=b"2")
            await until(lambda: table.age > 0.5 and table._loader.follower.delay)
            with pytest.raises(TableStale, match="open transaction"):
                await table.catch_up()
        await until(lambda: contents(table) == {b"a": b"2"})
        assert not client.events.counts["table_reloading"]


async def test_a_lookup_notices_the_age_without_the_event_loop(client, monkeypatch):
    async with client.table("t") as table, client.table("t", max_age_ms=None) as unlimited:
        assert len(table) == 0
        monkeypatch.setattr(loader, "boot_time", lambda: boot_time() + 121)
        with pytest.raises(TableStale, match=r"s old \(max_age_ms=120000\)"):
            block_until(lambda: len(table))
        assert len(unlimited) == 0


async def test_it_recovers_from_an_outage(tmp_path):
    (port,) = free_ports(1)
    settings = {"listen.port": port, "broker.data_dir": str(tmp_path)}
    async with FlyqBroker(settings) as broker:
        await broker.aio.create_topic("t", configs=COMPACT)
        await broker.aio.send("t", b"0", key=b"a")
        await (client := flyq.connect(broker.bootstrap_servers)).start()
        await (table := client.table("t", max_age_ms=500)).start()
        feed = table.changes()
    try:
        with pytest.raises(TableStale):
            await anext(feed)
        with pytest.raises(TableStale):
            table.get(b"a")
        async with FlyqBroker(settings) as broker:
            await broker.aio.send("t", b"1", key=b"a")
            await until(lambda: contents(table) == {b"a": b"1"})
            assert await take(feed, 1) == [(b"a", b"1")] and not client.events.counts["table_reloading"]
    finally:
        await client.aclose()
    assert table.is_closed and [change async for change in feed] == []


async def test_changes_are_merged_only_for_a_slow_reader(client, write, monkeypatch):
    async with client.table("t", **TEXT) as table:
        feed = table.changes()
        for value in (b"1", b"2", None, None):
            await table.wait_for(await write(a=value))
        assert await take(feed, 3) == [("a", b"1"), ("a", b"2"), ("a", "deleted")]
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(feed), 0.01)
        monkeypatch.setattr(changes, "_MAX_UNMERGED", 5)
        slow = table.changes()
        for number in range(6):
            await table.wait_for(await write(a=b"%d" % number))
        assert await take(slow, 1) == [("a", b"5")] and len(await take(feed, 6)) == 6


async def test_only_mixed_placements_cost_memory(client):
    keys, producer = [b"%d" % number for number in range(40)], client.producer()
    for key in keys:
        await producer.send("t", b"old", key=key, partition=zlib.crc32(key) % 2, timestamp=1_700_000_000_000)
    await producer.flush()
    async with client.table("t") as table:
        assert not table._loader._compares_partitions
        await client.admin.create_partitions("t", 3)
        for key in keys:
            await table.wait_for(await producer.send_and_wait("t", b"new", key=key))
            assert table[key] == b"new"
    async with client.table("t") as table:
        assert table == dict.fromkeys(keys, b"new")


async def test_a_deleted_topic_makes_iteration_raise_until_it_is_back(client, write):
    await write(a=b"1")
    async with client.table("t", max_age_ms=500) as table:
        feed = table.changes()
        await client.admin.delete_topics(["t"])
        await until(lambda: client.events.counts["table_reloading"] > 1)
        with pytest.raises(TableStale, match="no topic 't'"):
            await anext(feed)
        await client.admin.create_topics({"t": {"configs": COMPACT}})
        await until(lambda: contents(table) == {})
        assert await take(feed, 1) == [(b"a", "deleted")]


async def test_loading_ends_although_a_log_ends_without_a_record(client, write):
    await write(a=b"1", b=b"2")
    await write(a=None, b=None)
    await compact(client)
    with contextlib.suppress(ZeroDivisionError):
        async with (producer := client.producer(transactional_id="w")).transaction():
            await producer.send_and_wait("t", b"aborted", key=b"a")
            raise ZeroDivisionError
    async with client.table("t") as table:
        assert table == {}
    ends = await client.admin.list_offsets({TopicPartition("t", number): "latest" for number in (0, 1)})
    await client.admin.delete_records({tp: end.offset for tp, end in ends.items()})
    async with client.table("t") as table:
        await table.wait_for(await write(c=b"3"))
        assert table == {b"c": b"3"}


async def test_loading_and_catching_up_end_despite_continuous_transactions(client):
    producer, committed = client.producer(transactional_id="w"), []

    async def keep_writing():
        while not is_done:
            async with producer.transaction():
                for key in (b"a", b"b", b"c", b"d"):
                    await producer.send("t", b"%d" % len(committed), key=key)
            committed.append(len(committed))

    is_done, writing = False, asyncio.create_task(keep_writing())
    await until(lambda: committed)
    async with client.table("t", value_deserializer=int) as table:
        for _ in range(10):
            latest = committed[-1]
            await table.catch_up()
            assert len(table) == 4 and min(table.values()) >= latest
    is_done = True
    await writing
    assert not client.events.counts["table_reloading"]


async def test_records_that_are_deleted_during_the_load(client, write, monkeypatch):
    written = await write(a=b"1")
    apply = follower.Follower._apply

    async def apply_after_deletion(self, records):
        await client.admin.delete_records({TopicPartition("t", written.partition): 1})
        await apply(self, records)

    monkeypatch.setattr(follower.Follower, "_apply", apply_after_deletion)
    async with client.table("t") as table:
        assert table == {}


async def test_records_that_a_broker_has_lost_disappear(tmp_path):
    (port,) = free_ports(1)
    settings = {"listen.port": port, "broker.data_dir": str(tmp_path / "data")}
    async with FlyqBroker(settings) as broker:
        await broker.aio.create_topic("t", configs=COMPACT)
        await broker.aio.send("t", b"1", key=b"kept")
    shutil.copytree(tmp_path / "data", tmp_path / "old", ignore=shutil.ignore_patterns("ballast"))
    async with FlyqBroker(settings) as broker:
        await broker.aio.send("t", b"1", key=b"lost")
        await (client := flyq.connect(broker.bootstrap_servers)).start()
        await (table := client.table("t")).start()
    try:
        async with FlyqBroker(settings | {"broker.data_dir": str(tmp_path / "old")}) as broker:
            for key in (b"new", b"newer"):
                await broker.aio.send("t", b"1", key=key)
            await table.catch_up()
            assert sorted(table) == [b"kept", b"new", b"newer"]
    finally:
        await client.aclose()
