"""Every client follows logs that Kafka cannot have: converted ones, restored ones, and those that end in a gap.

Each reader first reads a log to its end and waits there. It must then get one more record, and nothing else.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import flyq
from flyq.client.api import Client
from flyq.records.message import StoredRecord
from tests.kafka_compat.results import HERE
from tests.kafka_compat.scenarios import GZIP_ONLY, ScenarioFailed, readers
from tests.support.backup.backups import back_up, restore
from tests.support.kafka.batches import CODECS, lz4_batch_with_checksums, produce_batch
from tests.support.kafka.listener import kafka_broker

STORED_LOGS = "stored-logs"
READ_SECONDS = 60
IDLE_SECONDS = 2
"""Longer than any reader's fetch waits, so that each gets a response at the end of the log."""
COMPACTED = {"cleanup.policy": "compact", "segment.ms": 1, "delete.retention.ms": 0, "min.cleanable.dirty.ratio": 0}
VALUE = bytes(10_000)


async def write_compacted(client: Client, topic: str, codecs: tuple[str, ...]) -> None:
    """Leave batches without their last record, and empty batches at the start, in the middle and at the end."""
    await client.admin.create_topics({topic: {"num_partitions": 1, "configs": COMPACTED}})
    for codec in codecs:
        async with client.producer(compression=codec, raise_errors=True) as producer:
            for keys in (["hot"], ["hot"], ["hot", f"{codec}-a", "hot", f"{codec}-b", "hot"], ["hot"], ["hot"]):
                await producer.send_many(topic, [(key.encode(), VALUE) for key in keys], partition=0)
                await producer.flush()
    async with client.producer(raise_errors=True) as producer:
        await producer.send_and_wait(topic, None, key=b"hot")
    async with asyncio.timeout(READ_SECONDS):
        while len(await native_lines(client, topic)) > 2 * len(codecs):
            await client.admin.run_compaction([topic], wait=True)
    await client.admin.alter_configs(topic, {"segment.ms": "1h"})  # the next record stays in a segment of its own


async def write_restored(client: Client, topic: str, codecs: tuple[str, ...], directory: Path) -> None:
    """A restore leaves empty batches in place of markers and aborted batches."""
    await client.admin.create_topics({topic: {"num_partitions": 1}})
    for codec in codecs:
        async with client.producer(compression=codec, transactional_id=topic) as producer:
            for key in ("aborted", "committed", "aborted"):
                with suppress(InterruptedError):
                    async with producer.transaction():
                        await producer.send_many(topic, [(key.encode(), VALUE)] * 3, partition=0)
                        await producer.flush()
                        if key == "aborted":
                            raise InterruptedError
    await back_up(client, directory / topic)
    await client.admin.delete_topics([topic])
    await restore(client, directory / topic, topics=[topic])


async def write_block_checksums(client: Client, topic: str) -> None:
    await client.admin.create_topics({topic: {"num_partitions": 1}})
    topic_id = (await client.admin.describe_topics([topic]))[topic].topic_id
    connection = await client._require_open_cluster().any_connection()
    for count in (1, 20):
        records = [StoredRecord(number, time.time_ns() // 10**6, b"key", VALUE) for number in range(count)]
        await produce_batch(connection, topic_id, lz4_batch_with_checksums(records))


async def native_lines(client: Client, topic: str) -> list[str]:
    records = [record async for batch in client.read(topic) for record in batch.records]
    return [f"{r.offset} {r.key.decode()} {-1 if r.value is None else len(r.value)}" for r in records]


async def read_lines(process: asyncio.subprocess.Process, lines: list[str], count: int) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(READ_SECONDS):
            while len(lines) < count and (line := await process.stdout.readline()):
                lines.append(line.decode().rstrip())


async def stop(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.communicate()


async def follow(client: Client, address: str, topic: str, commands: dict[str, list[str]]) -> list[str]:
    """Return a failure for each reader whose records differ from the native client's."""
    count = len(await native_lines(client, topic))
    options = {"stdout": asyncio.subprocess.PIPE, "cwd": HERE.parents[1], "env": os.environ | {"PYTHONUNBUFFERED": "1"}}
    found: dict[str, list[str]] = {name: [] for name in commands}
    async with AsyncExitStack() as stack:
        processes = {}
        for name, command in commands.items():
            processes[name] = await asyncio.create_subprocess_exec(
                *command, address, topic, "read_committed", **options
            )
            stack.push_async_callback(stop, processes[name])
            await read_lines(processes[name], found[name], count)
        await asyncio.sleep(IDLE_SECONDS)
        async with client.producer(raise_errors=True) as producer:
            await producer.send_and_wait(topic, b"!", key=b"end")
        for name, process in processes.items():
            await read_lines(process, found[name], count + 1)
    expected = await native_lines(client, topic)
    return [f"{name} read {lines} from {topic}, not {expected}" for name, lines in found.items() if lines != expected]


async def check_stored_logs(directory: Path) -> str:
    """Return a summary. Raises `ScenarioFailed`."""
    commands = readers()
    gzip_only = {name: commands.pop(name) for name in GZIP_ONLY}
    async with kafka_broker(directory) as broker, flyq.connect(broker.address) as client:
        topics = {"block-checksums": commands}
        await write_block_checksums(client, "block-checksums")
        for suffix, codecs, chosen in (("all", CODECS, commands), ("gzip", ("none", "gzip"), gzip_only)):
            await write_compacted(client, f"compacted-{suffix}", codecs)
            await write_restored(client, f"restored-{suffix}", codecs, directory)
            topics |= {f"compacted-{suffix}": chosen, f"restored-{suffix}": chosen}
        failures = []
        for topic, chosen in topics.items():
            failures += await follow(client, broker.kafka_address, topic, chosen)
    if failures:
        raise ScenarioFailed("\n".join(failures))
    return f"{sum(map(len, topics.values()))} reads of {len(topics)} logs gave the records of FlyQ's client"
