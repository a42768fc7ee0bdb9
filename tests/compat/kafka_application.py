"""The counterpart of `application` with a Kafka client: `kafka_application ACTION DIRECTORY`."""

from __future__ import annotations

import asyncio
import json
import ssl
import sys
import tomllib
from pathlib import Path
from typing import Any

import application
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

import flyq

TOPIC, GROUP = "payments", "classic"
CODECS = (None, "gzip", "snappy", "lz4", "zstd")
RECORDS, COMMITTED = 20 * len(CODECS), 40


def options(directory: Path) -> dict[str, Any]:
    configs = [tomllib.loads(path.read_text()) for path in directory.glob("*/flyq.toml")]
    found = {"bootstrap_servers": [f"127.0.0.1:{config['kafka']['port']}" for config in configs]}
    native = application.options(directory)
    if "ssl" in native:
        found |= {
            "security_protocol": "SASL_SSL",
            "ssl_context": ssl.create_default_context(cafile=native["ssl"]),
            "sasl_plain_username": native["user"],
            "sasl_plain_password": native["password"],
        }
    return found


def member(directory: Path) -> AIOKafkaConsumer:
    """A static member, which stays in the stored group after it closes."""
    return AIOKafkaConsumer(
        TOPIC,
        group_id=GROUP,
        group_instance_id="instance",
        session_timeout_ms=600_000,
        enable_auto_commit=False,
        auto_offset_reset="earliest",
        **options(directory),
    )


async def populate(client: flyq.Client, directory: Path) -> None:
    """Store Kafka batches with every codec, and a classic group with an assignment and offsets."""
    await client.admin.create_topics({TOPIC: {"num_partitions": 1, "configs": {"segment.bytes": 4096}}})
    for codec in CODECS:
        async with AIOKafkaProducer(compression_type=codec, enable_idempotence=True, **options(directory)) as producer:
            headers = [("codec", str(codec).encode())]
            sent = [await producer.send(TOPIC, b"%200d" % n, b"k%d" % n, headers=headers) for n in range(20)]
            await asyncio.gather(*sent)
    async with member(directory) as consumer:
        await consumer.getone()
        await consumer.commit({TopicPartition(TOPIC, 0): (COMMITTED, "metadata")})


async def dump(client: flyq.Client, directory: Path) -> None:
    """Print the state that `populate` created as JSON."""
    async with AIOKafkaConsumer(TOPIC, auto_offset_reset="earliest", **options(directory)) as consumer:
        records = [application.row(await consumer.getone()) for _ in range(RECORDS)]
    assert records == list(map(application.row, await application.read(client, TOPIC)))
    [group] = (await client.admin.describe_groups([GROUP])).values()
    members = [[m.member.hex(), m.instance.decode(), m.assigned] for m in group.members]
    offsets = [[at.offset, at.metadata] for at in group.offsets.values()]
    assert offsets == [[COMMITTED, "metadata"]]
    print(json.dumps({"records": records, "members": members}))


async def resume(client: flyq.Client, directory: Path) -> None:
    """Append to the log, and let the group continue from its offset."""
    async with AIOKafkaProducer(enable_idempotence=True, **options(directory)) as producer:
        assert (await producer.send_and_wait(TOPIC, b"next")).offset == RECORDS
    async with member(directory) as consumer:
        for offset in range(COMMITTED, RECORDS + 1):
            assert (await consumer.getone()).offset == offset
        await consumer.commit()


async def load(client: flyq.Client, directory: Path, topic: str) -> None:
    await client.admin.create_topics({topic: {"num_partitions": 3}})
    async with (
        AIOKafkaProducer(enable_idempotence=True, **options(directory)) as producer,
        AIOKafkaConsumer(topic, group_id=topic, auto_offset_reset="earliest", **options(directory)) as consumer,
    ):
        await application.run_load(client, topic, producer, consumer)


async def main(action: str, directory: str, *arguments: str) -> None:
    actions = {"populate": populate, "dump": dump, "resume": resume, "load": load}
    async with flyq.connect(**application.options(Path(directory))) as client:
        await actions[action](client, Path(directory), *arguments)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
