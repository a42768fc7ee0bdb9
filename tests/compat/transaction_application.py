"""Transactions with the API of 0.3.0 and with a Kafka client: `transaction_application ACTION DIRECTORY`.

aiokafka uses Kafka's original transaction protocol, in which offsets are pending until the transaction ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiokafka
import application
import kafka_application

import flyq
import flyq.net.client
from flyq.errors import TransactionAborted

INPUT, OUTPUTS = "transfers", ("debits", "credits")
IDS = [f"{protocol}-{ending}" for protocol in ("native", "kafka") for ending in ("commit", "abort", "abandon")]
"""Transactional ids, named after the end of their transaction 4. Each commits offsets for the group of that name."""
TIMEOUT_MS = 900_000


class Abort(Exception):
    """Raised in a transaction to abort it."""


class Writer:
    """A transactional producer of either protocol. Its transaction N commits the input offset N."""

    def __init__(self, client: flyq.Client, directory: Path, name: str) -> None:
        self.name, self._client = name, client
        self._native = name.startswith("native")
        settings: dict[str, Any] = {"transactional_id": name, "transaction_timeout_ms": TIMEOUT_MS}
        self.producer = (
            client.producer(**settings)
            if self._native
            else aiokafka.AIOKafkaProducer(**settings, **kafka_application.options(directory))
        )

    @contextlib.asynccontextmanager
    async def transfer(self, number: int) -> AsyncIterator[None]:
        """Write a record to each output, and end the transaction when the block ends."""
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(contextlib.suppress(Abort))
            if (self.name, number) == ("native-abandon", 4):
                # Only a commit would send the offsets, and a killed member would delay its successor.
                await stack.enter_async_context(self.producer.transaction())
            elif self._native:
                consumer = await stack.enter_async_context(
                    self._client.consumer(
                        INPUT, group_id=self.name, enable_auto_commit=False, auto_offset_reset="earliest"
                    )
                )
                while (await consumer.getone()).offset < number - 1:
                    pass
                (await stack.enter_async_context(self.producer.transaction())).add_offsets(consumer)
            else:
                await stack.enter_async_context(self.producer.transaction())
                await self.producer.send_offsets_to_transaction({aiokafka.TopicPartition(INPUT, 0): number}, self.name)
            for topic in OUTPUTS:
                # Large enough that transactions span segments.
                await self.producer.send_and_wait(topic, bytes(1000), key=f"{self.name} {number}".encode())
            yield


async def input_lines() -> asyncio.StreamReader:
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    return reader


async def hold(client: flyq.Client, directory: Path) -> None:
    """With each id, commit transaction 1, abort 2, commit 3 and leave 4 open.

    After the first input line, end transaction 4 as the id says. The caller then kills this process.
    """
    settings = {"num_partitions": 2, "configs": {"segment.bytes": 4096}}
    await client.admin.create_topics({INPUT: {"num_partitions": 1}} | dict.fromkeys(OUTPUTS, settings))
    async with client.producer() as producer:
        await producer.send_many(INPUT, [b"transfer"] * 10)
    lines, proceed = await input_lines(), asyncio.Event()
    written, opened, ended = asyncio.Barrier(len(IDS)), asyncio.Barrier(len(IDS) + 1), asyncio.Barrier(len(IDS) + 1)

    async def write(writer: Writer) -> None:
        async with writer.producer:
            for number in (1, 2, 3):
                async with writer.transfer(number):
                    if number == 2:
                        raise Abort
            await written.wait()
            async with writer.transfer(4):
                await opened.wait()
                await proceed.wait()
                if writer.name.endswith("abort"):
                    raise Abort
                if writer.name.endswith("abandon"):
                    await ended.wait()
                    await asyncio.Future()
        await ended.wait()

    async with asyncio.TaskGroup() as tasks:
        for name in IDS:
            tasks.create_task(write(Writer(client, directory, name)))
        await opened.wait()
        print("progress")
        await lines.readline()
        proceed.set()
        await ended.wait()
        print("progress")


async def take_over(client: flyq.Client, directory: Path) -> None:
    """Commit transaction 5 with a new producer for each id, which aborts the abandoned transactions."""
    for name in IDS:
        writer = Writer(client, directory, name)
        async with writer.producer, writer.transfer(5):
            pass


async def await_markers(client: flyq.Client) -> None:
    while any(info.unmarked for info in await client.admin.list_transactions()):  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def dump(client: flyq.Client, directory: Path) -> None:
    """Print the committed records, the groups' offsets and the transactional ids as JSON."""
    await await_markers(client)
    records = {topic: await application.read(client, topic) for topic in OUTPUTS}
    for topic, expected in records.items():
        options = kafka_application.options(directory) | {"isolation_level": "read_committed"}
        async with aiokafka.AIOKafkaConsumer(topic, auto_offset_reset="earliest", **options) as consumer:
            found = [application.row(await consumer.getone()) for _ in expected]
        assert sorted(found) == sorted(map(application.row, expected))
    state = {
        "keys": {topic: sorted(record.key.decode() for record in found) for topic, found in records.items()},
        "records": {topic: [[r.partition, r.offset, r.timestamp] for r in found] for topic, found in records.items()},
        "offsets": {name: at.offset for name in IDS for at in (await client.admin.group_offsets(name)).values()},
        "ids": {
            info.transactional_id.decode(): {
                "state": info.state,
                "producer": [info.producer_id, info.producer_epoch, info.timeout_ms, info.started_ms],
                "topics": sorted(topic for topic, _ in info.partitions),
                "groups": [group.decode() for group in info.groups],
            }
            for info in await client.admin.list_transactions()
        },
    }
    print(json.dumps(state))


