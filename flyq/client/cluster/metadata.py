"""The client's metadata cache. No I/O.

It never goes back to a lower Raft index or leader epoch (C1), and it ignores metadata from another cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from flyq.model.errors import FlyqError, error_from_code
from flyq.model.ids import BrokerAddress
from flyq.model.messages.core import MetadataResponse, TopicInfo

_MAX_CACHED_ERRORS = 1000


class PartitionView(NamedTuple):
    """A partition's leader, or None if it has none, and its leader epoch."""

    leader: int | None
    leader_epoch: int


class TopicView(msgspec.Struct, frozen=True):
    """The cached metadata of a topic. `partitions` is indexed by partition number."""

    name: str
    topic_id: int
    partitions: tuple[PartitionView, ...]
    partitioner: str
    max_message_bytes: int
    leaderless: dict[int, str] = {}
    """The reason that a broker reported for each partition without a leader."""
    needs_key: bool = False
    may_write: bool = True
    timestamp_range: tuple[int, int] | None = None
    received_ms: int = 0
    """This host's time when `timestamp_range` applied. The broker's clock may differ."""

    def no_leader_message(self, partition: int) -> str:
        """Return the error message for a partition without a leader."""
        reason = self.leaderless.get(partition)
        return f"{self.name}-{partition} has no leader" + (f": {reason}" if reason else "")


class MetadataCache:
    """Cached brokers and topics. `index` is the Raft index of the newest response applied."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self.index = -1
        self.version = 0
        """Incremented whenever a leader may have changed."""
        self.controller: int | None = None
        self.brokers: dict[int, BrokerAddress] = {}
        self.topics: dict[str, TopicView] = {}
        self.errors: dict[str, FlyqError] = {}
        """The latest lookup error by topic name, for the `_MAX_CACHED_ERRORS` topics that failed most recently."""
        self.fetched_at: dict[str, float] = {}
        """When each of `topics` was last received, in monotonic seconds."""
        self.listeners: set[Callable[[str], None]] = set()
        """Called with the name of each topic in a response, after that topic's metadata has been cached."""

    def apply(self, response: MetadataResponse, now: float = 0.0, wall_ms: int = 0) -> bool:
        """Apply a response. Returns False, ignoring it, if it is older than the cache or from another cluster."""
        if self.cluster_id and response.cluster_id != self.cluster_id:
            return False
        if response.index < self.index:
            return False
        self.cluster_id = response.cluster_id
        self.index = response.index
        self.version += 1
        self.controller = response.controller
        self.brokers = {b.broker_id: BrokerAddress(b.broker_id, b.host, b.port) for b in response.brokers if b.port}
        for topic in response.topics:
            self._apply_topic(topic, now, wall_ms)
            for listener in self.listeners:
                listener(topic.name)
        return True

    def leader(self, topic: str, partition: int) -> PartitionView | None:
        """Return a partition's leader and epoch, or None if the topic or partition is unknown."""
        view = self.topics.get(topic)
        if view is None or not 0 <= partition < len(view.partitions):
            return None
        return view.partitions[partition]

    def apply_leader_hint(self, topic: str, partition: int, details: Mapping[str, Any]) -> bool:
        """Cache the leader, epoch and address in an error's details, if any. Return whether the leader was updated."""
        leader, epoch = details.get("leader"), details.get("leader_epoch")
        if type(leader) is not int or type(epoch) is not int:
            return False
        host, port = details.get("host"), details.get("port")
        if leader not in self.brokers and isinstance(host, str) and type(port) is int and host and 0 < port < 65536:
            self.brokers = {**self.brokers, leader: BrokerAddress(leader, host, port)}
        return self.update_leader(topic, partition, leader, epoch)

    def update_leader(self, topic: str, partition: int, leader: int, leader_epoch: int) -> bool:
        """Cache this leader if its epoch is newer and its address is cached. Return whether the cache changed."""
        view = self.topics.get(topic)
        if view is None or not 0 <= partition < len(view.partitions) or leader not in self.brokers:
            return False
        if leader_epoch <= view.partitions[partition].leader_epoch:
            return False
        self.version += 1
        changed = list(view.partitions)
        changed[partition] = PartitionView(leader, leader_epoch)
        self.topics[topic] = msgspec.structs.replace(view, partitions=tuple(changed))
        return True

    def _apply_topic(self, info: TopicInfo, now: float, wall_ms: int) -> None:
        if info.error:
            self.topics.pop(info.name, None)
            self.fetched_at.pop(info.name, None)
            self.errors.pop(info.name, None)
            self.errors[info.name] = error_from_code(info.error, info.message, info.details)
            if len(self.errors) > _MAX_CACHED_ERRORS:
                del self.errors[next(iter(self.errors))]
            return
        self.errors.pop(info.name, None)
        self.fetched_at[info.name] = now
        old = self.topics.get(info.name)
        cached_partitions = old.partitions if old is not None and old.topic_id == info.topic_id else ()
        partitions = []
        leaderless = {part.partition: part.why for part in info.partitions if part.leader is None and part.why}
        for number, part in enumerate(sorted(info.partitions, key=lambda p: p.partition)):
            view = PartitionView(part.leader, part.leader_epoch)
            if number < len(cached_partitions) and cached_partitions[number].leader_epoch > view.leader_epoch:
                view = cached_partitions[number]  # C1: `update_leader` has already cached a newer leader
            partitions.append(view)
        self.topics[info.name] = TopicView(
            info.name, info.topic_id, tuple(partitions), info.partitioner, info.max_message_bytes, leaderless,
            info.needs_key, info.may_write, info.timestamp_range, wall_ms,
        )  # fmt: skip
