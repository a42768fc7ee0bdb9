"""Look up the partitions that this broker serves, explain why others are unavailable, and wait for changes."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable, Collection, Iterable
from typing import Any, NamedTuple, NoReturn

from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.leaderless import why_leaderless
from flyq.model.errors import (
    BrokerShuttingDown,
    NotLeader,
    PartitionOffline,
    RequestTimedOut,
    UnknownPartition,
    UnknownTopicId,
)
from flyq.model.ids import PartitionId
from flyq.replica.partition import Partition


class Cause(enum.Enum):
    """Why a local replica is offline, which decides how it comes back."""

    DAMAGED = enum.auto()
    """Its log is damaged or missing. It is replaced once the partition no longer depends on it (S4)."""
    QUARANTINED = enum.auto()
    """Its log contradicts the metadata. The broker asks to be dropped (M4), and then replaces it."""
    AHEAD_OF_METADATA = enum.auto()
    """It is the sole replica, and has a newer leader epoch than the metadata. It is never replaced."""
    CREATION_FAILED = enum.auto()
    """Housekeeping retries the creation."""


class Offline(NamedTuple):
    """The reason why a local replica is not served. `message` is for clients and operators."""

    cause: Cause
    message: str


class PartitionDirectory:
    """Lookup table of local partitions.

    `LocalLogs` and `PartitionManager` update `image`, `online` and `offline`, and then call `notify`.
    """

    def __init__(self, broker_id: int, image: MetadataImage) -> None:
        self.offline: dict[PartitionId, Offline] = {}
        self._broker_id = broker_id
        self.image = image
        self.online: dict[PartitionId, Partition] = {}
        self._waiting: list[asyncio.Future[None]] = []
        self._stopping = False

    def get(self, partition_id: PartitionId) -> Partition:
        """Return a partition that this broker leads.

        Raises `UnknownTopicId`, `UnknownPartition`, `NotLeader` (details: leader, leader_epoch) or `PartitionOffline`.
        """
        partition = self.online.get(partition_id)
        if partition is None or not partition.leads:
            self._raise_unavailable(partition_id, partition)
        return partition

    def local(self, partition_id: PartitionId) -> Partition:
        """Return a partition that this broker leads or follows. Raises the same errors as `get`."""
        partition = self.online.get(partition_id)
        if partition is None:
            self._raise_unavailable(partition_id, None)
        return partition

    def follower_lag(self, partition_id: PartitionId) -> dict[int, tuple[int, int, float]]:
        """Return each follower's progress, as `Partition.follower_lag` does. Empty unless this broker is the leader."""
        partition = self.online.get(partition_id)
        return partition.follower_lag() if partition is not None else {}

    def new_replica_problems(self, partition_id: PartitionId) -> dict[int, str]:
        """Return why the replicas that a reassignment is adding are not catching up, by broker id."""
        partition = self.online.get(partition_id)
        return partition.new_replica_problems() if partition is not None else {}

    def leader_log_starts(self) -> dict[tuple[str, int], int]:
        """Return the log start offsets of the partitions that this broker leads, by topic and partition number."""
        return {(p.topic, p.id.partition): p.log_start_offset for p in self.online.values() if p.leads}

    def _raise_unavailable(self, partition_id: PartitionId, partition: Partition | None) -> NoReturn:
        if self._stopping:
            raise BrokerShuttingDown
        topic = self.image.topic_by_id(partition_id.topic_id)
        if topic is None:
            raise UnknownTopicId(f"topic id {partition_id.topic_id} does not exist; refresh metadata")
        state = self.image.partition(partition_id)
        if state is None:
            raise UnknownPartition(
                f"topic {topic.name} has partitions 0 to {len(topic.partitions) - 1}, not {partition_id.partition}"
            )
        name = f"{topic.name}-{partition_id.partition}"
        if state.leader not in (None, self._broker_id):
            details: dict[str, Any] = {"leader": state.leader, "leader_epoch": state.leader_epoch}
            raise NotLeader(
                f"broker {self._broker_id} is not the leader of {name}; the leader is broker {state.leader}", details
            )
        if partition_id in self.offline:
            raise PartitionOffline(f"{name} is offline: {self.offline[partition_id].message}")
        if partition is not None and partition.replica.damage is not None:
            raise PartitionOffline(
                f"{name} is offline: the local replica is damaged: {partition.replica.damage.message}"
            )
        if state.leader is None:
            raise PartitionOffline(f"{name} is offline: {why_leaderless(self.image, state)}")
        raise PartitionOffline(f"{name} is being opened: retry shortly")

    @property
    def partitions(self) -> Collection[Partition]:
        """The partitions that this broker leads or follows."""
        return self.online.values()

    def offline_for(self, cause: Cause) -> list[PartitionId]:
        """Return the partitions that are offline with this cause, in order."""
        return sorted(partition_id for partition_id, offline in self.offline.items() if offline.cause is cause)

    def remove(self, partition_id: PartitionId, reason: str) -> None:
        """Forget a partition, and stop serving it if it is online."""
        self.offline.pop(partition_id, None)
        partition = self.online.pop(partition_id, None)
        if partition is not None:
            partition.close(reason)

    async def wait_until_serving(self, partition_ids: Iterable[PartitionId], timeout: float) -> None:
        """Wait until the local replicas of these partitions have started, and those that are leaders accept writes.

        Raises `PartitionOffline` or `RequestTimedOut`.
        """
        wanted = list(partition_ids)

        def done() -> bool:
            return all(self._is_serving(partition_id) for partition_id in wanted)

        await self._wait_for(done, timeout, "the partitions were created, but are not all online yet")

    def _is_serving(self, partition_id: PartitionId) -> bool:
        """Return whether `wait_until_serving` may stop waiting for this partition. Raises `PartitionOffline`."""
        state = self.image.partition(partition_id)
        if state is not None and self._broker_id not in state.replicas:
            return True
        if state is not None and state.leader != self._broker_id and self._broker_id in self.image.avoided:
            return True  # M12, M21: this broker may be slow, and the partition does not need this follower
        if partition_id in self.offline:
            name = self.image.partition_name(partition_id)
            raise PartitionOffline(f"partition {name} is offline: {self.offline[partition_id].message}")
        partition = self.online.get(partition_id)
        if partition is None or state is None:
            return False
        return state.leader != self._broker_id or partition.leads

    async def wait_until_removed(self, partition_ids: Iterable[PartitionId], timeout: float) -> None:
        """Wait until none of these partitions is served. Raises `RequestTimedOut`."""
        wanted = set(partition_ids)
        await self._wait_for(lambda: wanted.isdisjoint(self.online), timeout, "the topic is still being deleted")

    async def _wait_for(self, done: Callable[[], bool], timeout: float, message: str) -> None:
        try:
            async with asyncio.timeout(timeout):
                await self.until(done)
        except TimeoutError:
            raise RequestTimedOut(message) from None

    async def until(self, done: Callable[[], bool]) -> None:
        """Wait until `done()` is true. Propagates its exceptions, and raises `BrokerShuttingDown` on shutdown."""
        while not done():
            if self._stopping:
                raise BrokerShuttingDown
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append(future)
            await future

    def close(self) -> None:
        """Fail waiting requests, and later requests for closed partitions, with `BrokerShuttingDown`."""
        self._stopping = True
        self.notify()

    def notify(self) -> None:
        """Wake the waiters after a change."""
        if self._waiting:
            waiting, self._waiting = self._waiting, []
            for future in waiting:
                if not future.done():
                    future.set_result(None)
