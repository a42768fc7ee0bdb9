"""Record validation on every listener, and getting past malformed batches that are already stored."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from msgspec.structs import replace

import flyq
from flyq.app.broker import Broker
from flyq.kafka.tables import produce as p
from flyq.model.errors import KeyRequired
from flyq.records.header import parse_header
from tests.support.commands import start
from tests.support.kafka.batches import changed, kafka_batch, kafka_records, sample
from tests.support.kafka.listener import RawClient, kafka_broker, raw_client
from tests.support.kafka.requests import NOW, fetch_request, produce_request, produced

TOPICS = {
    "t": {},
    "compact": {"cleanup.policy": "compact"},
    "validated": {"validators": "header-required:trace"},
    "unchecked": {"validate.records": "header"},
}
RECORDS = sample(4, NOW)
MALFORMED = changed(kafka_batch(RECORDS), b"\xff" * 50)


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    async with kafka_broker(tmp_path) as broker:
        async with flyq.connect(broker.address) as client:
            await client.admin.create_topics({n: {"num_partitions": 1, "configs": c} for n, c in TOPICS.items()})
        yield broker


@pytest.fixture
async def raw(broker: Broker) -> AsyncIterator[RawClient]:
    async with raw_client(broker.kafka_address) as raw:
        yield raw


async def write(raw: RawClient, topic: str, *batches: bytes) -> list[tuple[int, int]]:
    for one in batches:
        raw.send(produce_request(one, topic))
    return [produced(await raw.receive()) for _ in batches]


async def test_malformed_batches_are_refused_and_corrected_ones_deduplicated(raw: RawClient) -> None:
    def sequenced(batch: bytes, sequence: int) -> bytes:
        return changed(batch, producer_id=7, producer_epoch=0, base_sequence=sequence, last_offset_delta=3)

    late = sequenced(kafka_batch(RECORDS, max_timestamp=NOW), 0)
    skipping = sequenced(kafka_batch([replace(r, offset=100 * r.offset) for r in RECORDS], "zstd"), 4)
    good = sequenced(kafka_batch(RECORDS), 8)
    results = await write(raw, "t", MALFORMED, changed(MALFORMED, attributes=1), *[late, skipping, good] * 2)
    assert results == [(87, -1)] * 2 + [(0, 0), (0, 4), (0, 8)] * 2
    stored = (await raw.call(fetch_request(), 12)).responses[0].partitions[0].records
    assert kafka_records(stored) == [replace(record, offset=n) for n, record in enumerate(RECORDS * 3)]
    assert parse_header(stored).max_timestamp == NOW + 3


async def test_kafka_responses_name_the_invalid_records(raw: RawClient) -> None:
    async def result(topic: str, batch: bytes, version: int) -> p.ProducePartitionResult:
        return (await raw.call(produce_request(batch, topic), version)).responses[0].partition_responses[0]

    batch = kafka_batch([replace(r, key=None) if r.offset % 2 else r for r in sample(40)])
    for version in range(7, 12):
        refused = await result("compact", batch, version)
        named = [error.batch_index for error in refused.record_errors]
        assert (refused.error_code, named) == (87, list(range(1, 40, 2)) if version > 7 else [])
    (error,) = (await result("validated", batch, 9)).record_errors
    assert error.batch_index == 0 and "has no header trace" in error.batch_index_error_message


async def test_native_and_http_errors_name_the_records_without_a_key(broker: Broker) -> None:
    async with flyq.connect(broker.address) as client, client.producer() as producer:
        results = await producer.send_many("compact", [bytes(20)] * 10_000)
        assert isinstance(results.first_error, KeyRequired)
    assert results[0].details["records"] == list(range(10_000))
    records = [{"key": key, "value": "v", "partition": 0} for key in ("a", None, "c", None)]
    async with aiohttp.request("POST", f"http://{broker.address}/v1/topics/compact/records", json=records) as response:
        rows = (await response.json())["records"]
    assert [row["error"]["details"] for row in rows] == [{}, {"record": 1}, {}, {"record": 3}]


@pytest.mark.slow
async def test_the_runbook_gets_a_group_past_a_stored_batch(broker: Broker, raw: RawClient, tmp_path: Path) -> None:
    async def command(*arguments: str) -> tuple[int, str, str]:
        with start(*arguments) as process:
            out, err = await asyncio.to_thread(process.communicate)
        return process.returncode, out.decode(), err.decode()

    good, server = kafka_batch(RECORDS), ("-b", broker.address)
    assert await write(raw, "unchecked", good, MALFORMED, good) == [(0, 0), (0, 4), (0, 8)]
    code, out, _ = await command("log", "verify", "--deep", str(tmp_path / "data"))
    assert code == 10 and "offsets 4 to 7 cannot be decoded" in out
    code, _, err = await command("consume", "unchecked", "-o", "start", "-e", "--skip-corrupt", *server)
    assert code == 0 and "offsets 4 to 7" in err and "resumes at offset 8" in err
    reset = ("admin", "groups", "reset-offsets", "g", "unchecked", "-p", "0", "--to-offset", "8", "-y")
    assert (await command(*reset, *server))[0] == 0
    async with flyq.connect(broker.address) as client, client.consumer("unchecked", group_id="g") as consumer:
        assert (await consumer.getone()).offset == 8
