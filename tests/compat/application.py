"""An application written against the API of 0.1.0: `application ACTION DIRECTORY`. It runs on every version."""

from __future__ import annotations

import asyncio
import itertools
import json
import ssl
import sys
import tomllib
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import flyq
from flyq import ConsumerRecord, TopicPartition
from flyq.client.api import Client
from flyq.model.security import Acl, Operation, ResourceKind

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
LONG_NAME = "n" * 200
TOPICS = {
    "orders": {
        "num_partitions": 3,
        "configs": {"segment.bytes": 4096, "index.secondary": "key,header:codec,json:user"},
    },
    "profiles": {"num_partitions": 1, "configs": {"segment.bytes": 4096, "cleanup.policy": "compact"}},
    "Audit.Log-1": {"num_partitions": 1},
    LONG_NAME: {"num_partitions": 1},
    "recreated": {"num_partitions": 2},
    "empty": {"num_partitions": 1},
}
PASSWORD = "alice's password"
SLOW_DOWN = b"slow down\n"


class Pace:
    """The pauses of a load. The input line `SLOW_DOWN` makes them ten times as long, until the next request."""

    def __init__(self, seconds: float) -> None:
        self._seconds, self._factor = seconds, 1

    async def pause(self) -> None:
        await asyncio.sleep(self._seconds * self._factor)

    async def requests(self, lines: asyncio.StreamReader) -> AsyncIterator[None]:
        """Yield for each other line."""
        async for line in lines:
            self._factor = 10 if line == SLOW_DOWN else 1
            if line != SLOW_DOWN:
                yield


def options(directory: Path, **credentials: str) -> dict[str, Any]:
    config = tomllib.loads((directory / "client.toml").read_text())["client"]
    found = {"bootstrap": config["bootstrap_servers"]}
    if "authority" in config:
        found["ssl"] = str(directory / config["authority"])
        found |= credentials or {name: config[name] for name in ("user", "password", "token") if name in config}
    if "certificate" in config:
        found["ssl"] = ssl.create_default_context(cafile=found["ssl"])
        found["ssl"].load_cert_chain(directory / config["certificate"], directory / config["key"])
    return found


async def read(client: Client, topic: str) -> list[ConsumerRecord]:
    described = (await client.admin.describe_topics([topic]))[topic]
    records = []
    async with client.consumer(topic, auto_offset_reset="earliest") as consumer:
        ends = await consumer.end_offsets([TopicPartition(topic, p.partition) for p in described.partitions])
        for partition, end in ends.items():
            while await consumer.position(partition) < end:
                records += itertools.chain(*(await consumer.getmany(timeout_ms=200)).values())
    return sorted(records, key=lambda record: (record.partition, record.offset))


async def populate(client: Client, directory: Path) -> None:
    """Create every kind of stored state."""
    admin = client.admin
    await admin.create_topics(TOPICS)
    sent = []
    for codec in CODECS:
        async with client.producer(compression=codec, batch_size=1024) as producer:
            for n in range(60):
                key, value = b"k%d" % (n % 10), json.dumps({"user": f"u{n % 4}", "text": f"{codec} {n}" * 20}).encode()
                sent.append((key, value))
                await producer.send("orders", value, key=key, headers=[("codec", codec.encode())])
            await producer.flush()
    assert sorted((record.key, record.value) for record in await read(client, "orders")) == sorted(sent)
    async with client.producer() as producer:
        for n in range(40):
            await producer.send_and_wait("profiles", b"%500d" % n, key=b"k%d" % (n % 5 if n else 9))
        await producer.send_and_wait("profiles", None, key=b"k0")
        for topic in ("Audit.Log-1", LONG_NAME, "recreated"):
            await producer.send_many(topic, [b"%d" % n for n in range(10)])
    assert not any(outcome.error for outcome in await admin.run_compaction(["profiles"], wait=True))
    assert len(await read(client, "profiles")) < 41
    await admin.delete_records({TopicPartition("Audit.Log-1", 0): 4})
    await admin.delete_topics(["recreated"])
    await admin.create_topics({"recreated": {"num_partitions": 1}})
    await admin.create_partitions("empty", 2)
    async with client.consumer("orders", group_id="billing", auto_offset_reset="earliest") as consumer:
        for _ in range(100):
            await consumer.getone()
        await consumer.commit()
    if "ssl" in options(directory):
        await admin.create_user("alice", PASSWORD)
        await admin.alter_acls([Acl("User:alice", Operation.READ, ResourceKind.TOPIC, "orders")])
        await admin.alter_quota("User:alice", {"bytes_in_per_second": 10_000_000})
        (directory / "token").write_text(await admin.create_token("alice"))


