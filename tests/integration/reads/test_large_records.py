"""A fetch leaves out a large batch that does not fit without reading it, and a later response has it."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import NamedTuple

import pytest

import flyq
from flyq.model.errors import CorruptLog
from flyq.model.limits import KIB, MIB
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.builder import encode_batch
from tests.support.kafka.listener import kafka_broker
from tests.support.storage.counted_reads import count_reads

pytestmark = pytest.mark.slow

LARGE, SMALL = (bytes(encode_batch([1], None, [bytes(size)])) for size in (200 * KIB, 10))
PARTITIONS = 3


class Topic(NamedTuple):
    connection: ClientConnection
    topic_id: int

    async def write(self, partition: int, batch: bytes, count: int) -> None:
        for _ in range(count):
            request = m.ProduceRequest([m.ProducePartition(self.topic_id, partition, len(batch))])
            response, _ = await self.connection.start_call(apis.PRODUCE, request, [batch])
            assert not response.partitions[0].error

    async def fetches(self, own_limit: int, limit: int, session: bool) -> AsyncIterator[m.FetchResult]:
        """Yield the results of 20 fetches that always name the partitions in the same order."""
        offsets, session_id = [0] * PARTITIONS, 0
        for number in range(20):
            wanted = [m.FetchPartition(self.topic_id, *position, own_limit) for position in enumerate(offsets)]
            epoch = m.NEW_SESSION + number if session else m.NO_SESSION
            request = m.FetchRequest(wanted, 0, 1, limit, session_id=session_id, session_epoch=epoch)
            response, payload = await self.connection.start_call(apis.FETCH, request)
            session_id = response.session_id
            assert len(payload) <= max(limit, len(LARGE))
            for result in response.partitions:
                offsets[result.partition] += result.size // (len(LARGE) if result.size >= len(LARGE) else len(SMALL))
                yield result


@pytest.fixture
async def topic(tmp_path: Path) -> AsyncIterator[Topic]:
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS, "configs": {"flush.policy": "os"}}})
        state, *_ = await client.admin.describe_partitions(["t"])
        host, _, port = broker.address.rpartition(":")
        async with aclosing(await ClientConnection.open(host, int(port), client_id="test")) as connection:
            yield Topic(connection, state.topic_id)


@pytest.mark.parametrize("session", [False, True])
async def test_each_byte_is_read_once(topic: Topic, monkeypatch: pytest.MonkeyPatch, session: bool) -> None:
    for partition in range(PARTITIONS):
        await topic.write(partition, LARGE, 4)
    copied = count_reads(monkeypatch)
    for limits in ((150 * KIB, MIB), (300 * KIB, MIB), (MIB, 500 * KIB)):
        copied.clear()
        served = sum([result.size async for result in topic.fetches(*limits, session)])
        assert served == PARTITIONS * 4 * len(LARGE) and sum(copied) < 1.01 * served


@pytest.mark.parametrize("session", [False, True])
@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_busy_partition_hides_neither_large_batches_nor_their_damage(
    topic: Topic, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_damaged: bool, session: bool
) -> None:
    await topic.write(0, SMALL, 25)  # more than the fetches can read
    for partition in (1, 2):
        await topic.write(partition, LARGE, 3)
    if is_damaged:
        with (tmp_path / "data" / "t-2" / f"{0:020}.log").open("r+b") as file:
            os.pwrite(file.fileno(), (300 * KIB).to_bytes(4), len(LARGE) + 8)
    count_reads(monkeypatch)
    results = [result async for result in topic.fetches(len(SMALL), MIB, session)]
    served = [sum(result.size for result in results if result.partition == number) for number in range(PARTITIONS)]
    assert served[0] > 0 and served[1:] == [3 * len(LARGE), len(LARGE) * (1 if is_damaged else 3)]
    errors = {(result.partition, result.error) for result in results if result.error}
    assert errors == ({(2, CorruptLog.code)} if is_damaged else set())
