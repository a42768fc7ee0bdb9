"""After any history, a standby that has failed over equals a fresh restore of the same backup."""

from __future__ import annotations

import contextlib
import random

import pytest
from obstore.store import MemoryStore

from flyq.backup import object_storage
from flyq.backup.creating import checkpoint, partition_copy
from flyq.client.bulk.remote import Remote
from flyq.model.ids import TopicPartition
from flyq.model.security import Acl, Operation, ResourceKind
from tests.support.backup.backups import COMPACTED, broker, compact, contents, produce
from tests.support.seed import FIRST
from tests.support.transactions.raw_transactions import transaction_writer

pytestmark = pytest.mark.slow

URL = "s3://backups/flyq"
SETTINGS = {"retention.ms": ["30d", -1], "segment.bytes": [4096, 1 << 20], "min.insync.replicas": [1, 2]}


class Killed(Exception):
    pass


@contextlib.contextmanager
def killed_after(requests: int):
    """End a backup or restore at one of its requests, before it sees the response."""

    def counted(send):
        async def request(*arguments):
            nonlocal requests
            response = await send(*arguments)
            requests -= 1
            if requests < 0:
                raise Killed
            return response

        return request

    async def one_by_one(items, work, **_):  # so that no request of the killed run overlaps the next run
        for item in items:
            await work(item)

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed):
        for name in "call", "call_leader":
            patch.setattr(Remote, name, counted(getattr(Remote, name)))
        patch.setattr("flyq.backup.restoring.execution.for_each", one_by_one)
        yield


class Primary:
    """Makes random changes. The topic `pay` has interleaved transactions, and `orders` is compacted."""

    def __init__(self, rng, client, writer, trims):
        self.trims = trims
        self.rng, self.admin, self.writer = rng, client.admin, writer
        self.client, self.partitions, self.open, self.users = client, {"pay": 1}, set(), set()

    async def change(self):
        rare = [self.topic, self.grow, self.configure, self.commit, self.user] + [self.trim] * self.trims
        await self.rng.choice([self.transact] * 6 + [self.produce] * 4 + [self.set_key] * 4 + rare)()

    async def set_key(self):
        await produce(self.client, self.rng.choice("abc"), self.rng.choice([None, self.rng.randbytes(8)]))
        if self.rng.random() < 0.3:
            records = (await contents(self.client))[2]
            latest = {record.key: record.offset for record in records}
            await produce(self.client, "yz")  # closes the segment
            await compact(self.client, *(r.offset for r in records if r.value is None or r.offset < latest[r.key]))

    def partition(self):
        name = self.rng.choice(sorted(self.partitions))
        return TopicPartition(name, self.rng.randrange(self.partitions[name]))

    async def position(self):
        tp = self.partition()
        end = (await self.admin.list_offsets({tp: "latest"}, isolation_level="read_uncommitted"))[tp].offset
        return {tp: min(end, self.rng.randint(0, end + 1))}

    async def transact(self):
        name = self.rng.choice([None, "one", "two"])
        if name and name in self.open and self.rng.random() < 0.6:
            await self.writer.finish(name, commit=self.rng.random() < 0.7)
            self.open.remove(name)
        else:
            await self.writer.write(name, *(self.rng.randbytes(4) for _ in range(self.rng.randint(1, 3))))
            self.open.add(name)

    async def produce(self):
        if (tp := self.partition()) != TopicPartition("pay", 0):
            await Remote(self.client).metadata()  # the topic may have been created again
            async with self.client.producer(linger_ms=0) as producer:
                await producer.send_and_wait(tp.topic, self.rng.randbytes(8), partition=tp.partition)

    async def topic(self):
        name = self.rng.choice("ab")
        if self.partitions.pop(name, None):
            await self.admin.delete_topics([name])
        if self.rng.random() < 0.7:
            await self.admin.create_topics([name])
            self.partitions[name] = 1

    async def grow(self):
        name = self.partition().topic
        self.partitions[name] += 1
        await self.admin.create_partitions(name, self.partitions[name])

    async def configure(self):
        key, removed = self.rng.sample(sorted(SETTINGS), 2)
        change = {key: self.rng.choice(SETTINGS[key])}, [removed]
        if self.rng.random() < 0.5:
            await self.admin.alter_cluster_configs(*change)
        else:
            await self.admin.alter_configs(self.partition().topic, *change)

    async def trim(self):
        await self.admin.delete_records(await self.position())

    async def commit(self):
        tp = self.partition()
        await self.admin.reset_group_offsets(
            "billing", {tp: (await self.admin.list_offsets({tp: "latest"}))[tp].offset}
        )

    async def user(self):
        name = self.rng.choice(["shop", "kim"])
        self.users ^= {name}
        if name in self.users:
            await self.admin.create_user(name)
            await self.admin.create_token(name)
            await self.admin.alter_acls([Acl(f"User:{name}", Operation.READ, ResourceKind.TOPIC, "pay")])
        else:
            await self.admin.delete_user(name)


