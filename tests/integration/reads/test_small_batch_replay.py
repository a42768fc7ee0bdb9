"""However many readers and partitions replay small transactions, one event loop iteration filters few batches."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import flyq
from bench.transactions.large_log import LargeLog, write_segment
from bench.transactions.replay_readers import Replay, read_all
from flyq.app.broker import Broker
from flyq.broker.services.reads import visible_reads
from flyq.host.os_filesystem import OsFile
from flyq.model.limits import KIB
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.header import ALL_FORMATS, iter_headers
from tests.support.brokers.evictions import BOTH_TIERS, evict, tiered_broker
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.listener import kafka_broker

pytestmark = pytest.mark.slow

PARTITIONS, READERS = 3, 3
MAX_BATCHES = 1536
"""The most that one iteration may filter: about 5 ms of work."""


class Ledger(NamedTuple):
    broker: Broker
    topic_id: int
    log: LargeLog
    filtered: Counter[int]
    """The number of batches that were filtered, by event loop iteration."""


@pytest.fixture
def tiered() -> bool:
    return False


@pytest.fixture
async def ledger(request: Any, tiered: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Ledger]:
    """A broker whose partitions have about 3,200 batches each. The parameter is the share of aborts."""
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS}})
        topic_id = (await readable(client, 0))[0].topic_id
    for partition in range(PARTITIONS):
        directory = tmp_path / "data" / f"t-{partition}"
        share = getattr(request, "param", 0.25)
        log = write_segment(directory / f"{0:020}.log", 300 * KIB, abort_share=share, producers=3)
    loop, filtered, iteration = asyncio.get_running_loop(), Counter[int](), 0

    def counting(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(data: Any, *arguments: Any) -> Any:
            filtered[iteration] += sum(1 for _ in iter_headers(data))
            return function(data, *arguments)

        return call

    def tick() -> None:
        nonlocal iteration, ticker
        iteration, ticker = iteration + 1, loop.call_soon(tick)

    for name in ("with_holes", "with_control_batches"):
        monkeypatch.setattr(visible_reads, name, counting(getattr(visible_reads, name)))
    start = tiered_broker if tiered else kafka_broker
    async with start(tmp_path) as broker, flyq.connect(broker.address) as client:
        await readable(client, log.next_offset)
        if tiered:
            await evict(broker, "t", [log.next_offset // 2], 100 * KIB)
        ticker = loop.call_soon(tick)
        yield Ledger(broker, topic_id, log, filtered)
        ticker.cancel()


async def readable(client: flyq.Client, end: int) -> list[Any]:
    async with asyncio.timeout(TIMEOUT):
        while True:
            partitions = await client.admin.describe_partitions(["t"])
            if all(partition.high_watermark == end for partition in partitions):
                return partitions
            await asyncio.sleep(0.02)


async def assert_replay_is_paced(ledger: Ledger, protocol: str, committed: bool) -> None:
    broker, topic_id, log, filtered = ledger
    ranges = [range(log.next_offset)] * READERS
    replay = Replay(
        protocol, committed, broker.address, broker.kafka_address, "t", topic_id, PARTITIONS, ranges, math.inf
    )
    async with asyncio.timeout(4 * TIMEOUT):
        progress = await read_all(replay)
    assert progress.records == READERS * PARTITIONS * (log.committed if committed else log.transactions)
    assert 0 < max(filtered.values()) <= MAX_BATCHES


@pytest.mark.parametrize("protocol", ["native", "kafka"])
@BOTH_TIERS
async def test_a_replay_from_memory_and_from_disk(ledger: Ledger, protocol: str, monkeypatch: Any) -> None:
    for committed in (True, False):
        await assert_replay_is_paced(ledger, protocol, committed)
    monkeypatch.setattr(OsFile, "pread_cached", lambda *_: None)
    await assert_replay_is_paced(ledger, protocol, True)


@pytest.mark.parametrize("ledger", [1.0], indirect=True)
@BOTH_TIERS
async def test_a_long_run_of_aborted_transactions(ledger: Ledger) -> None:
    for protocol in ("native", "kafka", "http"):
        await assert_replay_is_paced(ledger, protocol, True)


async def fetch(ledger: Ledger, request: m.FetchRequest) -> tuple[Any, memoryview]:
    host, _, port = ledger.broker.address.rpartition(":")
    connection = await ClientConnection.open(host, int(port), client_id="test")
    try:
        async with asyncio.timeout(TIMEOUT):
            return await connection.start_call(apis.FETCH, request)
    finally:
        connection.close()


@pytest.mark.parametrize("backwards", [False, True])
async def test_every_partition_gets_records_without_waiting_for_min_bytes(ledger: Ledger, backwards: bool) -> None:
    offset = ledger.log.next_offset if backwards else 0
    wanted = [m.FetchPartition(ledger.topic_id, partition, offset) for partition in range(PARTITIONS)]
    request = m.FetchRequest(wanted, 60_000, 512 * KIB, backwards=backwards, formats=ALL_FORMATS)
    for response, _ in await asyncio.gather(*(fetch(ledger, request) for _ in range(READERS))):
        assert [result.size > 0 for result in response.partitions] == [True] * PARTITIONS
    assert 0 < max(ledger.filtered.values()) <= MAX_BATCHES
