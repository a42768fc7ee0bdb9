"""The public admin API.

Operations that need paging, batching or several requests are implemented in the per-resource modules.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, TypeVar

from flyq.client.admin.cluster import ClusterAdmin, ElectionOutcome
from flyq.client.admin.compaction import BrokerCompaction, CompactionAdmin, CompactionOutcome
from flyq.client.admin.departures import departures_of
from flyq.client.admin.executor import RequestExecutor
from flyq.client.admin.groups import GroupAdmin, GroupDescription, GroupName
from flyq.client.admin.indexes import BrokerIndex, IndexAdmin, IndexCheck, IndexRebuild
from flyq.client.admin.log_level import LogLevelAdmin
from flyq.client.admin.offset_deletion import delete_offsets
from flyq.client.admin.reassignments import Reassignment, ReassignmentAdmin
from flyq.client.admin.remote_store import RemoteCheck, verify_remote_store
from flyq.client.admin.security import TIMEOUT_MS, SecurityAdmin
from flyq.client.admin.topics import BrokerLog, TopicAdmin, TopicOutcome, config_strings
from flyq.client.admin.transactions import TransactionAdmin, TransactionalIdName
from flyq.client.arguments import checked_methods, to_ms, to_seconds, to_timestamp, topic_names
from flyq.client.backup.info import BackupInfo
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.consumer.lag import Lag
from flyq.client.options import (
    GroupConfigs,
    IsolationLevel,
    NewTopic,
    OffsetPosition,
    QuotaLimits,
    TopicChange,
    TopicConfigs,
    TopicNames,
)
from flyq.client.records import OffsetAndMetadata
from flyq.client.settings import id_bytes, reads_uncommitted
from flyq.model.errors import (
    ConfigError,
    FlyqError,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages import broker as b
from flyq.model.messages import clients as cl
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import offset as o
from flyq.model.messages import security as s
from flyq.model.messages import transaction as t
from flyq.model.messages.departures import Departure
from flyq.model.messages.log_level import AlterLogLevelRequest
from flyq.model.messages.remote import GiveUpRemoteStoreRequest
from flyq.model.reports.client_list import ClientList, merge_clients, request_for
from flyq.model.reports.queue_jobs import QueueJobs
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis

__all__ = ["Admin", "BrokerLog", "TopicOutcome"]

T = TypeVar("T")


@checked_methods
class Admin:
    """Manages topics, groups, brokers and security. Get one from `client.admin`.

    A call on several resources attempts all of them before it raises the first error. Any call can also raise
    `NotAuthorized`, `BrokerUnreachable`, `RequestTimedOut`, `ConnectionLost` or `ClientClosed`. After a timeout or a
    lost connection a change may have been applied, so check before repeating it.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._connections = cluster
        self._executor = RequestExecutor(cluster)
        self._topics = TopicAdmin(self._executor)
        self._groups = GroupAdmin(self._executor)
        self._transactions = TransactionAdmin(self._executor)
        self._cluster = ClusterAdmin(self._executor)
        self._reassignments = ReassignmentAdmin(self._executor, self._cluster)
        self._compaction = CompactionAdmin(self._executor)
        self._indexes = IndexAdmin(self._executor)
        self._log_level = LogLevelAdmin(self._executor)
        self._security = SecurityAdmin(self._executor)

    # -- topics ---------------------------------------------------------------------------------------------

    async def create_topics(
        self,
        topics: Mapping[str, NewTopic | None] | TopicNames,
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[str, TopicOutcome]:
        """Create topics and wait until every new partition accepts writes.

        Args:
            topics: Names, or a mapping such as `{"orders": {"num_partitions": 6, "replication_factor": 3, "configs":
                {"retention.ms": "7d"}}}`.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The outcome by topic name.

        Raises:
            TopicExists: A topic already exists.
            InvalidName: A topic name is invalid.
            InvalidConfig: A configuration key or value is invalid.
        """
        return await self._topics.create_topics(
            topics, timeout_ms=to_ms(timeout_ms), validate_only=validate_only, raise_errors=raise_errors
        )

    async def delete_topics(
        self, topics: Iterable[str], *, timeout_ms: int | timedelta = 30_000, raise_errors: bool = True
    ) -> dict[str, TopicOutcome]:
        """Delete topics and their records, and wait until no broker serves them.

        Args:
            topics: Topic names.
            timeout_ms: How long the broker may take, in milliseconds.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The outcome by topic name.

        Raises:
            UnknownTopic: A topic does not exist.
        """
        return await self._topics.delete_topics(topics, timeout_ms=to_ms(timeout_ms), raise_errors=raise_errors)

    async def alter_topics(
        self,
        topics: Mapping[str, TopicChange],
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[str, TopicOutcome]:
        """Change configurations and partition counts, atomically for each topic.

        Args:
            topics: A mapping such as `{"orders": {"set": {"retention.ms": "7d"}, "remove": ["segment.bytes"],
                "num_partitions": 12}}`. Removed keys return to their defaults. The partition count can only grow.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The outcome by topic name.

        Raises:
            UnknownTopic: A topic does not exist.
            InvalidConfig: A configuration key or value is invalid.
        """
        return await self._topics.alter_topics(
            topics, timeout_ms=to_ms(timeout_ms), validate_only=validate_only, raise_errors=raise_errors
        )

    async def alter_configs(self, topic: str, set: TopicConfigs | None = None, remove: Iterable[str] = ()) -> None:
        """Change the configuration of a topic.

        Args:
            topic: The topic name.
            set: Configuration values to set.
            remove: Keys to reset to their defaults.

        Raises:
            UnknownTopic: A topic does not exist.
            InvalidConfig: A configuration key or value is invalid.
        """
        await self.alter_topics({topic: {"set": set or {}, "remove": list(remove)}})

    async def create_partitions(self, topic: str, num_partitions: int) -> None:
        """Add partitions to a topic. This changes which partition a key maps to.

        Args:
            topic: The topic name.
            num_partitions: The new total.

        Raises:
            UnknownTopic: A topic does not exist.
            InvalidPartitions: The total is not above the current count, or exceeds a limit.
        """
        await self.alter_topics({topic: {"num_partitions": num_partitions}})

    async def describe_topics(
        self, topics: Iterable[str] | None = None, *, raise_errors: bool = True
    ) -> dict[str, m.TopicDescription]:
        """Describe topics.

        Args:
            topics: Topic names, or `None` for all topics.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The partitions and configuration (values and their sources) by topic name.

        Raises:
            UnknownTopic: A topic does not exist.
        """
        return await self._topics.describe_topics(topics, raise_errors=raise_errors)

    async def list_offsets(
        self,
        at: Mapping[TopicPartition, int | OffsetPosition | datetime],
        *,
        isolation_level: IsolationLevel = "read_committed",
    ) -> dict[TopicPartition, m.OffsetResult]:
        """Look up offsets by position or timestamp.

        Args:
            at: For each partition `"earliest"`, `"latest"` (the end for consumers), `"log_end"`, or a timestamp in
                milliseconds since the epoch.
            isolation_level: With `"read_uncommitted"`, `"latest"` is the high watermark even while a transaction is
                open, and timestamps also match the records of open and aborted transactions.

        Returns:
            The offset by partition. A timestamp gives the first record at or after it, or -1 if there is none.

        Raises:
            UnknownTopic: A topic does not exist.
            UsageError: A position name or the isolation level is unknown.
        """
        positions = {tp: to_timestamp("at", position) for tp, position in at.items()}
        return await self._topics.list_offsets(positions, reads_uncommitted(isolation_level))

    async def delete_records(
        self, before: Mapping[TopicPartition, int], *, timeout_ms: int | timedelta = 30_000
    ) -> dict[TopicPartition, int]:
        """Advance the log start offset of partitions.

        Disk space is freed later: fully deleted segments are removed, and a segment that is at least half deleted is
        rewritten.

        Args:
            before: The first offset to keep in each partition, or -1 for the high watermark.
            timeout_ms: How long the broker may take, in milliseconds.

        Returns:
            The new log start offset by partition.

        Raises:
            OffsetOutOfRange: An offset is past the high watermark.
        """
        return await self._topics.delete_records(before, timeout_ms=to_ms(timeout_ms))

    async def describe_logs(
        self,
        topics: Iterable[str] | None = None,
        *,
        segments: bool = False,
        details: bool = False,
        raise_errors: bool = True,
    ) -> list[BrokerLog]:
        """Describe the logs on all brokers.

        Args:
            topics: Topic names, or `None` for all topics.
            segments: Include the list of segments.
            details: Include the segments with record counts and timestamps, which are read from disk.
            raise_errors: If false, omit brokers that fail to respond.

        Returns:
            The watermarks, size, index density and health of each replica.

        Raises:
            BrokerUnreachable: A broker did not respond.
        """
        return await self._topics.describe_logs(topics, segments=segments, details=details, raise_errors=raise_errors)

    async def list_topics(self) -> list[m.TopicInfo]:
        """Return all topics with their partitions, leaders and replicas, sorted by name."""
        return await self._topics.list_topics()

    # -- groups ---------------------------------------------------------------------------------------------

    async def list_groups(self) -> list[o.GroupListing]:
        """Return all consumer groups, sorted by ID."""
        return await self._groups.list_groups()

    async def describe_groups(
        self, groups: Iterable[GroupName], *, raise_errors: bool = True
    ) -> dict[bytes, GroupDescription]:
        """Describe consumer groups.

        Args:
            groups: Group IDs.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The members, assignments, committed offsets and configuration by group ID.

        Raises:
            UnknownGroup: The group does not exist.
        """
        return await self._groups.describe_groups(groups, raise_errors=raise_errors)

    async def group_offsets(self, group: GroupName) -> dict[TopicPartition, OffsetAndMetadata]:
        """Fetch a group's committed offsets, including every commit completed before this call.

        Args:
            group: The group ID.

        Returns:
            The committed offset by partition.
        """
        return await self._groups.group_offsets(group)

    async def group_lag(self, group: GroupName) -> dict[TopicPartition, Lag]:
        """Measure a group's lag.

        Args:
            group: The group ID.

        Returns:
            The lag in records and seconds for each partition that has a committed offset, or that is assigned and
            known to have lag. For a queue, `jobs` counts the waiting, running and retrying jobs, and `seconds` is the
            age of the oldest.
        """
        return await self._groups.group_lag(group)

    async def queue_jobs(
        self,
        group: GroupName,
        *,
        state: str | None = None,
        scheduled: bool = True,
        limit: int = 100,
        timeout_ms: int | timedelta | None = None,
        raise_errors: bool = True,
    ) -> QueueJobs:
        """List a queue's running and retrying jobs, in the topics that the user may describe.

        Args:
            group: The group ID.
            state: `running`, `retrying`, or `scheduled` for only the retrying jobs whose first attempt is not due.
                The default is all.
            scheduled: If false, leave out the scheduled jobs.
            limit: The maximum number of jobs, from 1 to 500.
            timeout_ms: How long to wait for partition leaders, in milliseconds. The default is `request_timeout_ms`.
            raise_errors: If false, report the errors of partitions in the result instead of raising the first.

        Returns:
            The running jobs and then the retrying ones, each by decreasing age, with their workers and attempts.
            With `state="scheduled"`, the jobs are in order of due time.

        Raises:
            UnknownGroup: The group does not exist.
            WrongGroupType: The group is not a queue.
            InvalidRequest: `state` or `limit` is invalid.
        """
        seconds = None if timeout_ms is None else to_ms(timeout_ms) / 1000
        return await self._groups.queue_jobs(group, state, scheduled, limit, seconds, raise_errors)

    async def delete_groups(
        self,
        groups: Iterable[GroupName],
        *,
        dry_run: bool = False,
        timeout_ms: int | timedelta = 30_000,
        raise_errors: bool = True,
    ) -> dict[bytes, FlyqError | None]:
        """Delete empty groups and their committed offsets.

        Args:
            groups: Group IDs.
            dry_run: Validate the request without applying it.
            timeout_ms: How long the broker may take, in milliseconds.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The error by group ID, or `None` on success.

        Raises:
            GroupHasMembers: The group has active members.
            UnknownGroup: The group does not exist.
        """
        return await self._groups.delete_groups(
            groups, dry_run=dry_run, timeout_ms=to_ms(timeout_ms), raise_errors=raise_errors
        )

    async def remove_group_members(
        self, group: GroupName, members: Iterable[bytes] = (), *, timeout_ms: int | timedelta = 30_000
    ) -> int:
        """Remove members from a group. Members that are still running may rejoin.

        Args:
            group: The group ID.
            members: Member IDs. Empty means all.
            timeout_ms: How long the broker may take, in milliseconds.

        Returns:
            The number of members being removed.

        Raises:
            UnknownGroup: The group does not exist.
        """
        return await self._groups.remove_group_members(group, members, timeout_ms=to_ms(timeout_ms))

    async def reset_group_offsets(
        self,
        group: GroupName,
        offsets: Mapping[TopicPartition, int | OffsetAndMetadata | None],
        *,
        dry_run: bool = False,
        timeout_ms: int | timedelta = 30_000,
    ) -> None:
        """Atomically set the committed offsets of an empty group, creating the group if needed.

        Args:
            group: The group ID.
            offsets: New offsets for 1 to 5,000 partitions. `None` deletes a committed offset.
            dry_run: Validate the request without applying it.
            timeout_ms: How long the broker may take, in milliseconds.

        Raises:
            GroupHasMembers: The group has active members.
            UnknownTopic: A topic does not exist.
            UnknownPartition: A partition does not exist.
            OffsetConflict: An offset was changed concurrently.
            OffsetOutOfRange: The group is a queue, and an offset is beyond the end of its partition.
        """
        await self._groups.reset_group_offsets(group, offsets, dry_run=dry_run, timeout_ms=to_ms(timeout_ms))

    async def delete_group_offsets(
        self,
        group: GroupName,
        partitions: Iterable[TopicPartition],
        *,
        dry_run: bool = False,
        raise_errors: bool = True,
    ) -> dict[TopicPartition, FlyqError | None]:
        """Delete committed offsets in topics to which no member subscribes. The group may be running.

        Args:
            group: The group ID.
            partitions: The partitions. Each succeeds or fails separately, and one without an offset succeeds.
            dry_run: Validate the request without applying it.
            raise_errors: If false, return the error of a partition that fails, instead of raising it.

        Returns:
            Each partition's error, or `None`.

        Raises:
            GroupSubscribedToTopic: A member subscribes to a partition's topic.
            UnknownGroup: The group does not exist.
            UnknownPartition: A topic or partition does not exist.
            WrongGroupType: The group is a queue.
        """
        group_id = id_bytes("group", group)
        return await delete_offsets(self._executor, group_id, partitions, dry_run=dry_run, raise_errors=raise_errors)

    async def group_departures(self, group: GroupName) -> list[Departure]:
        """List the members that have recently left a group or queue, with the reasons.

        Args:
            group: The group ID.

        Returns:
            The latest departures that the group's current coordinator has seen, newest first.

        Raises:
            UnknownGroup: The group does not exist.
        """
        infos = await self._groups.describe([id_bytes("group", group)])
        [found] = (await departures_of(self._executor, infos.values())).values()
        if isinstance(found, FlyqError):
            raise found
        return found

    async def alter_group(
        self,
        group: GroupName,
        set: GroupConfigs | None = None,
        remove: Iterable[str] = (),
        *,
        timeout_ms: int | timedelta = 30_000,
    ) -> None:
        """Change the configuration of a group, creating the group if needed.

        Args:
            group: The group ID.
            set: Values for `assignor`, `session.timeout.ms`, `heartbeat.interval.ms`, `offsets.retention.ms`,
                `max.members`, or a queue's `share.*` and `errors.deadletterqueue.*` keys.
            remove: Keys to reset to their defaults.
            timeout_ms: How long the broker may take, in milliseconds.

        Raises:
            InvalidConfig: A configuration key or value is invalid.
        """
        await self._groups.alter_group(group, set, remove, timeout_ms=to_ms(timeout_ms))

    async def export_group_offsets(self, group: GroupName) -> dict[str, Any]:
        """Export a group's committed offsets.

        Args:
            group: The group ID.

        Returns:
            JSON-serializable data for `import_group_offsets`.
        """
        return await self._groups.export_group_offsets(group)

    async def import_group_offsets(
        self, data: Mapping[str, Any], group: GroupName | None = None, *, dry_run: bool = False
    ) -> dict[TopicPartition, OffsetAndMetadata]:
        """Apply exported offsets, as `reset_group_offsets` does.

        Args:
            data: The result of `export_group_offsets`.
            group: The target group, or `None` for the group that was exported.
            dry_run: Validate the request without applying it.

        Returns:
            The offsets that were set.

        Raises:
            InvalidRequest: `data` is not a supported export.
            GroupHasMembers: The group has active members.
        """
        return await self._groups.import_group_offsets(data, group, dry_run=dry_run)

    # -- transactions ---------------------------------------------------------------------------------------

    async def list_transactions(self, *, active_only: bool = False) -> list[t.TransactionInfo]:
        """List the transactional IDs that the caller may describe.

        Args:
            active_only: Omit IDs that have no open transaction and await no marker.

        Returns:
            The state of each ID, ordered by ID.

        Raises:
            NotAvailable: The cluster has no controller.
        """
        return await self._transactions.list_transactions(active_only)

    async def describe_transactions(
        self, transactional_ids: Iterable[TransactionalIdName], *, raise_errors: bool = True
    ) -> dict[bytes, t.TransactionInfo]:
        """Describe transactional IDs.

        Args:
            transactional_ids: The IDs.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The state, producer, age, partitions and groups by ID.

        Raises:
            UnknownTransactionalId: An ID does not exist or has expired.
            NotAvailable: The cluster has no controller.
        """
        return await self._transactions.describe_transactions(transactional_ids, raise_errors)

    async def abort_transaction(
        self,
        transactional_id: TransactionalIdName,
        *,
        producer_id: int | None = None,
        producer_epoch: int | None = None,
        timeout_ms: int | timedelta = 30_000,
    ) -> None:
        """Abort an open transaction and fence its producer. Consumers continue once the markers are written.

        Args:
            transactional_id: The ID.
            producer_id: With `producer_epoch`, abort only if these values from a description are still current.
            producer_epoch: See `producer_id`.
            timeout_ms: How long the broker may take, in milliseconds.

        Raises:
            UnknownTransactionalId: The ID does not exist, or `producer_id` does not belong to it.
            InvalidTransactionState: No transaction is open.
            FencedProducer: The given epoch is no longer current.
            OutcomeUnknown: The abort was not confirmed in time.
        """
        await self._transactions.abort_transaction(transactional_id, producer_id, producer_epoch, to_ms(timeout_ms))

    async def describe_producers(
        self,
        partitions: Iterable[TopicPartition],
        *,
        timeout_ms: int | timedelta | None = None,
        raise_errors: bool = True,
    ) -> dict[TopicPartition, list[t.ProducerInfo]]:
        """List the idempotent and transactional producers of partitions.

        Args:
            partitions: The partitions.
            timeout_ms: How long to wait for their leaders, in milliseconds. The default is `request_timeout_ms`.
            raise_errors: If false, omit partitions that could not be described.

        Returns:
            The producers by partition. Consumers wait at the lowest `transaction_start_offset` that is not -1.

        Raises:
            UnknownTopic: A topic does not exist.
            UnknownPartition: A partition does not exist.
        """
        seconds = None if timeout_ms is None else to_ms(timeout_ms) / 1000
        return await self._transactions.describe_producers(partitions, seconds, raise_errors)

    # -- cluster --------------------------------------------------------------------------------------------

    async def describe_cluster(self) -> c.DescribeClusterResponse:
        """Return the brokers, the controller and partition counts."""
        return await self._executor.read(apis.DESCRIBE_CLUSTER, c.DescribeClusterRequest())

    async def describe_brokers(self) -> dict[int, b.DescribeBrokerResponse | FlyqError]:
        """Return each broker's process, disk, clock, certificate and health status, or its error, by broker ID."""
        return await self._executor.broadcast(apis.DESCRIBE_BROKER, b.DescribeBrokerRequest())

    async def describe_partitions(
        self, topics: Iterable[str] | None = None, *, unhealthy_only: bool = False
    ) -> list[c.PartitionDescription]:
        """Describe the leadership, replication and health of partitions.

        Args:
            topics: Topic names, or `None` for all topics.
            unhealthy_only: Omit healthy partitions.

        Returns:
            Descriptions sorted by topic and partition. Follower progress is missing if the leader does not respond.

        Raises:
            UnknownTopic: A topic does not exist.
        """
        return await self._cluster.describe_partitions(topics, unhealthy_only=unhealthy_only)

    async def elect_leaders(
        self,
        partitions: Iterable[TopicPartition],
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[TopicPartition, ElectionOutcome]:
        """Run a preferred leader election.

        Args:
            partitions: The partitions whose first replica should become the leader.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The outcome by partition.

        Raises:
            NotEnoughReplicas: A preferred replica is not eligible.
            UnknownTopic: A topic does not exist.
        """
        return await self._cluster.elect_leaders(
            map(TopicPartition._make, partitions),
            timeout_ms=to_ms(timeout_ms),
            validate_only=validate_only,
            raise_errors=raise_errors,
        )

    async def spread_coordinators(self, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False) -> int:
        """Even out the coordinators of groups and transactions over the brokers. Groups keep their assignments.

        Args:
            timeout_ms: How long the broker may take.
            validate_only: Only count the moves.

        Returns:
            The number of `__consumer_offsets` partitions that got another coordinator.
        """
        return await self._reassignments.spread_coordinators(to_ms(timeout_ms), validate_only)

    async def plan_reassignments(
        self,
        topics: Iterable[str] | None = None,
        *,
        replication_factor: int | None = None,
        drain: Collection[int] = (),
        min_replication_factor: int = 1,
    ) -> list[Reassignment]:
        """Plan rack-aware replica moves without starting them.

        Without `replication_factor` and `drain`, the plan balances the replicas and each topic's leaders.

        Args:
            topics: The topics to change, or None for all.
            replication_factor: Add or remove replicas until each partition has this many.
            drain: Move all replicas off these brokers.
            min_replication_factor: Add replicas to each partition that would have fewer than this.

        Returns:
            A plan for `reassign_partitions`. It includes the relevant reassignments that are already running.

        Raises:
            InvalidReplicationFactor: Too few live brokers can hold the replicas.
            InvalidRequest: A new replica fits on no broker's disk.
            UnknownBroker: A broker in `drain` is not registered.
            UnknownTopic: A topic does not exist.
        """
        return await self._reassignments.plan(topics, replication_factor, drain, min_replication_factor)

    async def reassign_partitions(
        self,
        targets: Mapping[TopicPartition, Sequence[int]] | Iterable[Reassignment],
        *,
        throttle: int | None = None,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> list[Reassignment]:
        """Start moving replicas, or change running reassignments. Nothing starts if any target is invalid.

        Args:
            targets: A plan, or each partition's new brokers with the preferred leader first.
            throttle: The bytes per second that each broker may send to new replicas. 0 is unlimited; None keeps the
                throttle of a running reassignment.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The reassignments, without partitions that already have their target replicas.

        Raises:
            InvalidRequest: A broker is unknown, listed twice, being decommissioned, or short of disk space.
            MetadataConflict: The plan is outdated, or would remove a new replica that is still needed.
            UnknownPartition: A partition does not exist.
            UnknownTopic: A topic does not exist.
        """
        return await self._reassignments.reassign(targets, throttle, to_ms(timeout_ms), validate_only)

    async def list_reassignments(self, topics: Iterable[str] | None = None) -> list[Reassignment]:
        """List the running reassignments.

        Args:
            topics: The topics, or None for all.

        Returns:
            The reassignments with their progress, ordered by topic and partition.

        Raises:
            UnknownTopic: A topic does not exist.
        """
        return await self._reassignments.running(topics)

    async def cancel_reassignments(
        self,
        partitions: Iterable[TopicPartition] | None = None,
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> list[TopicPartition]:
        """Cancel running reassignments, so that the partitions go back to their original replicas.

        Args:
            partitions: The partitions, or None for all.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The partitions whose reassignment was cancelled.

        Raises:
            MetadataConflict: A partition has no leader, or too few of its original replicas are in sync.
        """
        return await self._reassignments.cancel(partitions, to_ms(timeout_ms), validate_only)

    async def wait_for_reassignments(
        self, partitions: Iterable[TopicPartition] | None = None, *, timeout: float | timedelta | None = None
    ) -> None:
        """Wait until reassignments have completed or were cancelled, even while brokers restart.

        Args:
            partitions: The partitions, or None for all.
            timeout: The longest wait in seconds, or None for no limit.

        Raises:
            RequestTimedOut: The timeout expired. The reassignments continue.
        """
        await self._reassignments.wait(partitions, to_seconds(timeout))

    async def recover_partition(
        self,
        state: c.PartitionDescription,
        broker: c.BrokerDescription,
        reason: str,
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> c.RecoverPartitionResponse:
        """Force a leader on a partition that has no eligible replica. Acknowledged records may be lost permanently.

        Args:
            state: The partition, as returned by `describe_partitions`.
            broker: The broker whose replica becomes the leader, as returned by `describe_cluster`.
            reason: The operator's reason, which is recorded.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The result of the election.

        Raises:
            MetadataConflict: The partition's epochs or the broker's incarnation (registration) changed after they were
                described.
        """
        request = c.RecoverPartitionRequest(
            topic_id=state.topic_id,
            partition=state.partition,
            leader_epoch=state.leader_epoch,
            partition_epoch=state.partition_epoch,
            broker_id=broker.broker_id,
            incarnation=broker.incarnation,
            reason=reason,
            timeout_ms=to_ms(timeout_ms),
            validate_only=validate_only,
        )
        return await self._executor.write(apis.RECOVER_PARTITION, request, to_ms(timeout_ms))

    async def acknowledge_loss(
        self, state: c.PartitionDescription, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False
    ) -> bool:
        """Clear a partition's `data_loss_possible` flag, so that health checks stop reporting it. No records change.

        Args:
            state: The partition, as returned by `describe_partitions`.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            Whether the partition had a loss that was not yet acknowledged.

        Raises:
            MetadataConflict: A leader was forced on the partition again after `state` was obtained.
        """
        if not state.data_loss_possible:
            return False
        timeout = to_ms(timeout_ms)
        request = c.AcknowledgeLossRequest(
            state.topic_id, state.partition, state.recovery_epoch, timeout, validate_only
        )
        return (await self._executor.write(apis.ACKNOWLEDGE_LOSS, request, timeout)).changed

    async def describe_cluster_configs(self) -> dict[str, m.ConfigValue]:
        """Return the cluster-wide topic defaults, with the source of each value."""
        response = await self._executor.read(apis.DESCRIBE_CONFIGS, c.DescribeConfigsRequest())
        return response.configs

    async def alter_cluster_configs(
        self,
        set: TopicConfigs | None = None,
        remove: Sequence[str] = (),
        *,
        expected: Mapping[str, str | None] | None = None,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> dict[str, str]:
        """Change the cluster-wide topic defaults.

        Args:
            set: Configuration values to set.
            remove: Keys to reset to their defaults.
            expected: Apply the change only if these keys have these values. `None` means that a key is not set.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            All cluster-wide values that are set after the change.

        Raises:
            InvalidConfig: A configuration key or value is invalid.
            MetadataConflict: `expected` does not match.
        """
        response = await self._alter_cluster_configs(set or {}, remove, expected, timeout_ms, validate_only)
        return response.configs

    async def _alter_cluster_configs(
        self,
        set: TopicConfigs,
        remove: Sequence[str],
        expected: Mapping[str, str | None] | None,
        timeout_ms: int | timedelta,
        validate_only: bool,
    ) -> c.AlterConfigsResponse:
        """Commands call this for the response's warnings."""
        request = c.AlterConfigsRequest(
            config_strings(set),
            list(remove),
            None if expected is None else dict(expected),
            to_ms(timeout_ms),
            validate_only,
        )
        return await self._executor.write(apis.ALTER_CONFIGS, request, to_ms(timeout_ms))

    async def add_broker(
        self, broker_id: int, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False
    ) -> bool:
        """Allow a new observer (a broker without a Raft vote) to join.

        The command `flyq admin brokers add` does this and also writes the new broker's configuration files.

        Args:
            broker_id: An ID that the cluster has never used.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            False if the ID was already added.

        Raises:
            InvalidRequest: The ID was used before, or the cluster has reached its broker limit or is standalone.
        """
        return await self._cluster.alter_broker(
            c.AlterBrokerRequest(broker_id, "add", to_ms(timeout_ms), validate_only)
        )

    async def drain_broker(
        self, broker_id: int, *, cancel: bool = False, timeout_ms: int | timedelta = 30_000, validate_only: bool = False
    ) -> bool:
        """Stop placing new replicas on an observer (a broker without a Raft vote).

        Its existing replicas stay until they are reassigned.

        Args:
            broker_id: The observer.
            cancel: Allow new replicas again.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            False if nothing changed.

        Raises:
            UnknownBroker: There is no such observer.
            InvalidRequest: The broker is a voter.
            InvalidReplicationFactor: Too few brokers would remain for a topic.
        """
        return await self._cluster.alter_broker(
            c.AlterBrokerRequest(broker_id, "resume" if cancel else "drain", to_ms(timeout_ms), validate_only)
        )

    async def demote_broker(
        self,
        broker_id: int,
        *,
        cancel: bool = False,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
        suspend_ms: int | timedelta | None = None,
    ) -> bool:
        """Take a broker out of the path of writes, without moving data.

        The broker gives up its leaderships, and leaves each ISR in which `min.insync.replicas` other replicas remain,
        but at least two. It keeps replicating. The demotion survives restarts.

        Args:
            broker_id: The broker, which need not be reachable.
            cancel: End the demotion, even an automatic one.
            timeout_ms: How long the cluster may take, in milliseconds.
            validate_only: Validate the request without applying it.
            suspend_ms: With `cancel`, how long the broker is not demoted automatically, up to 24 days. 0 ends such a
                suspension. The default is an hour if the broker was demoted, and otherwise no change.

        Returns:
            False if the broker was already demoted or, with `cancel`, was not.

        Raises:
            UnknownBroker: There is no such broker.
            InvalidRequest: Every broker would be demoted.
            UsageError: `suspend_ms` is out of range, or is given without `cancel`.
        """
        request = c.AlterBrokerRequest(
            broker_id, "cancel-demotion" if cancel else "demote", to_ms(timeout_ms), validate_only
        )
        if suspend_ms is not None:
            request.suspend_ms = to_ms(suspend_ms)
        return await self._cluster.demote_broker(request)

    async def remove_broker(
        self, broker_id: int, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False
    ) -> bool:
        """Remove a drained observer (a broker without a Raft vote). Its process exits, and its ID cannot be reused.

        Args:
            broker_id: The observer.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            False if the broker was already removed.

        Raises:
            UnknownBroker: There is no such observer.
            InvalidRequest: The broker is a voter, or is not draining.
            MetadataConflict: The broker still has replicas.
        """
        return await self._cluster.alter_broker(
            c.AlterBrokerRequest(broker_id, "remove", to_ms(timeout_ms), validate_only)
        )

    async def describe_raft(self) -> dict[int, c.DescribeRaftResponse | FlyqError]:
        """Return each broker's view of the Raft quorum, or its error, by broker ID."""
        return await self._executor.broadcast(apis.DESCRIBE_RAFT, c.DescribeRaftRequest())

    async def set_voters(
        self,
        voters: Iterable[int],
        *,
        allow_even: bool = False,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> c.AlterVotersResponse:
        """Make these brokers the Raft voters, one change at a time, while the cluster stays available.

        Former voters continue as observers. After an error, some steps may have been made; repeat the call to finish.

        Args:
            voters: The IDs of 1, 3 or 5 brokers.
            allow_even: Also accept 2 or 4, which tolerate no more failures than 1 or 3.
            timeout_ms: How long the whole change may take, in milliseconds.
            validate_only: Return the planned steps without making them.

        Returns:
            The voters before and after the change, and the steps.

        Raises:
            UnknownBroker: A new voter has not joined the cluster.
            NotAvailable: A new voter is down or behind, or the voters would have no quorum.
            InvalidRequest: The count is invalid, or a new voter is draining.
        """
        return await self._cluster.set_voters(
            c.AlterVotersRequest(list(voters), to_ms(timeout_ms), validate_only, allow_even)
        )

    async def transfer_raft(
        self, target: int | None = None, *, timeout_ms: int | timedelta = 10_000, validate_only: bool = False
    ) -> c.TransferRaftResponse:
        """Transfer Raft leadership, and with it the controller role.

        Args:
            target: A broker ID, or `None` to let the controller choose.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The response, which names the leader.

        Raises:
            UnknownBroker: `target` is not a known broker.
            NotLeader: No Raft leader is elected.
            NotAvailable: Leadership cannot be transferred now.
        """
        return await self._cluster.transfer_raft(target, timeout_ms=to_ms(timeout_ms), validate_only=validate_only)

    async def describe_health(self, *, raise_errors: bool = True, strict: bool = False) -> dict[int, list[str]]:
        """Check the health of all brokers.

        Args:
            raise_errors: If false, report a failure to respond as that broker's problem.
            strict: Also report a plugin's failed call and a growing backlog, which a client's records can cause.

        Returns:
            The problems by broker ID. A healthy broker has an empty list.

        Raises:
            BrokerUnreachable: A broker did not respond.
        """
        return await self._cluster.describe_health(raise_errors=raise_errors, strict=strict)

    async def list_clients(self, topic: str | None = None, *, limit: int = cl.DEFAULT_LIMIT) -> ClientList:
        """List the FlyQ, Kafka and HTTP clients of all brokers, including those that left in the last ten minutes.

        Args:
            topic: List only the clients of this topic, and only their use of it.
            limit: The most clients to return, up to 10,000.

        Returns:
            The busiest clients, and what the list lacks, such as the clients of a broker that is down. Topics that the
            caller may not describe are omitted.

        Raises:
            ConfigError: `limit` is out of range.
            UnknownTopic: `topic` does not exist.
        """
        if not 1 <= limit <= cl.MAX_LIMIT:
            raise ConfigError(f"limit must be from 1 to {cl.MAX_LIMIT}, not {limit}")
        return merge_clients(await self._executor.broadcast(apis.LIST_CLIENTS, request_for(topic, limit)), limit)

    async def describe_log_level(
        self, brokers: Iterable[int] | None = None, *, raise_errors: bool = True
    ) -> dict[int, str | FlyqError]:
        """Ask brokers for the level of their own log messages.

        Args:
            brokers: Broker IDs, or `None` for all brokers.
            raise_errors: If false, return the error of a broker that fails, instead of raising it.

        Returns:
            The level by broker ID.

        Raises:
            UnknownBroker: One of `brokers` is not a known broker.
        """
        return await self._log_level.describe(brokers, raise_errors=raise_errors)

    async def set_log_level(
        self,
        level: str,
        brokers: Iterable[int] | None = None,
        *,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[int, str | FlyqError]:
        """Change the log level of brokers, until each restarts or reloads its configuration.

        Args:
            level: `debug`, `info`, `warning` or `error`.
            brokers: Broker IDs, or `None` for all brokers.
            validate_only: Validate the request without applying it.
            raise_errors: If false, return the error of a broker that fails, instead of raising it.

        Returns:
            The previous level by broker ID.

        Raises:
            UnknownBroker: One of `brokers` is not a known broker. No level is changed.
            InvalidRequest: The level is unknown.
        """
        return await self._log_level.alter(
            brokers, AlterLogLevelRequest(level, validate_only), raise_errors=raise_errors
        )

    async def ask_brokers(
        self, ask: Callable[[Connection], Awaitable[T]], brokers: Iterable[int] | None = None
    ) -> dict[int, T | FlyqError]:
        """Call a coroutine function concurrently with a connection to each broker.

        Args:
            ask: The function. No timeout is applied to it, so it must limit how long its requests take.
                `flyq.sync` also takes a coroutine function, and runs it in the background event loop.
            brokers: Broker IDs, or `None` for all brokers.

        Returns:
            The result or error by broker ID.
        """
        return await self._executor.ask_brokers(ask, brokers)

    # -- compaction -----------------------------------------------------------------------------------------

    async def describe_compaction(
        self, topics: Iterable[str] | None = None, *, compacted_only: bool = False, raise_errors: bool = True
    ) -> list[BrokerCompaction]:
        """Describe the compaction state of every replica.

        Args:
            topics: Topic names, or `None` for all topics.
            compacted_only: Omit topics that are not compacted.
            raise_errors: If false, omit brokers that fail to respond, unless all do.

        Returns:
            Each replica's dirty and cleanable bytes, and its compaction activity since the broker started.

        Raises:
            UnknownTopic: A topic does not exist.
            BrokerUnreachable: A broker did not respond.
        """
        return await self._compaction.describe_compaction(
            topics, compacted_only=compacted_only, raise_errors=raise_errors
        )

    async def compaction_by_broker(
        self, topics: Iterable[str] | None = None, *, compacted_only: bool = False
    ) -> dict[int, list[BrokerCompaction] | FlyqError]:
        """Like `describe_compaction`, but grouped by broker.

        Args:
            topics: Topic names, or `None` for all topics.
            compacted_only: Omit topics that are not compacted.

        Returns:
            The replicas' states, or the error, by broker ID.
        """
        return await self._compaction.compaction_by_broker(topics, compacted_only=compacted_only)

    async def run_compaction(
        self,
        topics: Iterable[str] | None = None,
        *,
        partitions: Collection[int] | None = None,
        brokers: Collection[int] | None = None,
        wait: bool = False,
        wait_seconds: float | timedelta | None = None,
        validate_only: bool = False,
    ) -> list[CompactionOutcome]:
        """Compact now, ignoring `min.cleanable.dirty.ratio`.

        `min.compaction.lag.ms` and the broker's bandwidth limit for compaction still apply.

        Args:
            topics: Topic names, or `None` for all compacted topics.
            partitions: Partition numbers, or `None` for all.
            brokers: Broker IDs, or `None` for all brokers.
            wait: Wait for compaction to finish.
            wait_seconds: The longest wait, or `None` for no limit.
            validate_only: Validate the request without applying it.

        Returns:
            The outcome for each replica. A failure is reported in the outcome's `error`, not raised.

        Raises:
            UnknownTopic: A topic does not exist.
            BrokerUnreachable: No broker responded.
        """
        return await self._compaction.run_compaction(
            topics,
            partitions=partitions,
            brokers=brokers,
            wait=wait,
            wait_seconds=to_seconds(wait_seconds),
            validate_only=validate_only,
        )

    # -- indexes --------------------------------------------------------------------------------------------

    async def describe_indexes(self, states: Sequence[c.PartitionDescription]) -> list[BrokerIndex]:
        """Describe the indexes of every replica, omitting brokers that fail to respond.

        Args:
            states: Partitions, as returned by `describe_partitions`.

        Returns:
            For each index: its strategy, density and gaps, how much data it does not cover yet, and any error.
        """
        return await self._indexes.describe_indexes(states)

    async def verify_indexes(
        self, states: Sequence[c.PartitionDescription], kinds: Collection[str] = ()
    ) -> list[IndexCheck]:
        """Verify every replica's indexes, reading its whole log once per index. Brokers rebuild faulty indexes.

        Args:
            states: Partitions, as returned by `describe_partitions`.
            kinds: Indexes to include: secondary index fields, or `"offset,time"` for the offset and time indexes.
                Empty means all.

        Returns:
            The faults, or the error, for each index of each replica.
        """
        return await self._indexes.verify_indexes(states, kinds)

    async def verify_remote_store(
        self,
        states: Sequence[c.PartitionDescription],
        *,
        contents: bool = False,
        on_progress: Callable[[int, int, int], object] | None = None,
    ) -> list[RemoteCheck]:
        """Have the leaders compare the remote store with the metadata now. Their health checks report the result too.

        Args:
            states: Partitions of tiered topics, as returned by `describe_partitions`.
            contents: Also download every object, and verify its checksums.
            on_progress: Called with the partitions, objects and bytes that were finished since its last call. It runs
                on the client's event loop, so it must not block.

        Returns:
            The faults of each partition, and the error if its verification did not finish.
        """
        return await verify_remote_store(self._executor.cluster, states, contents, on_progress or (lambda *_: None))

    async def give_up_remote_store(self, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False) -> int:
        """Stop waiting to remove objects from a remote store that is lost, so that the cluster can use another.

        Args:
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The number of former partitions whose objects stay in that store.

        Raises:
            InvalidRequest: A topic is still tiered.
        """
        request = GiveUpRemoteStoreRequest(timeout := to_ms(timeout_ms), validate_only)
        return (await self._executor.write(apis.GIVE_UP_REMOTE_STORE, request, timeout)).partition_count

    async def rebuild_indexes(
        self, states: Sequence[c.PartitionDescription], kinds: Sequence[str] = ()
    ) -> list[IndexRebuild]:
        """Start rebuilding every replica's indexes in the background. `describe_indexes` shows the progress.

        Args:
            states: Partitions, as returned by `describe_partitions`.
            kinds: Indexes to include: secondary index fields, or `"offset,time"` for the offset and time indexes.
                Empty means all.

        Returns:
            The work scheduled, or the error, for each replica.
        """
        return await self._indexes.rebuild_indexes(states, kinds)

    # -- security -------------------------------------------------------------------------------------------

    async def describe_users(self) -> dict[str, s.UserInfo]:
        """Return, by user name, whether each user has a password and how many tokens it has."""
        return await self._security.describe_users()

    async def create_user(self, name: str, password: str | None = None, *, validate_only: bool = False) -> None:
        """Create a user. Only a SCRAM verifier is sent, never the password.

        Args:
            name: The user name.
            password: The password, or `None` to allow only certificates and tokens.
            validate_only: Validate the request without applying it.

        Raises:
            UserExists: The user already exists.
            InvalidName: The name is invalid.
        """
        await self._security.create_user(name, password, validate_only=validate_only)

    async def alter_user(self, name: str, password: str | None, *, validate_only: bool = False) -> None:
        """Change a user's password, and close the connections that used the old one. See also `rotate_password`.

        A client that changes its own password continues with the new one.

        Args:
            name: The user name.
            password: The new password, or `None` to remove it.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownUser: The user does not exist.
        """
        await self._security.alter_user(name, password, validate_only=validate_only)

    async def rotate_password(
        self, name: str, password: str, *, overlap_ms: int | timedelta = 7 * 86_400_000, validate_only: bool = False
    ) -> None:
        """Change a user's password, and keep the previous one and its connections valid for a time.

        Repeating the call restarts that time. Passing the previous password exchanges the two.

        Args:
            name: The user name.
            password: The new password.
            overlap_ms: How long both passwords work, at most 366 days.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownUser: The user does not exist.
            InvalidRequest: The user already has two other valid passwords, or the clocks of this machine and the
                broker conflict.
        """
        await self._security.rotate_password(name, password, overlap_ms=to_ms(overlap_ms), validate_only=validate_only)

    async def revoke_previous_password(self, name: str, *, validate_only: bool = False) -> None:
        """Revoke the password that `rotate_password` kept valid, if any, and close its connections.

        Args:
            name: The user name.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownUser: The user does not exist.
        """
        await self._security.revoke_previous_password(name, validate_only=validate_only)

    async def delete_user(self, name: str, *, validate_only: bool = False) -> bool:
        """Delete a user with its tokens, ACLs and quotas, and revoke its certificates and OAuth tokens.

        Args:
            name: The user name.
            validate_only: Validate the request without applying it.

        Returns:
            True: these stay revoked if the name is used again.

        Raises:
            UnknownUser: The user does not exist.
        """
        return await self._security.delete_user(name, validate_only=validate_only)

    async def describe_tokens(self) -> dict[str, s.TokenInfo]:
        """Return each token's user, scopes and expiry time, by token ID."""
        return await self._security.describe_tokens()

    async def create_token(
        self,
        user: str,
        *,
        expires_ms: int | datetime = 0,
        lifetime_ms: int | timedelta | None = None,
        scopes: Sequence[Operation] = (),
        note: str = "",
        validate_only: bool = False,
    ) -> str:
        """Create an API token.

        Args:
            user: The user that the token authenticates.
            expires_ms: The expiry time in milliseconds since the epoch, or 0 for never.
            lifetime_ms: Instead of `expires_ms`, how long the token lasts. A wrong clock cannot extend this.
            scopes: The operations that the token allows. Empty means all of the user's permissions.
            note: A description.
            validate_only: Validate the request without applying it.

        Returns:
            The token, which cannot be retrieved again. With `validate_only` it is not usable.

        Raises:
            UnknownUser: The user does not exist.
            InvalidRequest: With `lifetime_ms`, the clocks of this machine and the broker conflict.
        """
        token = await self._security.create_token(
            user,
            expires_ms=to_timestamp("expires_ms", expires_ms),
            lifetime_ms=to_ms(lifetime_ms),
            scopes=scopes,
            note=note,
            validate_only=validate_only,
        )
        return token.text

    async def alter_token(
        self,
        token_id: str,
        *,
        expires_ms: int | datetime | None = None,
        lifetime_ms: int | timedelta | None = None,
        scopes: Sequence[Operation] | None = None,
        note: str | None = None,
        validate_only: bool = False,
    ) -> None:
        """Change a token. Arguments that are `None` keep their current value.

        Args:
            token_id: The token ID.
            expires_ms: The expiry time in milliseconds since the epoch, or 0 for never.
            lifetime_ms: Instead of `expires_ms`, how long the token lasts from now. A wrong clock cannot extend this.
            scopes: The operations that the token allows.
            note: A description.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownToken: The token does not exist.
            InvalidRequest: With `lifetime_ms`, the clocks of this machine and the broker conflict.
        """
        await self._security.alter_token(
            token_id,
            expires_ms=to_timestamp("expires_ms", expires_ms),
            lifetime_ms=to_ms(lifetime_ms),
            scopes=scopes,
            note=note,
            validate_only=validate_only,
        )

    async def delete_token(self, token_id: str, *, validate_only: bool = False) -> None:
        """Revoke a token.

        Args:
            token_id: The token ID.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownToken: The token does not exist.
        """
        await self._security.delete_token(token_id, validate_only=validate_only)

    async def describe_acls(self) -> list[Acl]:
        """Return all ACLs, sorted, whether or not they are enforced."""
        return await self._security.describe_acls()

    async def are_acls_enforced(self) -> bool:
        """Return whether ACLs are enforced. If not, every operation is allowed."""
        page = await self._executor.read(apis.DESCRIBE_ACLS, s.DescribeAclsRequest())
        return page.enabled

    async def alter_acls(
        self, add: Iterable[Acl] = (), remove: Iterable[Acl] = (), *, validate_only: bool = False
    ) -> tuple[int, int]:
        """Add and remove ACLs atomically.

        Args:
            add: ACLs to add.
            remove: ACLs to remove.
            validate_only: Validate the request without applying it.

        Returns:
            The numbers of ACLs added and removed.

        Raises:
            InvalidName: A principal or pattern is invalid.
        """
        return await self._security.alter_acls(add, remove, validate_only=validate_only)

    async def enforce_acls(self, enforced: bool, *, validate_only: bool = False) -> None:
        """Enable or disable ACL enforcement.

        Args:
            enforced: If true, deny every operation that no ACL allows.
            validate_only: Validate the request without applying it.

        Raises:
            NotAuthorized: The caller is not authenticated as a user with all permissions.
        """
        request = s.AlterAclsRequest(enabled=enforced, timeout_ms=TIMEOUT_MS, validate_only=validate_only)
        await self._executor.write(apis.ALTER_ACLS, request, TIMEOUT_MS)

    async def check_access(
        self, principal: str, operation: Operation, resource_kind: ResourceKind, name: str
    ) -> s.CheckAccessResponse:
        """Check whether a principal may perform an operation.

        Args:
            principal: A principal such as `User:alice`.
            operation: The operation.
            resource_kind: The resource type.
            name: The resource name.

        Returns:
            The decision and the ACL that determined it.
        """
        request = s.CheckAccessRequest(principal, operation, resource_kind, name)
        return await self._executor.read(apis.CHECK_ACCESS, request)

    async def describe_quotas(self) -> dict[str, dict[str, int]]:
        """Return the quota limits by subject (a principal, client ID or network; see `alter_quota`)."""
        return await self._security.describe_quotas()

    async def alter_quota(
        self,
        subject: str,
        set: QuotaLimits | None = None,
        remove: Sequence[str] = (),
        *,
        validate_only: bool = False,
    ) -> dict[str, int]:
        """Change the quotas of a subject.

        Args:
            subject: A principal, `User:*` (each user separately) or a network such as `address:10.0.0.0/8`. Rates
                can also be set for `default` (each principal, including `anonymous`), `client:ID`, `client:*`, and
                pairs such as `User:ann/client:ID`.
            set: Limits to set, by name.
            remove: Names of limits to remove.
            validate_only: Validate the request without applying it.

        Returns:
            All limits of the subject after the change.

        Raises:
            InvalidRequest: A limit is invalid.
            InvalidName: The subject is invalid.
        """
        limits: dict[str, Any] = dict(set or {})
        request = s.AlterQuotaRequest(subject, limits, list(remove), TIMEOUT_MS, validate_only)
        response = await self._executor.write(apis.ALTER_QUOTA, request, TIMEOUT_MS)
        return response.limits

    # -- backups --------------------------------------------------------------------------------------------

    async def create_backup(
        self,
        location: str | os.PathLike[str],
        *,
        keep: int | None = None,
        keep_for_ms: int | timedelta | None = None,
        full: bool = False,
        take_over: bool = False,
        erase_deleted: bool = False,
    ) -> BackupInfo:
        """Add a backup of the cluster, and remove the backups that have expired. Requires a superuser.

        A backup is kept if either limit keeps it. The location stores the limits, which are 3 backups and 7 days at
        first. If neither is given, the stored ones apply, and the last backup of a deleted topic or a truncated
        partition is kept as well.

        Args:
            location: A directory, or an `s3://`, `gs://` or `az://` URL, which requires the `cloud` extra.
            keep: Keep this many backups, including the new one.
            keep_for_ms: Keep each backup for this long after the next one replaced it.
            full: Copy all records again, instead of sharing them with the previous backup.
            take_over: Confirm that this cluster is the location's owner. Until then, the owner's backups do not
                expire, and remain the default for a restore.
            erase_deleted: Copy all records again and remove every earlier backup, so that the location holds no
                record that the cluster has deleted.

        Returns:
            The new backup, with any warnings and the IDs of the removed backups.

        Raises:
            UsageError: The location or a limit is invalid.
            ForeignFolder: The location holds other files, or the backups of another cluster.
            DataFolderLocked: Another command is using the directory, or a concurrent backup finished first.
            StorageFailed: The location cannot be read or written.
        """
        from flyq.client.backup import operations

        return await operations.create(
            self._connections,
            os.fspath(location),
            keep,
            to_ms(keep_for_ms),
            full=full,
            take_over=take_over,
            erase_deleted=erase_deleted,
        )

    async def list_backups(self, location: str | os.PathLike[str]) -> list[BackupInfo]:
        """Return the backups at a location, newest first.

        Args:
            location: A directory or a URL, as for `create_backup`.

        Raises:
            CorruptState: The location holds no backup, or a manifest is damaged.
        """
        from flyq.client.backup import operations

        return await operations.list_backups(os.fspath(location))

    async def verify_backup(self, location: str | os.PathLike[str], *, backup_id: str | None = None) -> BackupInfo:
        """Read and check every file of a backup.

        Args:
            location: A directory or a URL, as for `create_backup`.
            backup_id: The backup to check. The default is the latest.

        Returns:
            The backup, which is intact.

        Raises:
            CorruptState: A file is damaged or missing.
            UsageError: There is no backup with this ID.
        """
        from flyq.client.backup import operations

        return await operations.verify(os.fspath(location), backup_id)

    async def restore_backup(
        self,
        location: str | os.PathLike[str],
        topics: Iterable[str] | None = None,
        *,
        backup_id: str | None = None,
        replication_factor: int | None = None,
        configs: TopicConfigs | None = None,
        access: bool | None = None,
        rename: Mapping[str, str] | None = None,
        replace: bool = False,
        standby: bool = False,
        include_revoked: bool = False,
        allow_open_access: bool = False,
        allow_expired: bool = False,
        offset_gap: int = 0,
        store_topics: Mapping[str, str] | None = None,
        history: str | None = None,
        skip_objects: Iterable[str] = (),
        skip_precheck: bool = False,
    ) -> list[str]:
        """Verify a backup and restore it. Requires a superuser. If it is interrupted, call it again.

        The logger `flyq.backup` names the backup, and each credential and grant that it brings back, at level INFO.
        At level WARNING, it names the running clients that need a restart.

        Args:
            location: A directory or a URL, as for `create_backup`. It can also be a remote store, which is only read.
            topics: The topics to restore, with their group offsets. The default is everything.
            backup_id: The backup to restore. The default is the latest that is not `unconfirmed`.
            replication_factor: The number of replicas of every restored partition.
            configs: Settings to override on every restored topic.
            access: Whether to restore users, tokens, ACLs and quotas. The default is true unless `topics` is given.
            rename: New names for some of the topics, by their names in the backup.
            replace: Replace topics that exist. Their records are first copied to `NAME.replaced-ID`.
            standby: Copy only the new records, and leave the topics closed. A later call without it opens them.
            include_revoked: Also restore the users, tokens and ACLs that this cluster has deleted since the backup.
            allow_open_access: Restore although the original cluster enforced ACLs and this one does not.
            allow_expired: Restore although the topics' retention will delete old records. To keep those, set
                `retention.ms` in `configs` instead.
            offset_gap: Leave this many offsets unused in each partition, so that new records do not take those of lost
                ones, and no running consumer skips them. It has no effect with `standby`.
            store_topics: `NAME:PARTITIONS` for each directory of a remote store that lacks a description, or `NAME`
                to choose among topics of the same name.
            history: `older` or `newer`, if a recovery has left two histories of a partition in a remote store.
            skip_objects: The names of objects in a remote store to leave out, such as damaged ones.
            skip_precheck: Do not download a remote store to verify it first. Its objects are still verified as they
                are restored, and a damaged one then leaves the topics closed. It cannot be combined with `replace`.

        Returns:
            Warnings, such as settings that differ from the original cluster's.

        Raises:
            CorruptState: The backup is damaged. Nothing was restored, except the other topics of a standby, or
                the closed topics that `skip_precheck` leaves.
            StorageFull: The disks have no room to `replace` a topic. Nothing was changed.
            UsageError: `standby` is combined with `replace` or `rename`, the cluster would be its own standby, or
                `offset_gap` is not from 0 to 2**31 - 1. Or a remote store needs `store_topics`, `history` or
                `skip_objects`. Or the restore needs `allow_open_access` or `allow_expired`.
            UnsupportedVersion: The backup is too old for `standby`.
            UnknownTopic: The backup lacks one of `topics`, or a topic in `rename` is not being restored.
            TopicExists: A topic exists in the cluster, and `replace` is not set. Without `topics`, a topic that has
                never had a record is replaced anyway.
            GroupHasMembers: A group whose offsets would be restored has members, unless they wait at a standby.
        """
        from flyq.client.backup import operations
        from flyq.client.backup.from_store.manifest import StoreOptions
        from flyq.client.backup.restoring.plan import RestoreOptions

        options = RestoreOptions(
            topics=None if topics is None else list(topic_names([topics])),
            replication_factor=replication_factor,
            configs=config_strings(configs or {}),
            access=topics is None if access is None else access,
            rename=dict(rename or {}),
            replace=replace,
            standby=standby,
            include_revoked=include_revoked,
            allow_open_access=allow_open_access,
            allow_expired=allow_expired,
            offset_gap=offset_gap,
        )
        skipped = [skip_objects] if isinstance(skip_objects, str) else list(skip_objects)
        store = StoreOptions(dict(store_topics or {}), history, skipped, skip_precheck=skip_precheck)
        return await operations.restore(self._connections, os.fspath(location), backup_id, options, store)
