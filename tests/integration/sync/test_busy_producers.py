"""Asyncio and synchronous producers that send enough records to use the fast paths and adaptive batching."""

from __future__ import annotations

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any
from unittest import mock

import pytest

import flyq
from flyq import sync
from flyq.client.producer import compressor
from flyq.client.producer.writer import _YIELD_INTERVAL
from flyq.model import errors as e

MOMENT, MOMENT_MS = datetime(2100, 1, 1, 0, 0, 0, 123999, UTC), 4102444800123
COUNT = 3000
SETTINGS = [{}, {"compression": "zstd"}, {"compression": "gzip", "batch_size": 4096, "buffer_memory": 100_000}]


def fields(number: int) -> dict[str, Any]:
    return {
        "value": None if number % 7 == 0 else b"%d" % number * (number % 50),
        "key": None if number % 5 == 0 else b"%d" % number,
        "headers": [None, {"n": b"%d" % number}, [("é", None), ("b", b"")]][number % 3],
        "timestamp": [MOMENT, MOMENT.astimezone().replace(tzinfo=None), *[MOMENT_MS] * 9][number % 11],
    }


def check(client: sync.Client, topic: str, runs: list[list[flyq.RecordMetadata]]) -> None:
    with client.consumer(topic, auto_offset_reset="earliest") as consumer:
        stored = [consumer.getone() for _ in range(COUNT * len(runs))]
    for run in runs:
        offsets = [result.offset for result in run]
        assert offsets == sorted(set(offsets)) and len(run) == COUNT
        for number, result in enumerate(run):
            record, sent = stored[result.offset], fields(number)
            assert (record.key, record.value) == (sent["key"], sent["value"])
            assert list(record.headers) == list(dict(sent["headers"] or ()).items())
            assert record.timestamp == result.timestamp == MOMENT_MS


@pytest.mark.slow
@pytest.mark.parametrize("settings", SETTINGS)
def test_tasks(client: sync.Client, address: str, topic: str, settings: dict[str, Any]) -> None:
    async def send(producer: flyq.Producer) -> list[flyq.RecordMetadata]:
        deliveries = [await producer.send(topic, **fields(number)) for number in range(COUNT)]
        return [await delivery for delivery in deliveries]

    async def main() -> Any:
        async with flyq.connect(address) as connected, connected.producer(**settings) as producer:
            await producer.send_many(topic, [])
            messages = [flyq.Message(**fields(number)) for number in range(COUNT)]
            return await asyncio.gather(send(producer), send(producer), producer.send_many(topic, messages))

    check(client, topic, asyncio.run(main()))


@pytest.mark.slow
@pytest.mark.parametrize("settings", SETTINGS)
def test_threads(client: sync.Client, topic: str, settings: dict[str, Any]) -> None:
    def send(_: int) -> list[flyq.RecordMetadata]:
        deliveries = []
        for number in range(COUNT):
            record = fields(number)
            deliveries.append(producer.send(topic, **record))
            if record["headers"]:
                record["headers"].clear()
        return [delivery.result() for delivery in deliveries]

    with client.producer(**settings) as producer, ThreadPoolExecutor(3) as pool:
        producer.send_many(topic, [])
        runs = list(pool.map(send, range(3)))
    assert producer.buffered_bytes == 0
    check(client, topic, runs)


@pytest.mark.parametrize(
    ("name", "wrong"),
    [
        ("headers", {"h": 1}),
        ("headers", {"h": "\ud800"}),
        ("headers", {1: b""}),
        ("headers", 5),
        ("timestamp", 1.5),
        ("timestamp", datetime.min),
        ("key", "k"),
        ("value", bytearray(1)),
    ],
)
def test_an_error_names_the_parameter(client: sync.Client, topic: str, name: str, wrong: Any) -> None:
    record = {"value": b"v", name: wrong}
    with client.producer(raise_errors=False) as producer:
        with pytest.raises(e.InvalidRecord, match=name):
            producer.send(topic, **record)
        results = producer.send_many(topic, [b"a", flyq.Message(**record), b"b"])
    assert isinstance(results[1], e.InvalidRecord) and name in str(results.first_error) and results[2].offset == 1


async def test_a_send_loop_lets_its_records_be_delivered(address: str, topic: str) -> None:
    assert sys.getswitchinterval() < _YIELD_INTERVAL / 2, "a send loop can starve the broker's thread of the GIL"
    async with flyq.connect(address) as client, client.producer(buffer_memory=1 << 40) as producer:
        for _ in range(3):
            delivery = await producer.send(topic, b"v")
            while not delivery.done:
                await producer.send(topic, b"v")
            assert delivery.exception() is None
    with pytest.raises(e.ClientClosed):
        await producer.send(topic, b"v")


async def test_a_replaced_send_nowait_sees_every_record(address: str, topic: str) -> None:
    async with flyq.connect(address) as client, client.producer() as producer:
        await producer.send_and_wait(topic, b"v")
        with mock.patch.object(producer, "send_nowait", wraps=producer.send_nowait) as spy:
            deliveries = await asyncio.gather(*(producer.send(topic, b"v") for _ in range(500)))
        assert spy.call_count == 500
        assert [(await delivery).offset for delivery in deliveries] == list(range(1, 501))


async def test_the_loop_runs_while_a_batch_is_compressed(
    address: str, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, started, proceed = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    compress = compressor.compress_batch

    def blocked(plain: bytearray, codec: int) -> bytearray:
        loop.call_soon_threadsafe(started.set)
        proceed.wait()
        return compress(plain, codec)

    monkeypatch.setattr(compressor, "compress_batch", blocked)
    async with flyq.connect(address) as client, client.producer(compression="gzip") as producer:
        large = await producer.send(topic, bytes(500_000))
        await started.wait()
        small = await producer.send(topic, b"v")
        proceed.set()
        assert ((await large).offset, (await small).offset) == (0, 1)
