"""A table equals a dict that gets the same writes, whatever happens to its topic meanwhile."""

import asyncio
import contextlib
import itertools
from random import Random

import pytest

import flyq
from flyq.errors import UndecodableRecord
from tests.support.seed import FIRST
from tests.support.waiting import until

CONFIGS = {"cleanup.policy": "compact", "segment.ms": 1000, "segment.bytes": "1MiB", "delete.retention.ms": 0}
KEYS = [f"key{number}" for number in range(30)]
MALFORMED = "malformed"
CODECS = {"key_deserializer": bytes.decode, "value_deserializer": int}


class Aborted(Exception):
    pass


def value_of(lookup):
    try:
        return lookup()
    except UndecodableRecord:
        return MALFORMED


def contents(table):
    return {key: value_of(lambda key=key: table[key]) for key in table}


class History:
    """Each step changes the topic, and `expected` with it."""

    def __init__(self, client, random, cluster):
        self.client, self.random, self.cluster = client, random, cluster
        self.producer, self.transactional = client.producer(), client.producer(transactional_id="writer")
        self.expected, self.partitions_of, self.partitions = {}, {}, 0
        self.numbers = itertools.count(1_700_000_000_000)
        self.table = None

    async def create(self):
        self.expected, self.partitions_of, self.partitions = {}, {}, self.random.randint(1, 3)
        await self.client.admin.create_topics({"t": {"num_partitions": self.partitions, "configs": CONFIGS}})

    async def send(self, producer, key, value, partition=None):
        data = None if value is None else str(value).encode()
        written = await producer.send_and_wait(
            "t", data, key=key.encode(), partition=partition, timestamp=next(self.numbers)
        )
        self.partitions_of.setdefault(key, set()).add(written.partition)
        return written

    async def write(self, producer, expected):
        """Return the key and the result of its last send."""
        key, choice = self.random.choice(KEYS), self.random.random()
        if choice < 0.3:
            expected.pop(key, None)
            # A moved key's old value would return once the tombstone in its new partition has expired.
            for partition in sorted(self.partitions_of.get(key, ())):
                await self.send(producer, key, None, partition)
            return key, await self.send(producer, key, None)
        expected[key] = MALFORMED if choice < 0.35 else next(self.numbers)
        return key, await self.send(producer, key, expected[key])

    async def writes(self):
        for _ in range(self.random.randint(1, 12)):
            await self.write(self.producer, self.expected)

    async def own_write(self):
        key, written = await self.write(self.producer, self.expected)
        await self.table.wait_for(written)
        if len(self.partitions_of[key]) == 1:
            assert value_of(lambda: self.table.get(key)) == self.expected.get(key)

    async def transaction(self):
        pending, aborts = dict(self.expected), self.random.random() < 0.5
        with contextlib.suppress(Aborted):
            async with self.transactional.transaction():
                for _ in range(self.random.randint(1, 5)):
                    if aborts:
                        await self.send(self.transactional, self.random.choice(KEYS), self.random.choice([None, -1]))
                    else:
                        await self.write(self.transactional, pending)
                if aborts:
                    raise Aborted
        self.expected = pending

    async def compaction(self):
        for partition in range(self.partitions):  # fills the segment
            for _ in range(3):
                await self.producer.send_and_wait("t", b" " * 600_000 + b"0", key=b"pad%d" % partition,
                                                  partition=partition)  # fmt: skip
            self.expected[f"pad{partition}"] = 0
        for _ in range(2):  # the second pass removes tombstones
            await self.client.admin.run_compaction(["t"], wait=True)

    async def unread_deletions(self):
        await self.table.catch_up()
        consumer = self.table._loader.follower._consumer
        consumer.pause()  # like a process that is suspended
        await self.writes()
        await self.compaction()
        if not consumer.is_closed:
            consumer.resume()

    async def added_partitions(self):
        if self.partitions < 6:
            self.partitions += 1
            for _ in range(2):
                await self.writes()
            await self.client.admin.create_partitions("t", self.partitions)
            for _ in range(4):
                await self.writes()

    async def recreation(self):
        await self.client.admin.delete_topics(["t"])
        await self.create()

    async def leader_kill(self):
        leader = await self.cluster.aio.leader("t", self.random.randrange(self.partitions))
        await self.cluster.aio.kill(leader)
        await self.writes()
        await self.cluster.aio.restart(leader)


async def mirror(changes, copy):
    async for change in changes:
        if change.is_deleted:
            del copy[change.key]
        else:
            copy[change.key] = value_of(lambda change=change: change.value)
            assert copy[change.key] != -1, "an aborted value"


async def run_history(servers, seed, rounds, cluster=None):
    random = Random(seed)
    async with flyq.connect(servers) as writer, flyq.connect(servers) as reader:
        history, copy = History(writer, random, cluster), {}
        steps = [history.writes, history.own_write, history.transaction] * 3
        steps += [history.compaction, history.unread_deletions, history.added_partitions, history.recreation]
        steps += [history.leader_kill] if cluster else []
        await history.create()
        async with reader.table("t", **CODECS) as table:
            history.table, mirroring = table, asyncio.create_task(mirror(table.changes(), copy))
            for step in [step for _ in range(rounds) for step in random.sample(steps, len(steps))]:
                await step()
                if random.random() < 0.6:
                    await table.catch_up()
                    assert contents(table) == history.expected, step.__name__
                    await until(lambda: copy == history.expected or mirroring.done())
                if random.random() < 0.2 or step == history.added_partitions:
                    async with reader.table("t", **CODECS) as new:
                        assert contents(new) == history.expected, step.__name__
        await mirroring


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST, FIRST + 2))
async def test_on_one_broker(flyq_broker, seed):
    await run_history(flyq_broker.bootstrap_servers, seed, rounds=4)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(FIRST, FIRST + 2))
async def test_with_leader_kills(flyq_cluster, seed):
    await run_history(flyq_cluster.bootstrap_servers, seed, rounds=4, cluster=flyq_cluster)
