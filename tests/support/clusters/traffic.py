"""Runs producers and a reader on one topic of a cluster, and checks their history at the end."""

from __future__ import annotations

import asyncio
import functools
import itertools
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import flyq
from flyq.client.consumer.consumer import Consumer
from flyq.client.producer.batch import Delivery
from flyq.client.producer.producer import Producer
from flyq.client.records import RecordMetadata
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.history import History
from tests.support.clusters.history_check import Report, check
from tests.support.clusters.racks import reader_racks
from tests.support.clusters.replica_logs import batch_count, difference

_NAMES = itertools.count(1)
_FILL_BATCH = 500


class Traffic:
    """A workload of `senders` producers, each sending `rate` records per second per partition, and one reader.

    Entering the context starts the workload; `verify` stops and checks it. `send_to` restricts the partitions that
    are written to. Extra keyword arguments are producer settings.
    With follower reads, each rack has a further reader.
    """

    def __init__(
        self,
        cluster: ProcessCluster,
        topic: str = "traffic",
        partitions: int = 3,
        *,
        senders: int = 2,
        rate: float = 100.0,
        send_to: Sequence[int] | None = None,
        configs: dict[str, Any] | None = None,
        client: dict[str, Any] | None = None,
        consumer: dict[str, Any] | None = None,
        replicas: int = 0,
        **settings: Any,
    ) -> None:
        self.cluster = cluster
        self.topic = topic
        self.tps = [TopicPartition(topic, number) for number in range(partitions)]
        self.acked = dict.fromkeys(range(partitions) if send_to is None else send_to, 0)
        self.acked_at: list[float] = []
        """Monotonic time of each acknowledgement, across all partitions."""
        self.read: dict[str, int] = {}
        """Number of records received by each reader."""
        self.errors: list[FlyqError] = []
        """Errors of the sends that were not acknowledged."""
        self.pace = 1.0
        """The share of their rate at which the producers send."""
        self.history = History(Path(cluster.directory) / f"history-{next(_NAMES)}.jsonl")
        self._senders, self._rate = senders, rate
        self._configs, self._settings = configs or {}, settings
        self._consumer, self._replicas = consumer or {}, replicas
        self._client = flyq.connect(cluster.bootstrap, client_id="traffic", **(client or {}))
        self._client_options = client or {}
        self._rack_readers: dict[str, asyncio.Task[None]] = {}
        self._stopping = asyncio.Event()
        self._progress = asyncio.Event()
        self._in_flight = 0
        self._ends: dict[TopicPartition, int] | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._producers: list[Producer] = []
        self._reader: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Traffic:
        await self._client.start()
        spec = {"num_partitions": len(self.tps), "replication_factor": self._replicas, "configs": self._configs}
        await self._client.admin.create_topics({self.topic: spec})
        self._reader = asyncio.ensure_future(self._follow())
        self._rack_readers = {rack: asyncio.create_task(self._follow_in(rack)) for rack in reader_racks(self.cluster)}
        for number in range(self._senders):
            self.add_sender(f"{self.topic}.{number}")
        await self.acknowledged(1)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        tasks = [*self._tasks, *self._rack_readers.values(), *([self._reader] if self._reader is not None else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._client.aclose()
        self.history.close()

    # -- producing ------------------------------------------------------------------------------------------

    def add_sender(self, name: str) -> None:
        """Start another producer, recorded in the history as process `name`."""
        producer = self._client.producer(**self._settings)
        self._producers.append(producer)
        self._tasks += [
            asyncio.ensure_future(self._send_loop(producer, name, self.tps[number])) for number in self.acked
        ]

    async def _send_loop(self, producer: Producer, name: str, tp: TopicPartition) -> None:
        due = time.monotonic()
        for number in itertools.count():
            if self._stopping.is_set():
                return
            value = f"{name}.{tp.partition}.{number}"
            op = self.history.invoke(name, tp.topic, value)
            self._in_flight += 1
            try:
                delivery = await producer.send(tp.topic, value.encode(), partition=tp.partition)
            except FlyqError as error:
                self._settle(op, error)
            else:
                delivery.add_done_callback(functools.partial(self._done, op))
            due += 1 / (self._rate * self.pace)
            if (now := time.monotonic()) > due + 1:
                due = now  # Do not catch up in a burst after a stall.
            await asyncio.sleep(max(due - now, 0))

    async def fill(self, records: int, size: int, partition: int = 0) -> None:
        """Quickly send `records` values of `size` bytes to one partition, and wait for their outcomes."""
        name, tp = f"{self.topic}.fill.{partition}", self.tps[partition]
        async with self._client.producer(**self._settings) as producer:
            for start in range(0, records, _FILL_BATCH):
                values = [f"{name}.{n}.".ljust(size, "=") for n in range(start, min(start + _FILL_BATCH, records))]
                ops = [self.history.invoke(name, tp.topic, value) for value in values]
                self._in_flight += len(ops)
                for op, result in zip(
                    ops,
                    await producer.send_many(tp.topic, [v.encode() for v in values], partition=partition),
                    strict=True,
                ):
                    self._settle(op, result)

    def _done(self, op: int, delivery: Delivery) -> None:
        error = delivery.exception()
        self._settle(op, delivery.result() if error is None else error)

    def _settle(self, op: int, outcome: RecordMetadata | FlyqError) -> None:
        self.history.settle(op, outcome)
        self._in_flight -= 1
        if isinstance(outcome, FlyqError):
            self.errors.append(outcome)
        else:
            self.acked[outcome.partition] += 1
            self.acked_at.append(time.monotonic())
        self._progress.set()

    async def acknowledged(self, more: int, timeout: float = 60.0) -> None:
        """Wait until `more` further records are acknowledged on every partition that is written to."""
        wanted = {partition: count + more for partition, count in self.acked.items()}
        try:
            async with asyncio.timeout(timeout):
                while any(self.acked[partition] < count for partition, count in wanted.items()):
                    self._progress.clear()
                    await self._progress.wait()
        except TimeoutError:
            errors = [f"{type(e).__name__}: {e}" for e in self.errors[-3:]]
            raise TimeoutError(
                f"acknowledged in {timeout:g} s: {self.acked} of {wanted}; errors: {errors}\n{self.cluster.logs()}"
            ) from None

    async def stop(self, timeout: float = 150.0) -> None:
        """Stop sending and wait for the outcome of every send."""
        self._stopping.set()
        await asyncio.gather(*self._tasks)
        self._tasks = []
        async with asyncio.timeout(timeout):
            while self._in_flight:
                self._progress.clear()
                await self._progress.wait()

    async def caught_up(self) -> None:
        """Wait until each reader has received as many records as have been acknowledged so far."""
        wanted = sum(self.acked.values())
        for name in ("reader", *self._rack_readers):
            await self.cluster.until(lambda name=name: self.read.get(name, 0) >= wanted, f"{name} has caught up")

    # -- reading and checking -------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Read throughout the run, until the end offsets in `_ends` are known and reached."""
        async with self._client.consumer(self.topic, auto_offset_reset="earliest", **self._consumer) as consumer:
            await self._read("reader", consumer)

    async def _follow_in(self, rack: str) -> None:
        async with (
            flyq.connect(self.cluster.bootstrap, client_id=rack, rack=rack, **self._client_options) as client,
            client.consumer(self.topic, auto_offset_reset="earliest", **self._consumer) as consumer,
        ):
            await self._read(rack, consumer)

    async def _read(self, name: str, consumer: Consumer) -> None:
        for tp, start in (await consumer.beginning_offsets(self.tps)).items():
            self.history.seek(name, tp.topic, tp.partition, start)
        while self._ends is None or any([await consumer.position(tp) < end for tp, end in self._ends.items()]):
            self.read[name] = self.read.get(name, 0) + self.history.polled(name, await consumer.getmany(timeout_ms=100))

    async def verify(self, *, identical: bool = True, timeout: float = 60.0) -> Report:
        """Assert that `final_report` is clean and return it. With `identical`, also compare the replicas."""
        report = await self.final_report(timeout)
        assert report.is_clean, str(report)
        assert report.acknowledged == sum(self.acked.values()) > 0
        if identical:
            await self.identical(timeout)
        return report

    async def final_report(self, timeout: float = 60.0) -> Report:
        """Stop sending, wait for full ISRs, reread the topic over new connections, and return the history's report."""
        await self.stop()
        await self.cluster.in_sync(timeout)
        async with (
            self.cluster.connect(self.cluster.access.user, self.cluster.access.password) as client,
            client.consumer(self.topic, auto_offset_reset="earliest") as consumer,
        ):
            self._ends = await consumer.end_offsets(self.tps)
            async with asyncio.timeout(timeout):
                await self._read("final", consumer)
                assert self._reader is not None
                await asyncio.gather(self._reader, *self._rack_readers.values())
        return check(self.history.events())

    async def identical(
        self, timeout: float = 60.0, replicas: Mapping[str, Sequence[int]] = {}, compacted: Sequence[str] = ()
    ) -> None:
        """Wait until all brokers have the same logs; see `difference`."""
        data_dirs = {node.node_id: node.data for node in self.cluster.brokers.values()}
        last = ""

        def same() -> bool:
            nonlocal last
            last = difference(data_dirs, replicas, compacted)
            return not last

        try:
            await self.cluster.until(same, "all logs are identical", timeout)
        except TimeoutError as error:
            raise AssertionError(f"{last}: {error}") from None
        assert all(batch_count(data_dirs[voter]) for voter in self.cluster.nodes), "there is nothing in the logs"
