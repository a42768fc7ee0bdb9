"""Measure acknowledgement latency and end-to-end latency under the soak load, one record at a time."""

from __future__ import annotations

import asyncio
import contextlib
import struct
import time
from typing import NamedTuple

from bench.soak.sequence import SequenceChecker, numbered_values
from bench.stats import latency_ms
from flyq.client.api import Client
from flyq.client.consumer.consumer import Consumer
from flyq.model.ids import TopicPartition

TOPIC = "soak-latency"
PARTITIONS = 3
RATE = 20.0
_SEND_TIME = struct.Struct(">8xd")
"""The send time in a value, after the sequence number."""
_PADDING = bytes(84)
_TIMEOUT_SECONDS = 60.0


class Latencies(NamedTuple):
    """Percentiles over one sampling interval, in milliseconds."""

    ack_p50: float
    ack_p99: float
    read_p50: float
    read_p99: float


class Probe:
    """A producer and a consumer that time single records."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.sent = [0] * PARTITIONS
        self.checker = SequenceChecker(PARTITIONS)
        self._send_time = time.perf_counter()
        self._acknowledged: list[float] = []
        self._received: list[float] = []

    async def run(self, stop: asyncio.Event) -> None:
        """Send until `stop` is set, then wait until the remaining records are read."""
        tps = [TopicPartition(TOPIC, number) for number in range(PARTITIONS)]
        async with self._client.consumer(partitions=tps, auto_offset_reset="earliest") as consumer:
            reader = asyncio.create_task(self._read(consumer))
            try:
                await self._send(stop)
                with contextlib.suppress(TimeoutError):  # unread records are then reported as lost
                    async with asyncio.timeout(_TIMEOUT_SECONDS):
                        for partition, number in enumerate(self.sent):
                            await self.checker.wait_until(partition, number)
            finally:
                reader.cancel()
                await asyncio.wait([reader])

    async def _send(self, stop: asyncio.Event) -> None:
        due, count = time.perf_counter(), 0
        async with self._client.producer() as producer:
            while not stop.is_set():
                due = max(due + 1 / RATE, time.perf_counter())  # sends missed during a slow one are skipped
                await asyncio.sleep(due - time.perf_counter())
                self._send_time = time.perf_counter()
                partition = count % PARTITIONS
                [value] = numbered_values(self.sent[partition], [_SEND_TIME.pack(self._send_time)[8:] + _PADDING])
                await producer.send_and_wait(TOPIC, value, partition=partition)
                self._acknowledged.append(time.perf_counter() - self._send_time)
                self.sent[partition] += 1
                count += 1

    async def _read(self, consumer: Consumer) -> None:
        async for record in consumer:
            assert record.value is not None
            (send_time,) = _SEND_TIME.unpack_from(record.value)
            self._received.append(time.perf_counter() - send_time)
            self.checker.check(record.partition, [record.value])

    def take_latencies(self) -> Latencies:
        """Return the latencies since the last call or, if there are none, the age of the record in flight."""
        in_flight = [time.perf_counter() - self._send_time]
        acknowledged, received = self._acknowledged or in_flight, self._received or in_flight
        self._acknowledged, self._received = [], []
        acks, reads = latency_ms(acknowledged), latency_ms(received)
        return Latencies(acks["p50"], acks["p99"], reads["p50"], reads["p99"])
