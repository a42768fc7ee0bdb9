"""Measure acknowledgement latency and end-to-end latency under the soak load, one record at a time."""

from __future__ import annotations

import asyncio
import contextlib
import struct
import time
from typing import NamedTuple

from bench.soak.numbers import Account, numbered
from bench.stats import percentile
from flyq.client.api import Client
from flyq.client.consumer.consumer import Consumer
from flyq.model.ids import TopicPartition

TOPIC = "soak-latency"
PARTITIONS = 3
RATE = 20.0
_BEGUN = struct.Struct(">8xd")
"""In a value, behind its number."""
_REST = bytes(84)
_PATIENCE = 60.0


class Times(NamedTuple):
    """Of an interval, in ms."""

    ack_p50: float
    ack_p99: float
    read_p50: float
    read_p99: float


class Probe:
    """A producer and a consumer of this process."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.sent = [0] * PARTITIONS
        self.account = Account(PARTITIONS)
        self._begun = time.perf_counter()
        self._acknowledged: list[float] = []
        self._received: list[float] = []

    async def run(self, stop: asyncio.Event) -> None:
        """Until `stop`, and until what was sent is read. Raises what the client raises."""
        tps = [TopicPartition(TOPIC, number) for number in range(PARTITIONS)]
        async with self._client.consumer(partitions=tps, auto_offset_reset="earliest") as consumer:
            reading = asyncio.create_task(self._read(consumer))
            try:
                await self._send(stop)
                with contextlib.suppress(TimeoutError):  # what is missing then is told as such
                    async with asyncio.timeout(_PATIENCE):
                        for partition, number in enumerate(self.sent):
                            await self.account.reached(partition, number)
            finally:
                reading.cancel()
                await asyncio.wait([reading])

    async def _send(self, stop: asyncio.Event) -> None:
        due, turn = time.perf_counter(), 0
        async with self._client.producer() as producer:
            while not stop.is_set():
                due = max(
                    due + 1 / RATE, time.perf_counter()
                )  # a record that took long is followed by the next at once
                await asyncio.sleep(due - time.perf_counter())
                self._begun = time.perf_counter()
                partition = turn % PARTITIONS
                [value] = numbered(self.sent[partition], [_BEGUN.pack(self._begun)[8:] + _REST])
                await producer.send_and_wait(TOPIC, value, partition=partition)
                self._acknowledged.append(time.perf_counter() - self._begun)
                self.sent[partition] += 1
                turn += 1

    async def _read(self, consumer: Consumer) -> None:
        async for record in consumer:
            assert record.value is not None
            (begun,) = _BEGUN.unpack_from(record.value)
            self._received.append(time.perf_counter() - begun)
            self.account.take(record.partition, [record.value])

    def take(self) -> Times:
        """The times since the last call. When nothing came, that of the record under way."""
        under_way = [time.perf_counter() - self._begun]
        acknowledged, received = sorted(self._acknowledged or under_way), sorted(self._received or under_way)
        self._acknowledged, self._received = [], []
        return Times(*(percentile(of, share) * 1000 for of in (acknowledged, received) for share in (0.5, 0.99)))

    @property
    def lost(self) -> int:
        """Records that were acknowledged and never read."""
        return self.account.skipped + self.account.behind(self.sent)
