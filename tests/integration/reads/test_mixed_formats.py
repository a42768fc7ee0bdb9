"""A real broker with logs that hold both record formats."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import pytest
from msgspec.structs import replace

import flyq
from flyq.app.broker import Broker
from flyq.broker.services.reads import converter
from flyq.client.api import Client
from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.login import Login, open_connection
from flyq.host.os_filesystem import OsFileSystem
from flyq.model import errors as e
from flyq.net.client import ClientConnection
from flyq.records.builder import encode_batch
from flyq.records.formats.compression import codec_name
from flyq.records.header import iter_headers
from flyq.records.message import StoredRecord
from flyq.storage.tools import offline, verify
from tests.support.brokers.compacted_topic import CONFIGS, TP, compacted, config, read_all
from tests.support.kafka.batches import (
    CODECS,
    changed,
    fetch_batches,
    kafka_batch,
    kafka_records,
    produce_batch,
    sample,
)

MALFORMED = changed(kafka_batch(sample(3)), b"\xff" * 50)


class Rig:
    def __init__(self, broker: Broker, client: Client, connection: ClientConnection) -> None:
        self.broker, self.client, self.connection = broker, client, connection

    async def create(self, configs: dict[str, str]) -> None:
        await self.client.admin.create_topics({"t": {"num_partitions": 1, "configs": {"retention.ms": "-1"} | configs}})
        self.topic_id = (await self.client._require_open_cluster().topic("t")).topic_id

    async def produce(self, batch: bytes) -> int:
        return await produce_batch(self.connection, self.topic_id, batch)

    async def fetch(self, *formats: int) -> bytes:
        return await fetch_batches(self.connection, self.topic_id, *formats)

    async def fill(self) -> list[StoredRecord]:
        """Write 100 records of 10 keys, in both formats and with every codec."""
        written = []
        for number in range(10):
            records = sample(10, 1000 + 10 * number)
            columns = zip(*[(r.timestamp, r.key, r.value, r.headers) for r in records], strict=True)
            native = encode_batch(*columns, codec=number // 2)
            base = await self.produce(kafka_batch(records, CODECS[number // 2]) if number % 2 else native)
            written += [replace(record, offset=base + record.offset) for record in records]
        return written

    async def roll(self) -> None:
        for _ in range(2):
            await self.produce(kafka_batch([StoredRecord(0, 2000, b"filler", bytes(4000))]))


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    before = set(threading.enumerate())
    async with Broker(config(tmp_path)) as broker, flyq.connect(broker.address) as client:
        host, port = broker.address.rsplit(":", 1)
        connection = await open_connection(Address(host, int(port)), Login(), client_id="test", ssl=None, timeout=30)
        yield Rig(broker, client, connection)
        connection.close()
    assert not [thread for thread in set(threading.enumerate()) - before if "flyq-convert" in thread.name]


def stored(records: list[flyq.ConsumerRecord]) -> list[StoredRecord]:
    return [StoredRecord(r.offset, r.timestamp, r.key, r.value, tuple(r.headers)) for r in records]


async def test_every_reader_sees_both_formats(rig: Rig, tmp_path: Path) -> None:
    await rig.create({"index.secondary": "key"})
    written = await rig.fill()
    assert [header.magic for _, header in iter_headers(await rig.fetch(2, 3))] == [3, 2] * 5
    assert stored(await read_all(rig.client)) == kafka_records(await rig.fetch(2)) == written
    assert stored([record async for record in rig.client.lookup("t", "key", b"k3")]) == written[3::10][::-1]
    async with rig.client.consumer("t") as consumer:
        assert stored([record async for record in consumer.backwards(100)]) == written[::-1]
        assert (await consumer.offsets_for_times({TP: 1055}))[TP].offset == 55
    async with aiohttp.ClientSession(f"http://{rig.broker.address}") as http:
        for path in ("records?key=k3", "lookup?field=key&value=k3&order=oldest"):
            async with http.get(f"/v1/topics/t/{path}") as response:
                assert [record["offset"] for record in (await response.json())["records"]] == list(range(3, 100, 10))
    await rig.produce(kafka_batch(sample(10), "snappy"))
    (segment,) = offline.stat(OsFileSystem(), str(tmp_path / "t-0")).segments
    assert {codec_name(n): count for n, count in segment.codecs.items()} == dict.fromkeys(CODECS, 2) | {"snappy": 3}
    with pytest.raises(e.InvalidRequest, match="formats must include"):
        await rig.fetch(7)


async def test_compaction_works_across_formats(rig: Rig, tmp_path: Path) -> None:
    await rig.create(CONFIGS)
    written = await rig.fill()
    await rig.produce(encode_batch([2000], [b"k0"], [None]))
    await rig.produce(kafka_batch([StoredRecord(0, 2000, b"k9", None)]))
    await read_all(rig.client)  # fills the cache with batches that compaction then changes
    await rig.roll()
    await compacted(rig.broker)
    records = stored(await read_all(rig.client))
    assert [record for record in records if record.offset < 100] == written[91:99]
    assert kafka_records(await rig.fetch(2)) == records
    assert [h.magic for _, h in iter_headers(await rig.fetch(2, 3)) if h.base_offset == 90] == [2]
    assert [p for p in verify.verify(OsFileSystem(), str(tmp_path / "t-0"), deep=True) if p.kind != "tail"] == []


async def test_a_malformed_batch_is_an_error_that_survives_compaction(rig: Rig) -> None:
    await rig.create(CONFIGS | {"cleanup.policy": "delete", "validate.records": "header"})
    await rig.produce(kafka_batch([StoredRecord(0, 1, b"first", b"v")]))
    await rig.produce(MALFORMED)
    await rig.fill()
    await rig.roll()
    await rig.client.admin.alter_configs("t", {"cleanup.policy": "compact"})
    await compacted(rig.broker)
    async with rig.client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert (await consumer.getone()).key == b"first"
        with pytest.raises(e.CorruptLog, match="offsets 1 to 3 cannot be converted"):
            await consumer.getone()
        consumer.skip_corrupt()
        assert (await consumer.getone()).offset == 94
    assert not any((await rig.client.admin.describe_health()).values())


@pytest.mark.parametrize(("codec", "converted"), [("zstd", 1), ("none", 5)])
async def test_a_consumer_spares_the_broker_from_compressing_again(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, codec: str, converted: int
) -> None:
    await rig.create({})
    monkeypatch.setattr(converter, "convert", spy := Mock(wraps=converter.convert))
    async with rig.client.consumer("t", auto_offset_reset="earliest") as consumer:
        for number in range(5):
            await rig.produce(kafka_batch(sample(100), codec))
            found = stored([await consumer.getone() for _ in range(100)])
            assert found == [replace(record, offset=100 * number + record.offset) for record in sample(100)]
    assert spy.call_count == converted


@pytest.mark.slow
async def test_the_broker_still_splits_a_batch_that_is_too_large_for_the_consumer(rig: Rig) -> None:
    await rig.create({})
    await rig.produce(kafka_batch(sample(1), "zstd"))
    async with rig.client.consumer("t", auto_offset_reset="earliest", max_decompressed_bytes=4 << 20) as consumer:
        assert (await consumer.getone()).offset == 0
        await rig.produce(kafka_batch([StoredRecord(n, 1, None, bytes(100_000)) for n in range(100)], "zstd"))
        assert [(await consumer.getone()).offset for _ in range(100)] == list(range(1, 101))


async def test_a_malformed_batch_after_a_compressed_one_is_the_same_error(rig: Rig) -> None:
    await rig.create({"validate.records": "header"})
    await rig.produce(kafka_batch(sample(1), "zstd"))
    async with rig.client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert (await consumer.getone()).offset == 0
        await rig.produce(MALFORMED)
        await rig.produce(kafka_batch(sample(1), "zstd"))
        with pytest.raises(e.CorruptLog, match="offsets 1 to 3 cannot be converted"):
            await consumer.getone()
        consumer.skip_corrupt()
        assert (await consumer.getone()).offset == 4


async def test_validators_see_kafka_records(rig: Rig) -> None:
    await rig.create({"validators": "header-required:trace", "cleanup.policy": "compact"})
    good = StoredRecord(0, 1, b"k", bytes(200), (("trace", b"1"),))
    for batch, error in (
        (kafka_batch([replace(good, headers=())], "lz4"), e.RejectedByValidator),
        (kafka_batch([replace(good, key=None)]), e.KeyRequired),
        (MALFORMED, e.CorruptBatch),
    ):
        with pytest.raises(error):
            await rig.produce(batch)
    assert await rig.produce(kafka_batch([good], "zstd")) == 0


async def test_records_without_timestamps_keep_their_order_and_age_from_their_append(rig: Rig) -> None:
    await rig.create({"retention.ms": "3600000", "segment.bytes": "4096"})
    batches = [kafka_batch([StoredRecord(0, time, None, bytes(4000))]) for time in (5, -1, 5, -1)]
    assert await asyncio.gather(*map(rig.produce, batches)) == [0, 1, 2, 3]
    async with asyncio.timeout(20), rig.client.consumer("t") as consumer:
        while not (await consumer.beginning_offsets([TP]))[TP]:
            await rig.broker.core._partitions.housekeeping()
    assert [(record.offset, record.timestamp) for record in await read_all(rig.client)] == [(1, -1), (2, 5), (3, -1)]


@pytest.mark.parametrize("newest_first", [False, True])
async def test_a_lookup_returns_a_record_that_cannot_be_converted(rig: Rig, newest_first: bool) -> None:
    await rig.create({"index.secondary": "key"})
    await rig.produce(kafka_batch([replace(r, headers=(("h", None),) * 1001 * (r.offset == 2)) for r in sample(5)]))
    found = rig.client.lookup("t", "key", b"k", prefix=True, newest_first=newest_first)
    assert [r.offset async for r in found] == sorted(range(5), reverse=newest_first)
    assert [r.offset async for r in rig.client.lookup("t", "key", b"k3", newest_first=newest_first)] == [3]
