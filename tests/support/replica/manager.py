"""A partition manager that follows metadata without consensus."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.commands import commands as c
from flyq.metadata.commands.commands import BrokerEndpoint, CreateTopic, DeleteTopic, RegisterBroker
from flyq.metadata.controller.controller import handle
from flyq.metadata.image.delta import delta_between
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.metadata.image.replay import replay
from flyq.model.errors import FlyqError
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.ids import PartitionId
from flyq.records.builder import build_batch
from flyq.records.checks.validation import check_produced
from flyq.records.message import Message
from flyq.replica.context import create_context
from flyq.replica.core.outputs import WriteOutcome
from flyq.replica.local_logs import LocalLogs
from flyq.replica.manager import ManagerSettings, PartitionManager
from flyq.replica.partition import Partition
from flyq.replica.removed_replicas import PeerCall
from flyq.storage.files.file_cache import FileCache
from flyq.storage.manager import LogManager
from tests.support.clock import ManualClock
from tests.support.replica.metadata import empty_image

CLUSTER = "test-cluster"
BROKER = 1
NOW = 1_700_000_000_000


def lock_logs(
    fs: OsFileSystem,
    directory: Path,
    clock: ManualClock,
    on_fatal: Callable[[FlyqError], None],
    topic_defaults: Mapping[str, str],
    call: PeerCall | None = None,
) -> LocalLogs:
    logs = LogManager(fs, str(directory), CLUSTER, clock, FileCache())
    logs.lock()
    context = create_context(fs, logs, clock, on_fatal, disk_reserve=None, remote=None)
    return LocalLogs(context, BROKER, CLUSTER, topic_defaults, call)


def create_manager(local_logs: LocalLogs, image: MetadataImage, **settings: Any) -> PartitionManager:
    """A manager without peers, whose proposals are dropped."""
    return PartitionManager(
        OsFileSystem(),
        local_logs,
        image,
        ManagerSettings(housekeeping_seconds=3600, **settings),
        lease=None,
        peers=None,
        propose=lambda command: None,
        on_event=lambda text, topic: None,
    )


class Cluster:
    """Metadata of one broker, without consensus, and a manager that follows it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.image = empty_image(CLUSTER)
        self.index = 0
        self.deleted: dict[int, TopicState] = {}
        self.manager: PartitionManager | None = None
        self.fatal: list[FlyqError] = []
        self.peer_call: PeerCall | None = None
        self.topic_defaults: dict[str, str] = {}
        endpoints = {"client": BrokerEndpoint("127.0.0.1", 1)}
        self.apply(RegisterBroker(BROKER, 1, b"n" * 16, endpoints, level=HIGHEST_LEVEL))

    def apply(self, command: object) -> int:
        before = self.image
        self.index += 1
        records, reply = handle(before, self.index, command)  # type: ignore[arg-type]
        assert records, reply
        if isinstance(command, DeleteTopic):
            self.deleted[command.topic_id] = before.topics_by_id[command.topic_id]
        for record in records:
            self.image = replay(self.image, self.index, record)
        if self.manager is not None:
            self.manager.apply(self.image, delta_between(before, self.image, records))
        return self.index

    def create(self, name: str, partitions: int = 2, **configs: str) -> int:
        return self.apply(
            CreateTopic(name, partitions, 1, {key.replace("_", "."): value for key, value in configs.items()}, 0)
        )

    @asynccontextmanager
    async def running(self, clean: bool = True, known: MetadataImage | None = None) -> AsyncIterator[PartitionManager]:
        """`known`: the metadata that the broker starts with, before it has caught up."""
        local_logs = lock_logs(
            OsFileSystem(), self.directory, ManualClock(), self.fatal.append, self.topic_defaults, self.peer_call
        )
        await local_logs.open(self.image if known is None else known)
        self.manager = create_manager(local_logs, self.image)
        await self.manager.start(self.deleted)
        try:
            yield self.manager
        finally:
            await self.manager.stop(clean)
            self.manager = None


async def append(partition: Partition, value: bytes) -> WriteOutcome:
    batch = build_batch([Message(value)], now_ms=NOW)
    result = partition.produce(memoryview(batch), check_produced(batch), -1, -1)
    return result if isinstance(result, WriteOutcome) else await result


class Moving(Cluster):
    """Broker 1 runs and has the only replica; broker 2 exists only in the metadata."""

    def __init__(self, directory):
        super().__init__(directory)
        for broker in (1, 2):
            self.apply(c.RegisterBroker(broker, 2, b"n" * 16, {}, level=HIGHEST_LEVEL))
        self.id = PartitionId(self.create("orders", 1), 0)

    def move(self, broker):
        self.apply(c.ReassignPartitions([c.PartitionTarget(*self.id, [broker])]))
        state = self.image.partition(self.id)
        proposal = c.IsrProposal(*self.id, state.leader_epoch, state.partition_epoch, [1, 2], {"1": 2, "2": 2})
        self.apply(c.AlterIsr(state.leader, [proposal]))
        return self.image
