"""Topics, configurations, offsets and logs for threads. Written by tools/write_sync.py."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from flyq.client.admin.admin import Admin as AsyncAdmin
from flyq.client.admin.admin import BrokerLog, TopicOutcome
from flyq.client.admin.cluster import ElectionOutcome
from flyq.client.admin.compaction import BrokerCompaction, CompactionOutcome
from flyq.client.admin.groups import GroupDescription, GroupName
from flyq.client.admin.indexes import BrokerIndex, IndexCheck, IndexRebuild
from flyq.client.consumer.lag import Lag
from flyq.client.records import OffsetAndMetadata
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.protocol.messages import broker as b
from flyq.protocol.messages import cluster as c
from flyq.protocol.messages import core as m
from flyq.protocol.messages import offset as o
from flyq.protocol.messages.cluster import PartitionDescription
from flyq.protocol.messages.core import TopicInfo
from flyq.sync.background import Background
from flyq.sync.security_calls import SecurityCalls


class Admin(SecurityCalls):
    """Made by the client: `client.admin`. Calls about several things do all they can; then, unless told
    `raise_errors=False`, they raise the first error if there was one."""

    _inner: AsyncAdmin

    def __init__(self, background: Background, inner: AsyncAdmin) -> None:
        super().__init__(background, inner)

    def create_topics(
        self,
        topics: Mapping[str, Mapping[str, Any] | None] | Iterable[str],
        *,
        timeout_ms: int = 30000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[str, TopicOutcome]:
        """Create topics: `{"orders": {"num_partitions": 6, "replication_factor": 1, "configs": {...}}}`, or names.
        Returns once every new partition can be written. Raises `TopicExists`, `InvalidName`, `InvalidConfig` ..."""
        return self._run(
            self._inner.create_topics,
            topics,
            timeout_ms=timeout_ms,
            validate_only=validate_only,
            raise_errors=raise_errors,
        )

    def delete_topics(
        self, topics: Iterable[str], *, timeout_ms: int = 30000, raise_errors: bool = True
    ) -> dict[str, TopicOutcome]:
        """Delete topics with all they hold. Returns once no broker serves them. Raises `UnknownTopic` ..."""
        return self._run(self._inner.delete_topics, topics, timeout_ms=timeout_ms, raise_errors=raise_errors)

    def alter_topics(
        self,
        topics: Mapping[str, Mapping[str, Any]],
        *,
        timeout_ms: int = 30000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[str, TopicOutcome]:
        """Change topics, each whole or not at all: `{"orders": {"set": {"retention.ms": "7d"}, "remove": [...],
        "num_partitions": 12}}`. A removed key goes back to its default; the number of partitions can only grow."""
        return self._run(
            self._inner.alter_topics,
            topics,
            timeout_ms=timeout_ms,
            validate_only=validate_only,
            raise_errors=raise_errors,
        )

    def alter_configs(self, topic: str, set: Mapping[str, Any] | None = None, remove: Iterable[str] = ()) -> None:
        """Set configuration values of a topic, and put others back to their default."""
        self._run(self._inner.alter_configs, topic, set, remove)

    def create_partitions(self, topic: str, num_partitions: int) -> None:
        """Let a topic have `num_partitions` in all. Records with a key go to other partitions from then on."""
        self._run(self._inner.create_partitions, topic, num_partitions)

    def describe_topics(
        self, topics: Iterable[str] | None = None, *, raise_errors: bool = True
    ) -> dict[str, m.TopicDescription]:
        """Configuration (value and origin) and partitions of these topics (None = all). With `raise_errors=False`
        a description's `error` tells what is wrong with it."""
        return self._run(self._inner.describe_topics, topics, raise_errors=raise_errors)

    def list_offsets(self, at: Mapping[TopicPartition, int | str]) -> dict[TopicPartition, m.OffsetResult]:
        """Offsets of partitions at "earliest", "latest" (what consumers may read up to), "log_end", or a time (ms
        since 1970): the first record that is not older, offset -1 if there is none."""
        return self._run(self._inner.list_offsets, at)

    def delete_records(
        self, before: Mapping[TopicPartition, int], *, timeout_ms: int = 30000
    ) -> dict[TopicPartition, int]:
        """Delete the records below these offsets (-1 = all that consumers can read). Returns the new starts of the
        logs; a log on disk may keep more, whole segments go. Raises `OffsetOutOfRange` ..."""
        return self._run(self._inner.delete_records, before, timeout_ms=timeout_ms)

    def describe_logs(
        self,
        topics: Iterable[str] | None = None,
        *,
        segments: bool = False,
        details: bool = False,
        raise_errors: bool = True,
    ) -> list[BrokerLog]:
        """The logs of these topics (None = all) on every broker: watermarks, size, segments, index density, health.
        With `details` also what only the disk knows of each segment: records, times, what is open.
        Raises `BrokerUnreachable` when a broker does not answer; with `raise_errors=False` its logs are left out."""
        return self._run(
            self._inner.describe_logs, topics, segments=segments, details=details, raise_errors=raise_errors
        )

    def describe_health(self, *, raise_errors: bool = True) -> dict[int, list[str]]:
        """For every broker, why it needs attention; an empty list = healthy. Raises `BrokerUnreachable`; with
        `raise_errors=False` that is the broker's reason."""
        return self._run(self._inner.describe_health, raise_errors=raise_errors)

    def list_groups(self) -> list[o.GroupListing]:
        """All groups, in the order of their ids (bytes)."""
        return self._run(self._inner.list_groups)

    def describe_groups(
        self, groups: Iterable[GroupName], *, raise_errors: bool = True
    ) -> dict[bytes, GroupDescription]:
        """Members, assignment, committed offsets and configuration. Raises `UnknownGroup`, or gives it as `error`."""
        return self._run(self._inner.describe_groups, groups, raise_errors=raise_errors)

    def group_offsets(self, group: GroupName) -> dict[TopicPartition, OffsetAndMetadata]:
        """All that the group has committed, as it is after the call began."""
        return self._run(self._inner.group_offsets, group)

    def group_lag(self, group: GroupName) -> dict[TopicPartition, Lag]:
        """How far the group is behind the end of what it has committed for: records and seconds."""
        return self._run(self._inner.group_lag, group)

    def list_topics(self) -> list[TopicInfo]:
        """All topics with their partitions, leaders and replicas, by name."""
        return self._run(self._inner.list_topics)

    def delete_groups(
        self, groups: Iterable[GroupName], *, dry_run: bool = False, timeout_ms: int = 30000, raise_errors: bool = True
    ) -> dict[bytes, FlyqError | None]:
        """Delete groups without members, with all their offsets; why not, for each. Raises `GroupHasMembers`,
        `UnknownGroup`."""
        return self._run(
            self._inner.delete_groups, groups, dry_run=dry_run, timeout_ms=timeout_ms, raise_errors=raise_errors
        )

    def remove_group_members(self, group: GroupName, members: Iterable[bytes] = (), *, timeout_ms: int = 30000) -> int:
        """Put members out of the group (none named = all); those that live hear it and may join again. How many are on
        their way out. Raises `UnknownGroup` and what hinders finding the coordinator."""
        return self._run(self._inner.remove_group_members, group, members, timeout_ms=timeout_ms)

    def reset_group_offsets(
        self,
        group: GroupName,
        offsets: Mapping[TopicPartition, int | OffsetAndMetadata | None],
        *,
        dry_run: bool = False,
        timeout_ms: int = 30000,
    ) -> None:
        """Set what the group has committed (None = take it away); all or nothing, only without members; makes the
        group. Raises `GroupHasMembers`, `UnknownTopic`, `UnknownPartition`, `OffsetConflict`. At most 5,000 at once."""
        self._run(self._inner.reset_group_offsets, group, offsets, dry_run=dry_run, timeout_ms=timeout_ms)

    def alter_group(
        self,
        group: GroupName,
        set: Mapping[str, Any] | None = None,
        remove: Iterable[str] = (),
        *,
        timeout_ms: int = 30000,
    ) -> None:
        """Configure a group: `assignor`, `session.timeout.ms`, `heartbeat.interval.ms`, `offsets.retention.ms`,
        `max.members`. Raises `InvalidConfig`, `UnknownGroup`."""
        self._run(self._inner.alter_group, group, set, remove, timeout_ms=timeout_ms)

    def export_group_offsets(self, group: GroupName) -> dict[str, Any]:
        """What the group has committed, as plain data for a file; `import_group_offsets` takes it."""
        return self._run(self._inner.export_group_offsets, group)

    def import_group_offsets(
        self, data: Mapping[str, Any], group: GroupName | None = None, *, dry_run: bool = False
    ) -> dict[TopicPartition, OffsetAndMetadata]:
        """Set the offsets of an export, for its group or another one. What was set. Raises `InvalidRequest` when the
        data are no export, and as `reset_group_offsets`."""
        return self._run(self._inner.import_group_offsets, data, group, dry_run=dry_run)

    def describe_compaction(
        self, topics: Iterable[str] | None = None, *, compacted_only: bool = False, raise_errors: bool = True
    ) -> list[BrokerCompaction]:
        """Of every copy of the partitions of these topics (None = all): what is dirty, what of it may be compacted and
        what not and why, what was done since its broker started. Raises `UnknownTopic`, and `BrokerUnreachable` when a
        broker does not answer; with `raise_errors=False` its copies are left out."""
        return self._run(
            self._inner.describe_compaction, topics, compacted_only=compacted_only, raise_errors=raise_errors
        )

    def compaction_by_broker(
        self, topics: Iterable[str] | None = None, *, compacted_only: bool = False
    ) -> dict[int, list[BrokerCompaction] | FlyqError]:
        """The same, as each broker tells it of its own copies, or why it does not."""
        return self._run(self._inner.compaction_by_broker, topics, compacted_only=compacted_only)

    def run_compaction(
        self,
        topics: Iterable[str] | None = None,
        *,
        partitions: Collection[int] | None = None,
        brokers: Collection[int] | None = None,
        wait: bool = False,
        wait_seconds: float | None = None,
        validate_only: bool = False,
    ) -> list[CompactionOutcome]:
        """Compact the copies of these topics' partitions (None = of all compacted topics) now, all that may be,
        whatever min.cleanable.dirty.ratio says; within each broker's bandwidth, nothing younger than
        min.compaction.lag. With `wait` it returns when the passes are over, or after `wait_seconds`. Each copy's
        outcome has its `error`. Raises `UnknownTopic`, and `BrokerUnreachable` when no broker answers."""
        return self._run(
            self._inner.run_compaction,
            topics,
            partitions=partitions,
            brokers=brokers,
            wait=wait,
            wait_seconds=wait_seconds,
            validate_only=validate_only,
        )

    def describe_indexes(self, states: Sequence[PartitionDescription]) -> list[BrokerIndex]:
        """The indexes of these partitions, as `describe_partitions` gave them: strategy, density, what is stale and
        for how long, gaps and why. An `error` of one stands in it; a broker that does not answer leaves its replicas
        out."""
        return self._run(self._inner.describe_indexes, states)

    def verify_indexes(self, states: Sequence[PartitionDescription], kinds: Collection[str] = ()) -> list[IndexCheck]:
        """Compare the indexes of these partitions (only `kinds`, if any) with their logs, on every broker that holds
        one, side by side. This reads all of the logs, once for each index. An index with a fault is built again by
        itself."""
        return self._run(self._inner.verify_indexes, states, kinds)

    def rebuild_indexes(self, states: Sequence[PartitionDescription], kinds: Sequence[str] = ()) -> list[IndexRebuild]:
        """Let every broker build the indexes of its replicas of these partitions anew (only `kinds`, if any), in the
        background; `describe_indexes` shows how many segments are left."""
        return self._run(self._inner.rebuild_indexes, states, kinds)

    def describe_cluster(self) -> c.DescribeClusterResponse:
        """Brokers (addresses, rack, fenced or not, incarnation, what they hold), controller, numbers of partitions."""
        return self._run(self._inner.describe_cluster)

    def describe_brokers(self) -> dict[int, b.DescribeBrokerResponse | FlyqError]:
        """What every broker tells of itself (process, disk, clock, certificates, why it needs attention), or why it
        does not."""
        return self._run(self._inner.describe_brokers)

    def describe_partitions(
        self, topics: Iterable[str] | None = None, *, unhealthy_only: bool = False
    ) -> list[c.PartitionDescription]:
        """Leadership of the partitions of these topics (None = all), how far followers are, and why a partition is
        unhealthy. Leaders that do not answer leave their followers' progress unknown. Raises `UnknownTopic`."""
        return self._run(self._inner.describe_partitions, topics, unhealthy_only=unhealthy_only)

    def elect_leaders(
        self,
        partitions: Iterable[TopicPartition],
        *,
        timeout_ms: int = 30000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[TopicPartition, ElectionOutcome]:
        """Let the first replica of each partition lead again (M8). Raises `NotEnoughReplicas` when one cannot ..."""
        return self._run(
            self._inner.elect_leaders,
            partitions,
            timeout_ms=timeout_ms,
            validate_only=validate_only,
            raise_errors=raise_errors,
        )

    def recover_partition(
        self,
        state: c.PartitionDescription,
        broker: c.BrokerDescription,
        reason: str,
        *,
        timeout_ms: int = 30000,
        validate_only: bool = False,
    ) -> c.RecoverPartitionResponse:
        """Accept what `broker` still has of a partition that nobody may lead (M5): records may be lost for good. It is
        done at exactly the epochs of `state` and the incarnation of `broker`; else raises `MetadataConflict`."""
        return self._run(
            self._inner.recover_partition, state, broker, reason, timeout_ms=timeout_ms, validate_only=validate_only
        )

    def describe_cluster_configs(self) -> dict[str, m.ConfigValue]:
        """What a topic has that sets nothing itself: value and origin."""
        return self._run(self._inner.describe_cluster_configs)

    def alter_cluster_configs(
        self,
        set: Mapping[str, Any] | None = None,
        remove: Sequence[str] = (),
        *,
        expected: Mapping[str, str | None] | None = None,
        timeout_ms: int = 30000,
        validate_only: bool = False,
    ) -> dict[str, str]:
        """Set cluster-wide values of topic configurations, put others back; returns all that are set then. With
        `expected` only if these keys are set so now (None = not set): else raises `MetadataConflict`."""
        return self._run(
            self._inner.alter_cluster_configs,
            set,
            remove,
            expected=expected,
            timeout_ms=timeout_ms,
            validate_only=validate_only,
        )

    def describe_raft(self) -> dict[int, c.DescribeRaftResponse | FlyqError]:
        """What every broker says of Raft, or why it does not answer."""
        return self._run(self._inner.describe_raft)

    def transfer_raft(
        self, target: int | None = None, *, timeout_ms: int = 10000, validate_only: bool = False
    ) -> c.TransferRaftResponse:
        """Let another broker lead Raft (None = whoever is best). The answer says who does. Raises `UnknownBroker`,
        `NotAvailable`, `NotLeader` when nobody leads it now."""
        return self._run(self._inner.transfer_raft, target, timeout_ms=timeout_ms, validate_only=validate_only)