async def dump(client: Client, directory: Path) -> None:
    """Print the state that `populate` created as JSON."""
    admin = client.admin
    records = {topic: await read(client, topic) for topic in TOPICS}
    # Compaction may remove more superseded records at any time.
    records["profiles"] = sorted({r.key: r for r in records["profiles"]}.values(), key=lambda r: r.offset)
    state: dict[str, Any] = {"records": {topic: list(map(row, found)) for topic, found in records.items()}}
    state["topics"] = {
        name: [t.topic_id, len(t.partitions), {key: c.value for key, c in t.configs.items() if c.origin == "topic"}]
        for name, t in (await admin.describe_topics(TOPICS)).items()
    }
    state["offsets"] = {tp.partition: at.offset for tp, at in (await admin.group_offsets("billing")).items()}
    for field, value, count in (("key", "k3", 30), ("header:codec", "lz4", 60), ("json:user", "u1", 75)):
        state[field] = sorted([row(record) async for record in client.lookup("orders", field, value)])
        assert len(state[field]) == count, field
    checks = await admin.verify_indexes(await admin.describe_partitions(["orders"]))
    assert checks and not any(check.faults or check.error for check in checks), checks
    if "ssl" in options(directory):
        state["acls"] = [str(acl) for acl in await admin.describe_acls()]
        state["quotas"] = await admin.describe_quotas()
        for credentials in ({"user": "alice", "password": PASSWORD}, {"token": (directory / "token").read_text()}):
            async with flyq.connect(**options(directory, **credentials)) as alice:
                assert [topic.name for topic in await alice.admin.list_topics()] == ["orders"]
    print(json.dumps(state))


def row(record: ConsumerRecord) -> str:
    return repr((record.partition, record.offset, record.timestamp, record.key, record.value, list(record.headers)))


async def resume(client: Client, directory: Path) -> None:
    """Append to the existing logs, and let the group continue from its offsets with the synchronous client."""
    async with client.producer() as producer:
        await producer.send_many("orders", [(b"k%d" % n, b"{}") for n in range(10)])
    offsets = {tp.partition: at.offset for tp, at in (await client.admin.group_offsets("billing")).items()}
    records = await read(client, "orders")
    assert len({(record.key, record.partition) for record in records}) == 10, "a key moved to another partition"
    expected = [row(record) for record in records if record.offset >= offsets.get(record.partition, 0)]
    assert len(expected) == 210

    def consume() -> list[str]:
        with (
            flyq.sync.connect(**options(directory)) as blocking,
            blocking.consumer("orders", group_id="billing", auto_offset_reset="earliest") as consumer,
        ):
            return [row(consumer.getone()) for _ in expected]

    assert sorted(await asyncio.to_thread(consume)) == sorted(expected)


async def load(client: Client, directory: Path, topic: str) -> None:
    await client.admin.create_topics({topic: {"num_partitions": 3}})
    async with (
        client.producer() as producer,
        client.consumer(topic, group_id=topic, auto_offset_reset="earliest") as consumer,
    ):
        await run_load(client, topic, producer, consumer)


async def run_load(client: Client, topic: str, producer: Any, consumer: Any) -> None:
    """Produce and consume until input ends, then verify the log. Respond to each request after further progress.

    The producer and the consumer are native or aiokafka's.
    """
    acknowledged: dict[tuple[int, int], tuple] = {}
    consumed: dict[tuple[int, int], tuple] = {}
    stopping, pace = asyncio.Event(), Pace(0.02)

    def contents(records: Iterable[Any]) -> dict[tuple[int, int], tuple]:
        return {(r.partition, r.offset): (r.key, r.value, list(r.headers)) for r in records}

    async def produce() -> None:
        while not stopping.is_set():
            batch = [(b"k%d" % n, b"%09d" % (len(acknowledged) + n), [("n", b"%d" % n)]) for n in range(20)]
            sent = [await producer.send(topic, value, key=key, headers=headers) for key, value, headers in batch]
            for record, delivery in zip(batch, sent, strict=True):
                result = await delivery
                assert acknowledged.setdefault((result.partition, result.offset), record) == record
            await pace.pause()

    async def consume() -> None:
        while not producing.done() or len(consumed) < len(acknowledged):
            consumed.update(contents(itertools.chain(*(await consumer.getmany(timeout_ms=200)).values())))
            progress.set()

    progress, requests = asyncio.Event(), asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(requests), sys.stdin)
    async with asyncio.TaskGroup() as tasks:
        producing = tasks.create_task(produce())
        tasks.create_task(consume())
        async for _ in pace.requests(requests):
            target = len(acknowledged) + 100
            while len(consumed) < target:
                progress.clear()
                await progress.wait()
            print("progress")
        stopping.set()
    records = await read(client, topic)
    assert contents(records) == acknowledged == consumed
    for key in {record.key for record in records}:
        values = [record.value for record in records if record.key == key]
        assert values == sorted(values), key


async def main(action: str, directory: str, *arguments: str) -> None:
    actions = {"populate": populate, "dump": dump, "resume": resume, "load": load}
    async with flyq.connect(**options(Path(directory))) as client:
        await actions[action](client, Path(directory), *arguments)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