async def state(client):
    """Return everything but the ids, epochs and times that each cluster chooses itself."""
    metadata = await Remote(client).metadata()
    names = {topic.topic_id: topic.name for topic in metadata.topics}
    records = {(t.name, n): await contents(client, t.name, n) for t in metadata.topics for n in range(t.partitions)}
    offsets = {
        (g.group, names[o.topic_id], o.partition): (o.offset, o.initial) for g in metadata.groups for o in g.offsets
    }
    topics = {t.name: (t.configs, t.replication_factor, t.restored_from, t.incomplete) for t in metadata.topics}
    metadata.cluster_id, metadata.topics, metadata.groups, metadata.leader_epoch = "", [], [], 0
    return topics, records, offsets, metadata


@pytest.mark.parametrize("seed", [pytest.param(FIRST + n, marks=[pytest.mark.heavy] * (n >= 2)) for n in range(20)])
async def test_a_standby_equals_a_fresh_restore(tmp_path, monkeypatch, seed):
    rng, store = random.Random(seed), MemoryStore()
    monkeypatch.setattr(object_storage, "connect", lambda _: store)
    monkeypatch.setattr(checkpoint, "_INTERVAL_BYTES", 1)
    for name in "CHUNK_BYTES", "FILE_BYTES":
        monkeypatch.setattr(partition_copy, name, rng.choice([1, 1 << 20]))
    async with (
        broker(tmp_path / "primary") as client,
        broker(tmp_path / "standby") as standby,
        broker(tmp_path / "fresh") as fresh,
        transaction_writer(client.address, "pay") as writer,
    ):
        discards = bool(seed % 2)  # deleting or copying records again can hide an earlier mistake
        await client.admin.create_topics(["orders"])
        await client.admin.alter_configs("orders", COMPACTED)
        primary = Primary(rng, client, writer, trims=discards)
        for _ in range(10):
            for _ in range(rng.randint(2, 10)):
                await primary.change()
            options = {"full": discards and rng.random() < 0.05, "keep": rng.choice([1, 3, 3])}
            if discards and rng.random() < 0.1:
                options = {rng.choice(["erase_deleted", "take_over"]): True}
            if rng.random() < 0.3:
                with killed_after(rng.randrange(6)):
                    await client.admin.create_backup(URL, **options)
                await primary.change()
            await client.admin.create_backup(URL, **options)
            if rng.random() < 0.8:
                with killed_after(rng.randrange(16)) if rng.random() < 0.3 else contextlib.nullcontext():
                    await standby.admin.restore_backup(URL, standby=True)
        backups = await client.admin.list_backups(URL)
        backup_id = (rng.choice(backups) if discards and rng.random() < 0.4 else backups[0]).backup_id
        with killed_after(rng.randrange(40)):
            await standby.admin.restore_backup(URL, backup_id=backup_id)
        for cluster in standby, fresh:
            await cluster.admin.restore_backup(URL, backup_id=backup_id)
        assert await state(standby) == await state(fresh)
