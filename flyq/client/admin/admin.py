"""The public admin API.

Operations that need paging, batching or several requests are implemented in the per-resource modules.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from flyq.client.admin.cluster import ClusterAdmin, ElectionOutcome
from flyq.client.admin.compaction import BrokerCompaction, CompactionAdmin, CompactionOutcome
from flyq.client.admin.executor import RequestExecutor
from flyq.client.admin.groups import GroupAdmin, GroupDescription, GroupName
from flyq.client.admin.indexes import BrokerIndex, IndexAdmin, IndexCheck, IndexRebuild
from flyq.client.admin.security import TIMEOUT_MS, SecurityAdmin
from flyq.client.admin.topics import BrokerLog, TopicAdmin, TopicOutcome, config_strings
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.consumer.lag import Lag
from flyq.client.records import OffsetAndMetadata
from flyq.model.errors import (
    FlyqError,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import offset as o
from flyq.model.messages import security as s
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis

__all__ = ["Admin", "BrokerLog", "TopicOutcome"]

T = TypeVar("T")


class Admin:
    def __init__(self, cluster: Cluster) -> None:
        self._executor = RequestExecutor(cluster)
        self._topics = TopicAdmin(self._executor)
        self._groups = GroupAdmin(self._executor)
        self._cluster = ClusterAdmin(self._executor)
        self._compaction = CompactionAdmin(self._executor)
        self._indexes = IndexAdmin(self._executor)
        self._security = SecurityAdmin(self._executor)

    # -- topics ---------------------------------------------------------------------------------------------

    async def create_topics(
        self,
        topics: Mapping[str, Mapping[str, Any] | None] | Iterable[str],
        *,
        timeout_ms: int = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[str, TopicOutcome]:
        """Create topics: `{"orders": {"num_partitions": 6, "replication_factor": 1, "configs": {...}}}`, or names.
        Returns once every new partition can be written. Raises `TopicExists`, `InvalidName`, `InvalidConfig` ..."""
        return await self._topics.create_topics(
            topics, timeout_ms=timeout_ms, validate_only=validate_only, raise_errors=raise_errors
        )

    async def delete_topics(
        self, topics: Iterable[str], *, timeout_ms: int = 30_000, raise_errors: bool = True
    ) -> dict[str, TopicOutcome]:
        """Delete topics with all they hold. Returns once no broker serves them. Raises `UnknownTopic` ..."""
        return await self._topics.delete_topics(topics, timeout_ms=timeout_ms, raise_errors=raise_errors)

    async def alter_topics(
        self,
        topics: Mapping[str, Mapping[str, Any]],
        *,
        timeout_ms: int = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[str, TopicOutcome]:
        """Change topics, each whole or not at all: `{"orders": {"set": {"retention.ms": "7d"}, "remove": [...],
        "num_partitions": 12}}`. A removed key goes back to its default; the number of partitions can only grow."""
        return await self._topics.alter_topics(
            topics, timeout_ms=timeout_ms, validate_only=validate_only, raise_errors=raise_errors
        )

    async def alter_configs(self, topic: str, set: Mapping[str, Any] | None = None, remove: Iterable[str] = ()) -> None:
        """Set configuration values of a topic, and put others back to their default."""
        await self.alter_topics({topic: {"set": set or {}, "remove": list(remove)}})

    async def create_partitions(self, topic: str, num_partitions: int) -> None:
        """Let a topic have `num_partitions` in all. Records with a key go to other partitions from then on."""
        await self.alter_topics({topic: {"num_partitions": num_partitions}})

    async def describe_topics(
        self, topics: Iterable[str] | None = None, *, raise_errors: bool = True
    ) -> dict[str, m.TopicDescription]:
        """Configuration (value and origin) and partitions of these topics (None = all). With `raise_errors=False`
        a description's `error` tells what is wrong with it."""
        return await self._topics.describe_topics(topics, raise_errors=raise_errors)

    async def list_offsets(self, at: Mapping[TopicPartition, int | str]) -> dict[TopicPartition, m.OffsetResult]:
        """Offsets of partitions at "earliest", "latest" (what consumers may read up to), "log_end", or a time (ms
        since 1970): the first record that is not older, offset -1 if there is none."""
        return await self._topics.list_offsets(at)

    async def delete_records(
        self, before: Mapping[TopicPartition, int], *, timeout_ms: int = 30_000
    ) -> dict[TopicPartition, int]:
        """Delete the records below these offsets (-1 = all that consumers can read). Returns the new starts of the
        logs; a log on disk may keep more, whole segments go. Raises `OffsetOutOfRange` ..."""
        return await self._topics.delete_records(before, timeout_ms=timeout_ms)

    async def describe_logs(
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
        return await self._topics.describe_logs(topics, segments=segments, details=details, raise_errors=raise_errors)

    async def list_topics(self) -> list[m.TopicInfo]:
        """All topics with their partitions, leaders and replicas, by name."""
        return await self._topics.list_topics()

    # -- groups ---------------------------------------------------------------------------------------------

    async def list_groups(self) -> list[o.GroupListing]:
        """All groups, in the order of their ids (bytes)."""
        return await self._groups.list_groups()

    async def describe_groups(
        self, groups: Iterable[GroupName], *, raise_errors: bool = True
    ) -> dict[bytes, GroupDescription]:
        """Members, assignment, committed offsets and configuration. Raises `UnknownGroup`, or gives it as `error`."""
        return await self._groups.describe_groups(groups, raise_errors=raise_errors)

    async def group_offsets(self, group: GroupName) -> dict[TopicPartition, OffsetAndMetadata]:
        """All that the group has committed, as it is after the call began."""
        return await self._groups.group_offsets(group)

    async def group_lag(self, group: GroupName) -> dict[TopicPartition, Lag]:
        """How far the group is behind the end of what it has committed for: records and seconds."""
        return await self._groups.group_lag(group)

    async def delete_groups(
        self,
        groups: Iterable[GroupName],
        *,
        dry_run: bool = False,
        timeout_ms: int = 30_000,
        raise_errors: bool = True,
    ) -> dict[bytes, FlyqError | None]:
        """Delete groups without members, with all their offsets; why not, for each. Raises `GroupHasMembers`,
        `UnknownGroup`."""
        return await self._groups.delete_groups(
            groups, dry_run=dry_run, timeout_ms=timeout_ms, raise_errors=raise_errors
        )

    async def remove_group_members(
        self, group: GroupName, members: Iterable[bytes] = (), *, timeout_ms: int = 30_000
    ) -> int:
        """Put members out of the group (none named = all); those that live hear it and may join again. How many are on
        their way out. Raises `UnknownGroup` and what hinders finding the coordinator."""
        return await self._groups.remove_group_members(group, members, timeout_ms=timeout_ms)

    async def reset_group_offsets(
        self,
        group: GroupName,
        offsets: Mapping[TopicPartition, int | OffsetAndMetadata | None],
        *,
        dry_run: bool = False,
        timeout_ms: int = 30_000,
    ) -> None:
        """Set what the group has committed (None = take it away); all or nothing, only without members; makes the
        group. Raises `GroupHasMembers`, `UnknownTopic`, `UnknownPartition`, `OffsetConflict`. At most 5,000 at once."""
        await self._groups.reset_group_offsets(group, offsets, dry_run=dry_run, timeout_ms=timeout_ms)

    async def alter_group(
        self,
        group: GroupName,
        set: Mapping[str, Any] | None = None,
        remove: Iterable[str] = (),
        *,
        timeout_ms: int = 30_000,
    ) -> None:
        """Configure a group: `assignor`, `session.timeout.ms`, `heartbeat.interval.ms`, `offsets.retention.ms`,
        `max.members`. Raises `InvalidConfig`, `UnknownGroup`."""
        await self._groups.alter_group(group, set, remove, timeout_ms=timeout_ms)

    async def export_group_offsets(self, group: GroupName) -> dict[str, Any]:
        """What the group has committed, as plain data for a file; `import_group_offsets` takes it."""
        return await self._groups.export_group_offsets(group)

    async def import_group_offsets(
        self, data: Mapping[str, Any], group: GroupName | None = None, *, dry_run: bool = False
    ) -> dict[TopicPartition, OffsetAndMetadata]:
        """Set the offsets of an export, for its group or another one. What was set. Raises `InvalidRequest` when the
        data are no export, and as `reset_group_offsets`."""
        return await self._groups.import_group_offsets(data, group, dry_run=dry_run)

    # -- cluster --------------------------------------------------------------------------------------------

    async def describe_cluster(self) -> c.DescribeClusterResponse:
        """Brokers (addresses, rack, fenced or not, incarnation, what they hold), controller, numbers of partitions."""
        return await self._executor.read(apis.DESCRIBE_CLUSTER, c.DescribeClusterRequest(), c.DescribeClusterResponse)

    async def describe_brokers(self) -> dict[int, b.DescribeBrokerResponse | FlyqError]:
        """What every broker tells of itself (process, disk, clock, certificates, why it needs attention), or why it
        does not."""
        return await self._executor.broadcast(apis.DESCRIBE_BROKER, b.DescribeBrokerRequest(), b.DescribeBrokerResponse)

    async def describe_partitions(
        self, topics: Iterable[str] | None = None, *, unhealthy_only: bool = False
    ) -> list[c.PartitionDescription]:
        """Leadership of the partitions of these topics (None = all), how far followers are, and why a partition is
        unhealthy. Leaders that do not answer leave their followers' progress unknown. Raises `UnknownTopic`."""
        return await self._cluster.describe_partitions(topics, unhealthy_only=unhealthy_only)

    async def elect_leaders(
        self,
        partitions: Iterable[TopicPartition],
        *,
        timeout_ms: int = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[TopicPartition, ElectionOutcome]:
        """Let the first replica of each partition lead again (M8). Raises `NotEnoughReplicas` when one cannot ..."""
        return await self._cluster.elect_leaders(
            partitions, timeout_ms=timeout_ms, validate_only=validate_only, raise_errors=raise_errors
        )

    async def recover_partition(
        self,
        state: c.PartitionDescription,
        broker: c.BrokerDescription,
        reason: str,
        *,
        timeout_ms: int = 30_000,
        validate_only: bool = False,
    ) -> c.RecoverPartitionResponse:
        """Accept what `broker` still has of a partition that nobody may lead (M5): records may be lost for good. It is
        done at exactly the epochs of `state` and the incarnation of `broker`; else raises `MetadataConflict`."""
        request = c.RecoverPartitionRequest(
            topic_id=state.topic_id,
            partition=state.partition,
            leader_epoch=state.leader_epoch,
            partition_epoch=state.partition_epoch,
            broker_id=broker.broker_id,
            incarnation=broker.incarnation,
            reason=reason,
            timeout_ms=timeout_ms,
            validate_only=validate_only,
        )
        return await self._executor.write(apis.RECOVER_PARTITION, request, c.RecoverPartitionResponse, timeout_ms)

    async def describe_cluster_configs(self) -> dict[str, m.ConfigValue]:
        """What a topic has that sets nothing itself: value and origin."""
        found = await self._executor.read(apis.DESCRIBE_CONFIGS, c.DescribeConfigsRequest(), c.DescribeConfigsResponse)
        return found.configs

    async def alter_cluster_configs(
        self,
        set: Mapping[str, Any] | None = None,
        remove: Sequence[str] = (),
        *,
        expected: Mapping[str, str | None] | None = None,
        timeout_ms: int = 30_000,
        validate_only: bool = False,
    ) -> dict[str, str]:
        """Set cluster-wide values of topic configurations, put others back; returns all that are set then. With
        `expected` only if these keys are set so now (None = not set): else raises `MetadataConflict`."""
        request = c.AlterConfigsRequest(
            config_strings(set or {}),
            list(remove),
            None if expected is None else dict(expected),
            timeout_ms,
            validate_only,
        )
        found = await self._executor.write(apis.ALTER_CONFIGS, request, c.AlterConfigsResponse, timeout_ms)
        return found.configs

    async def describe_raft(self) -> dict[int, c.DescribeRaftResponse | FlyqError]:
        """What every broker says of Raft, or why it does not answer."""
        return await self._executor.broadcast(apis.DESCRIBE_RAFT, c.DescribeRaftRequest(), c.DescribeRaftResponse)

    async def transfer_raft(
        self, target: int | None = None, *, timeout_ms: int = 10_000, validate_only: bool = False
    ) -> c.TransferRaftResponse:
        """Let another broker lead Raft (None = whoever is best). The answer says who does. Raises `UnknownBroker`,
        `NotAvailable`, `NotLeader` when nobody leads it now."""
        return await self._cluster.transfer_raft(target, timeout_ms=timeout_ms, validate_only=validate_only)

    async def describe_health(self, *, raise_errors: bool = True) -> dict[int, list[str]]:
        """For every broker, why it needs attention; an empty list = healthy. Raises `BrokerUnreachable`; with
        `raise_errors=False` that is the broker's reason."""
        return await self._cluster.describe_health(raise_errors=raise_errors)

    async def ask_brokers(
        self, ask: Callable[[Connection], Awaitable[T]], brokers: Iterable[int] | None = None
    ) -> dict[int, T | FlyqError]:
        return await self._executor.ask_brokers(ask, brokers)

    # -- compaction -----------------------------------------------------------------------------------------

    async def describe_compaction(
        self, topics: Iterable[str] | None = None, *, compacted_only: bool = False, raise_errors: bool = True
    ) -> list[BrokerCompaction]:
        """Of every copy of the partitions of these topics (None = all): what is dirty, what of it may be compacted and
        what not and why, what was done since its broker started. Raises `UnknownTopic`, and `BrokerUnreachable` when a
        broker does not answer; with `raise_errors=False` its copies are left out."""
        return await self._compaction.describe_compaction(
            topics, compacted_only=compacted_only, raise_errors=raise_errors
        )

    async def compaction_by_broker(
        self, topics: Iterable[str] | None = None, *, compacted_only: bool = False
    ) -> dict[int, list[BrokerCompaction] | FlyqError]:
        """The same, as each broker tells it of its own copies, or why it does not."""
        return await self._compaction.compaction_by_broker(topics, compacted_only=compacted_only)

    async def run_compaction(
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
        return await self._compaction.run_compaction(
            topics,
            partitions=partitions,
            brokers=brokers,
            wait=wait,
            wait_seconds=wait_seconds,
            validate_only=validate_only,
        )

    # -- indexes --------------------------------------------------------------------------------------------

    async def describe_indexes(self, states: Sequence[c.PartitionDescription]) -> list[BrokerIndex]:
        """The indexes of these partitions, as `describe_partitions` gave them: strategy, density, what is stale and
        for how long, gaps and why. An `error` of one stands in it; a broker that does not answer leaves its replicas
        out."""
        return await self._indexes.describe_indexes(states)

    async def verify_indexes(
        self, states: Sequence[c.PartitionDescription], kinds: Collection[str] = ()
    ) -> list[IndexCheck]:
        """Compare the indexes of these partitions (only `kinds`, if any) with their logs, on every broker that holds
        one, side by side. This reads all of the logs, once for each index. An index with a fault is built again by
        itself."""
        return await self._indexes.verify_indexes(states, kinds)

    async def rebuild_indexes(
        self, states: Sequence[c.PartitionDescription], kinds: Sequence[str] = ()
    ) -> list[IndexRebuild]:
        """Let every broker build the indexes of its replicas of these partitions anew (only `kinds`, if any), in the
        background; `describe_indexes` shows how many segments are left."""
        return await self._indexes.rebuild_indexes(states, kinds)

    # -- security -------------------------------------------------------------------------------------------

    async def describe_users(self) -> dict[str, s.UserInfo]:
        """Users by name: whether they have a password, since when, how many tokens."""
        return await self._security.describe_users()

    async def create_user(self, name: str, password: str | None = None, *, validate_only: bool = False) -> None:
        """Without a password it logs in by certificate or token. Raises `UserExists`, `InvalidName`."""
        await self._security.create_user(name, password, validate_only=validate_only)

    async def alter_user(self, name: str, password: str | None, *, validate_only: bool = False) -> None:
        """Another password, or none. Who logged in with the old one has to do so again. Raises `UnknownUser`."""
        await self._security.alter_user(name, password, validate_only=validate_only)

    async def delete_user(self, name: str, *, validate_only: bool = False) -> None:
        """Delete a user with its tokens, rules and quota. Raises `UnknownUser`."""
        await self._security.delete_user(name, validate_only=validate_only)

    async def describe_tokens(self) -> dict[str, s.TokenInfo]:
        """Tokens by id: whose, for what, until when."""
        return await self._security.describe_tokens()

    async def create_token(
        self,
        user: str,
        *,
        expires_ms: int = 0,
        scopes: Sequence[Operation] = (),
        note: str = "",
        validate_only: bool = False,
    ) -> str:
        """A new token of a user; the answer is the only time that it can be seen (with `validate_only` it is good for
        nothing). `expires_ms`: time since 1970, 0 = never. `scopes`: operations that it is good for, none = all that
        the user may. Raises `UnknownUser`."""
        return await self._security.create_token(
            user, expires_ms=expires_ms, scopes=scopes, note=note, validate_only=validate_only
        )

    async def alter_token(
        self,
        token_id: str,
        *,
        expires_ms: int | None = None,
        scopes: Sequence[Operation] | None = None,
        note: str | None = None,
        validate_only: bool = False,
    ) -> None:
        """Change what is given. Raises `UnknownToken`."""
        await self._security.alter_token(
            token_id, expires_ms=expires_ms, scopes=scopes, note=note, validate_only=validate_only
        )

    async def delete_token(self, token_id: str, *, validate_only: bool = False) -> None:
        """It is not good for anything any more. Raises `UnknownToken`."""
        await self._security.delete_token(token_id, validate_only=validate_only)

    async def describe_acls(self) -> list[Acl]:
        """All rules, sorted. Whether they are enforced, `are_acls_enforced` tells."""
        return await self._security.describe_acls()

    async def are_acls_enforced(self) -> bool:
        """False = everybody may do everything."""
        page = await self._executor.read(apis.DESCRIBE_ACLS, s.DescribeAclsRequest(), s.DescribeAclsResponse)
        return page.enabled

    async def alter_acls(
        self, add: Iterable[Acl] = (), remove: Iterable[Acl] = (), *, validate_only: bool = False
    ) -> tuple[int, int]:
        """Add rules and take others away, in one step; how many were added, and removed. Raises `InvalidName`."""
        return await self._security.alter_acls(add, remove, validate_only=validate_only)

    async def enforce_acls(self, enforced: bool, *, validate_only: bool = False) -> None:
        """From now on what no rule allows is denied, or everybody may do everything. Raises `NotAuthorized` for who has
        not logged in as a user that may do everything."""
        request = s.AlterAclsRequest(enabled=enforced, timeout_ms=TIMEOUT_MS, validate_only=validate_only)
        await self._executor.write(apis.ALTER_ACLS, request, s.AlterAclsResponse, TIMEOUT_MS)

    async def check_access(
        self, principal: str, operation: Operation, resource_kind: ResourceKind, name: str
    ) -> s.CheckAccessResponse:
        """May this principal do that, and which rule says so?"""
        request = s.CheckAccessRequest(principal, operation, resource_kind, name)
        return await self._executor.read(apis.CHECK_ACCESS, request, s.CheckAccessResponse)

    async def describe_quotas(self) -> dict[str, dict[str, int]]:
        """Limits by subject."""
        return await self._security.describe_quotas()

    async def alter_quota(
        self,
        subject: str,
        set: Mapping[str, int] | None = None,
        remove: Sequence[str] = (),
        *,
        validate_only: bool = False,
    ) -> dict[str, int]:
        """Set limits of a principal, of `User:*` (each user by itself) or of `address:10.0.0.0/8`, and take others
        away; all of its limits then. Raises `InvalidRequest`, `InvalidName`."""
        request = s.AlterQuotaRequest(subject, dict(set or {}), list(remove), TIMEOUT_MS, validate_only)
        found = await self._executor.write(apis.ALTER_QUOTA, request, s.AlterQuotaResponse, TIMEOUT_MS)
        return found.limits