async def load(client: flyq.Client, directory: Path, topic: str) -> None:
    """Write transactions in both protocols, and copy their records with `run(exactly_once=)`, until input ends.

    Respond to each request after further progress. Finally, check that both topics hold each committed record once.
    """
    copy = f"{topic}-copy"
    await client.admin.create_topics({name: {"num_partitions": 3} for name in (topic, copy)})
    committed: dict[str, list[bytes]] = {"native": [], "kafka": []}
    copied: set[bytes] = set()
    stopping, progress, pace = asyncio.Event(), asyncio.Event(), application.Pace(0.05)

    async def produce(protocol: str) -> None:
        async with Writer(client, directory, f"{protocol}-{topic}").producer as producer:
            for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
                value = b"%s %09d" % (protocol.encode(), number)
                with contextlib.suppress(Abort, TransactionAborted):
                    async with producer.transaction():
                        for delivery in [await producer.send(topic, value, partition=p) for p in range(3)]:
                            await delivery
                        if number % 3 == 1:
                            raise Abort
                    committed[protocol].append(value)
                await pace.pause()

    async def watch() -> None:
        async with client.consumer(copy, auto_offset_reset="earliest") as consumer:
            async for record in consumer:
                copied.add(record.value)
                progress.set()

    async def until_copied(counts: dict[str, int]) -> None:
        while not all(len(copied.intersection(committed[protocol])) >= count for protocol, count in counts.items()):
            progress.clear()
            with contextlib.suppress(TimeoutError):  # a copy can arrive before its producer learns of the commit
                await asyncio.wait_for(progress.wait(), 1)

    async with (
        client.producer(transactional_id=copy) as output,
        client.consumer(topic, group_id=copy, auto_offset_reset="earliest") as consumer,
        asyncio.TaskGroup() as tasks,
    ):

        async def handle(record: flyq.ConsumerRecord) -> None:
            await output.send(copy, record.value, partition=record.partition)

        readers = [tasks.create_task(consumer.run(handle, exactly_once=output)), tasks.create_task(watch())]
        producers = [tasks.create_task(produce(protocol)) for protocol in committed]
        async for _ in pace.requests(await input_lines()):
            await until_copied({protocol: len(values) + 2 for protocol, values in committed.items()})
            print("progress")
        stopping.set()
        await asyncio.wait(producers)
        await await_markers(client)
        while any(lag.records for lag in (await client.admin.group_lag(copy)).values()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        for reader in readers:
            reader.cancel()
    await await_markers(client)
    await check_exactness(client, topic, copy, committed)


async def check_exactness(client: flyq.Client, topic: str, copy: str, committed: dict[str, list[bytes]]) -> None:
    written, copied = [[(r.partition, r.value) for r in await application.read(client, name)] for name in (topic, copy)]
    assert copied == written
    for protocol, values in committed.items():
        found = [(partition, value) for partition, value in written if value.startswith(protocol.encode())]
        assert values and found == list(itertools.product(range(3), values)), protocol


async def main(action: str, directory: str, *arguments: str) -> None:
    actions = {"hold": hold, "take_over": take_over, "dump": dump, "load": load}
    if action == "hold":  # One client must work both with a broker of any release and with its upgraded successor.
        flyq.net.client.is_too_old = lambda version: False
    async with flyq.connect(**application.options(Path(directory))) as client:
        await actions[action](client, Path(directory), *arguments)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
