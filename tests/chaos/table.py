"""Writers update and delete the keys of a compacted topic, one record per batch. Some of them use transactions.

Each writer has its own keys and moves on to new ones, so that a record lost at any time is still missing at the end.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Iterator, Mapping
from unittest.mock import patch

import flyq
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from tests.chaos.transactions.worker import DeliberateAbort
from tests.chaos.tuning import DEFAULT, Tuning
from tests.support.clusters.cluster import ProcessCluster

TOPIC = "table"
_TPS = [TopicPartition(TOPIC, number) for number in range(2)]
_PLAIN_WRITERS = 2
_PLAIN_RECORDS, _TRANSACTION_RECORDS = 40, 2
"""The records that are sent without waiting, so that long runs of plain batches form even on a busy machine."""
_PAUSE = 0.7
_BURSTS_PER_PRODUCER = 20
_Record = tuple[bytes, bytes | None]


class Expected:
    """The values that each key may have at the end. None means that it is absent. No I/O."""

    def __init__(self) -> None:
        self._acknowledged: dict[bytes, bytes | None] = {}
        self._unknown: set[tuple[bytes, bytes | None]] = set()

    def acknowledged(self, key: bytes, value: bytes | None) -> None:
        self._acknowledged[key] = value

    def unknown(self, key: bytes, value: bytes | None) -> None:
        """Record a failed write, which may take effect even after later ones."""
        self._unknown.add((key, value))

    def violations(self, final: Mapping[bytes, bytes | None]) -> list[str]:
        return [
            f"{key!r} is {final.get(key)!r} instead of {self._acknowledged.get(key)!r}"
            for key in sorted({*final, *self._acknowledged})
            if final.get(key) != self._acknowledged.get(key) and (key, final.get(key)) not in self._unknown
        ]


class TableWorkload:
    """Create one with `open_table`, and call `final_check` after the faults."""

    def __init__(self, client: flyq.Client, seed: int, tuning: Tuning) -> None:
        self._client, self._rng = client, random.Random(seed)
        self._expected, self._ends = Expected(), dict.fromkeys(_TPS, 0)
        self._acknowledged, self._written, self._stopping = 0, asyncio.Event(), False
        transactional = {"transactional_id": TOPIC, "transaction_timeout_ms": tuning.transaction_timeout_ms}
        writers = [transactional, *[{}] * _PLAIN_WRITERS]
        self.tasks = [asyncio.create_task(self._run(writer, options)) for writer, options in enumerate(writers)]

    async def _run(self, writer: int, options: Mapping[str, object]) -> None:
        records, transactional = self._records(writer), bool(options)
        while not self._stopping:
            with patch("flyq.client.settings.KIB", 1):  # the minimum of `batch_size`
                producer = self._client.producer(batch_size=1, **options)
            try:
                async with producer:
                    for _ in range(_BURSTS_PER_PRODUCER):
                        if self._stopping:
                            return
                        count = _TRANSACTION_RECORDS if transactional else _PLAIN_RECORDS
                        await self._write(producer, list(itertools.islice(records, count)), transactional)
                        await asyncio.sleep(_PAUSE)
            except FlyqError:
                await asyncio.sleep(_PAUSE)

    def _records(self, writer: int) -> Iterator[_Record]:
        rng = self._rng
        for number in itertools.count():
            # Some keys are old enough to have been compacted already.
            key = b"writer-%d-%d" % (writer, number // 4 - rng.randrange(rng.choice([4, 4, 400])))
            yield key, b"%d" % number if rng.random() < 0.8 else None

    async def _write(self, producer: flyq.Producer, burst: list[_Record], transactional: bool) -> None:
        try:
            async with producer.transaction() if transactional else contextlib.nullcontext():
                pending = [await producer.send(TOPIC, value, key=key) for key, value in burst]
                results = await asyncio.gather(*pending)
                if transactional and self._rng.random() < 0.3:
                    raise DeliberateAbort
        except DeliberateAbort:
            return
        except FlyqError:
            for record in burst:
                self._expected.unknown(*record)
            raise
        self._acknowledged += len(burst)
        self._written.set()
        for record, stored in zip(burst, results, strict=True):
            self._expected.acknowledged(*record)
            tp = _TPS[stored.partition]
            self._ends[tp] = max(self._ends[tp], stored.offset + 1)

    async def final_check(self, timeout: float) -> list[str]:
        """Stop the writers, read the topic, and return a line if keys have wrong values. Raises `TimeoutError`."""
        async with asyncio.timeout(timeout):
            await self._written.wait()  # an empty topic would pass
        self._stopping = True
        await asyncio.wait_for(asyncio.gather(*self.tasks), timeout)
        read = []
        consumer = self._client.consumer(partitions=_TPS, auto_offset_reset="earliest")
        async with asyncio.timeout(timeout), consumer as reader:
            while any([await reader.position(tp) < end for tp, end in self._ends.items()]):
                for records in (await reader.getmany(timeout_ms=100)).values():
                    read += [(record.key, record.value) for record in records]
        print(f"{TOPIC}: {self._acknowledged} acknowledged, {len(read)} left by compaction", flush=True)
        found = self._expected.violations(dict(read))
        return [f"{TOPIC}: wrong values: {len(found)}, the first: {found[0]}"] if found else []


@contextlib.asynccontextmanager
async def open_table(cluster: ProcessCluster, seed: int, tuning: Tuning) -> AsyncIterator[TableWorkload]:
    """Create the topic and yield the running workload."""
    configs = DEFAULT.keyed_topic | {"segment.ms": 3_000}
    spec = {"num_partitions": len(_TPS), "replication_factor": tuning.replicas, "configs": configs}
    await (await cluster.client()).admin.create_topics({TOPIC: spec})
    async with flyq.connect(cluster.bootstrap, client_id=TOPIC, **tuning.client) as client:
        workload = TableWorkload(client, seed, tuning)
        try:
            yield workload
        finally:
            for task in workload.tasks:
                task.cancel()
            await asyncio.gather(*workload.tasks, return_exceptions=True)
