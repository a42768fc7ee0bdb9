"""Partitions of a single broker, and writes to them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.image.delta import Delta, PartitionChange
from flyq.metadata.image.image import PartitionState, TopicState
from flyq.model.errors import FlyqError, LogClosed
from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import build_batch
from flyq.records.checks.validation import check_produced
from flyq.records.message import Message
from flyq.replica.context import ReplicaContext
from flyq.replica.core.lease import EndlessLease
from flyq.replica.core.outputs import WriteOutcome
from flyq.replica.driver import ReplicationDriver
from flyq.replica.manager import stop_driver
from flyq.replica.partition import Partition
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.flusher import Flusher
from flyq.storage.manager import LogManager
from tests.support.clock import ManualClock
from tests.support.replica.metadata import empty_image
from tests.support.replica.state import replication_state

CLUSTER = "test-cluster"
ALL = -1


class HeldFlusher:
    """Flushes only on request."""

    def __init__(self) -> None:
        self.waiting: list[tuple[object, Callable[[int], None]]] = []
        self.holding = False
        self.submitted = 0

    def submit(self, log: object, done: Callable[[int], None]) -> None:
        self.submitted += 1
        self.waiting.append((log, done))
        if not self.holding:
            self.release()

    def release(self) -> None:
        """Do what was submitted."""
        waiting, self.waiting = self.waiting, []
        for log, done in waiting:
            done(log.sync())  # type: ignore[attr-defined]

    def close(self) -> None:
        self.release()


class Bench:
    """Makes partitions of one broker that is alone."""

    def __init__(self, directory: Path, fs: FileSystem | None = None) -> None:
        fs = fs or OsFileSystem()
        self.clock = ManualClock()
        self.logs = LogManager(fs, str(directory), CLUSTER, self.clock, FileCache())
        self.logs.lock()
        self.logs.open_logs({})
        self.flusher = HeldFlusher()
        self.fatal: list[FlyqError] = []
        flusher: Flusher = self.flusher  # type: ignore[assignment]
        self.context = ReplicaContext(self.logs, flusher, self.clock, self.fatal.append, disk_reserve=None, remote=None)
        self.image = empty_image(CLUSTER)
        shared = replication_state(1, self.image, lease=EndlessLease(1), write_refused=self.context.write_refused)
        self.partitions: dict[PartitionId, Partition] = {}
        self.driver = ReplicationDriver(
            self.context,
            shared,
            None,
            lambda _: None,
            lambda p: self.partitions[p].on_watermark_advanced(),
            lambda: None,
            lambda text, topic: None,
            lambda partition: None,
        )
        self._next = 1

    async def close(self) -> None:
        """As a crash does, but for what was to be flushed."""
        self.flusher.holding = False
        await stop_driver(self.driver, LogClosed("the test is over"))
        self.logs.close_all(clean=False)
        self.context.close()

    async def partition(self, **config: object) -> Partition:
        identity = PartitionIdentity(CLUSTER, self._next, f"topic-{self._next}", 0)
        self._next += 1
        wanted = TopicConfig(**config)  # type: ignore[arg-type]
        log = self.logs.create(identity, wanted)
        state = PartitionState(identity.topic_id, 0, (1,), (1,), (), 1, 1, 1)
        replica = self.driver.add(log, state, 1, wanted)
        partition = Partition(identity.topic, replica, self.driver, self.context)
        self.partitions[partition.id] = partition
        await self.driver.runner.idle(partition.id)
        return partition

    async def configure(self, partition: Partition, config: TopicConfig) -> None:
        """The topic's configuration has changed, and is in force."""
        self.driver.configure(partition.id, config)
        await self.driver.runner.idle(partition.id)

    def lead(self, partition: Partition, leader_epoch: int) -> None:
        """Metadata shows another leader epoch."""
        before = partition.replica.state
        after = msgspec.structs.replace(before, leader_epoch=leader_epoch, partition_epoch=before.partition_epoch + 1)
        topic = TopicState(partition.topic, before.topic_id, {}, (after,))
        self.driver.apply(
            self.image.with_topic(self.image.index, topic),
            Delta((), (), (PartitionChange(topic, before, after),), (), ()),
        )


def produce(
    partition: Partition, values: Sequence[bytes], acks: int = ALL, epoch: int = -1
) -> WriteOutcome | asyncio.Future[WriteOutcome]:
    batch = build_batch([Message(value) for value in values], now_ms=1_700_000_000_000)
    return partition.produce(memoryview(batch), check_produced(batch), acks, epoch)


async def outcome(result: WriteOutcome | asyncio.Future[WriteOutcome]) -> WriteOutcome:
    return result if isinstance(result, WriteOutcome) else await result
