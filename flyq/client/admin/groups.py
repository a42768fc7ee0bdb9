"""Admin operations on consumer groups and their committed offsets."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta
from functools import cached_property
from typing import Any, TypeAlias

import msgspec

from flyq.client.admin.departures import departures_of
from flyq.client.admin.executor import GRACE_SECONDS
from flyq.client.admin.group_requests import GroupRequests
from flyq.client.admin.lag import LagReader
from flyq.client.admin.offset_deletion import delete_offsets
from flyq.client.admin.topics import TopicAdmin, config_strings
from flyq.client.arguments import checked_methods, to_ms
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, list_offsets, raise_first_error, request_leaders
from flyq.client.consumer.lag import LAG_TIMEOUT, Lag
from flyq.client.group.membership.offsets import as_commit_partition, as_offset, fetch_committed
from flyq.client.group.membership.removal import remove_members
from flyq.client.options import GroupConfigs
from flyq.client.records import OffsetAndMetadata
from flyq.client.settings import id_bytes
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError, InvalidRequest, NotAvailable, OffsetOutOfRange, UsageError, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.inputs.reasons import check_reason
from flyq.model.limits import MAX_COMMIT_ENTRIES, MAX_GROUPS_PER_REQUEST
from flyq.model.messages import offset as o
from flyq.model.messages.core import AT_LATEST, PartitionRef, Result
from flyq.model.messages.departures import Departure
from flyq.model.messages.pause import PauseInfo
from flyq.model.messages.share import (
    CancelJobRequest,
    CancelJobResponse,
    CancelJobResult,
    CancelledJob,
    DescribeCancellationsRequest,
    DescribeJobsResponse,
    JobRef,
    PartitionJobs,
)
from flyq.model.reports.lag_rows import committed_offsets, partition_lags
from flyq.model.reports.queue_jobs import QueueJobs, jobs_request, merge_jobs
from flyq.protocol import apis
from flyq.protocol.apis import Api, Q

GroupName: TypeAlias = str | bytes
EXPORT_FORMAT = 1


class GroupMemberInfo(msgspec.Struct, frozen=True):
    """A group member. `away` is true for a static member that left and may rejoin. `instance` is its static ID."""

    member: bytes
    instance: bytes | None
    client_id: str
    host: str
    epoch: int
    topics: list[str]
    assigned: list[TopicPartition]
    away: bool


class GroupDescription(msgspec.Struct, frozen=True):
    """A group, or with `share` a queue. `offsets` omits deleted topics. If `error` is set, only `group` is valid."""

    group: bytes
    state: str = ""
    coordinator: int = -1
    configs: dict[str, str] = {}
    members: list[GroupMemberInfo] = []
    offsets: dict[TopicPartition, OffsetAndMetadata] = {}
    error: FlyqError | None = None
    share: bool = False
    pauses: list[PauseInfo] = []


@checked_methods
class GroupAdmin(TopicAdmin):
    @cached_property
    def _groups(self) -> GroupRequests:
        return GroupRequests(self._executor)

    async def list_groups(self) -> list[o.GroupListing]:
        """Return all consumer groups, sorted by ID."""
        listings: list[o.GroupListing] = []
        while True:
            after = listings[-1].group if listings else b""
            page = await self._executor.read(apis.LIST_GROUPS, o.ListGroupsRequest(after))
            listings += page.groups
            if not page.more or not page.groups:
                return listings

    async def describe_groups(
        self, groups: Iterable[GroupName], *, raise_errors: bool = True
    ) -> dict[bytes, GroupDescription]:
        """Describe consumer groups.

        Args:
            groups: Group IDs.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The members, assignments, committed offsets, configuration and pauses by group ID.

        Raises:
            UnknownGroup: The group does not exist.
            NotAvailable: The broker described none of the groups.
        """
        ids = _group_ids(groups)
        infos: list[o.GroupInfo] = []
        while len(infos) < len(ids):  # a response may cover fewer groups than requested
            request = o.DescribeGroupsRequest(ids[len(infos) : len(infos) + MAX_GROUPS_PER_REQUEST])
            response = await self._executor.read(apis.DESCRIBE_GROUPS, request)
            if not response.groups:
                raise NotAvailable("the broker described none of the requested groups")
            infos += response.groups
        names = await self._topic_names()
        descriptions = {group: _group_description(group, info, names) for group, info in zip(ids, infos, strict=True)}
        for description in descriptions.values():
            if raise_errors and description.error is not None:
                raise description.error
        return descriptions

    async def group_offsets(self, group: GroupName) -> dict[TopicPartition, OffsetAndMetadata]:
        """Fetch a group's committed offsets, including every commit completed before this call.

        Args:
            group: The group ID.

        Returns:
            The committed offset by partition.
        """
        committed = await fetch_committed(self._cluster, id_bytes("group", group), None)
        names = await self._topic_names()
        offsets: dict[TopicPartition, OffsetAndMetadata] = {}
        for (topic_id, partition), entry in committed.items():
            offset = as_offset(entry)
            if topic_id in names and offset is not None:
                offsets[TopicPartition(names[topic_id], partition)] = offset
        return offsets

    async def group_lag(self, group: GroupName) -> dict[TopicPartition, Lag]:
        """Measure a group's lag.

        Args:
            group: The group ID.

        Returns:
            The lag in records and seconds for each partition that has a committed offset, or that is assigned and
            known to have lag. For a queue, `jobs` counts the waiting, running and retrying jobs, and `seconds` is the
            age of the oldest.
        """
        [info] = (await self._groups.describe([id_bytes("group", group)])).values()
        if not info.share:  # unlike the description, this raises the group's error
            entries = (await fetch_committed(self._cluster, id_bytes("group", group), None)).values()
            info = msgspec.structs.replace(info, offsets=[entry for entry in entries if as_offset(entry) is not None])
        names = await self._topic_names()
        reader = LagReader(self._cluster, names, LAG_TIMEOUT)
        measured = await reader.read(committed_offsets(info))
        raise_first_error({reader.partition(key): result for key, result in measured.items()})
        reports = await self._groups.uncommitted_reports([info])
        lags = {}
        for row in partition_lags(info, names, measured, reports, SystemClock().wall_ms()):
            tp = TopicPartition(row.topic, row.partition)
            if row.lag is not None and row.end is not None:
                lags[tp] = Lag(row.lag, row.seconds, row.committed, row.end, row.jobs)
            elif row.lag and row.report is not None:
                lags[tp] = Lag(row.lag, row.seconds, row.report.start, row.report.end)
        return lags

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
        timeout_seconds = None if timeout_ms is None else to_ms(timeout_ms) / 1000
        [info] = (await self._groups.describe([id_bytes("group", group)])).values()
        template, names = jobs_request(info, state, limit, scheduled), await self._topic_names()

        async def query(connection: Connection, refs: list[LeaderRef]) -> list[PartitionJobs]:
            partitions = [PartitionRef(ref.topic_id, ref.tp.partition) for ref in refs]
            request = msgspec.structs.replace(template, partitions=partitions)
            response, _ = await self._cluster.request(connection, apis.DESCRIBE_JOBS, request, DescribeJobsResponse)
            return response.partitions

        tps = [TopicPartition(names[e.topic_id], e.partition) for e in info.offsets if e.topic_id in names]
        results = await request_leaders(self._cluster, tps, query, timeout=timeout_seconds)
        if raise_errors:
            raise_first_error(results)
        return merge_jobs(results, template)

    async def cancel_job(
        self,
        group: GroupName,
        partition: TopicPartition,
        offset: int,
        *,
        reason: str = "",
        dry_run: bool = False,
    ) -> CancelledJob:
        """Cancel a queue's waiting, scheduled or retrying job, so that no worker receives it. It is safe to repeat.

        Args:
            group: The group ID.
            partition: The job's topic and partition.
            offset: The job's offset.
            reason: Why it is cancelled, for the audit log, in at most 500 characters.
            dry_run: Validate the request without applying it.

        Returns:
            The job, with the `attempts` that it had used. If `may_have_started` is true, a worker may have received it
            without a result being known, as before a change of the partition's leader.

        Raises:
            InvalidRecordState: It is too late. `details["state"]` is `running` or `finished`.
            OffsetOutOfRange: The partition has no job at this offset.
            UnknownGroup: No worker has joined the group.
            WrongGroupType: The group is not a queue.
            InvalidRequest: No worker has fetched from the partition, or a broker is too old.
            UsageError: The offset is negative, or the reason is too long.
        """
        if offset < 0:
            raise UsageError(f"an offset cannot be negative, as {offset} is")
        check_reason(reason)
        tp, group_id = TopicPartition(*partition), id_bytes("group", group)

        async def send(connection: Connection, refs: list[LeaderRef]) -> list[CancelJobResult]:
            request = CancelJobRequest(group_id, [JobRef(refs[0].topic_id, tp.partition, offset)], reason, dry_run)
            response, _ = await self._cluster.request(connection, apis.CANCEL_JOB, request, CancelJobResponse)
            return response.partitions

        result = (await request_leaders(self._cluster, [tp], send))[tp]
        if isinstance(result, FlyqError):
            raise result
        return CancelledJob(*tp, offset, result.time_ms, result.attempts, result.may_have_started)

    async def cancelled_jobs(self, group: GroupName, key: str | bytes) -> list[CancelledJob]:
        """List a queue's cancelled jobs that have a key, in the topics that the user may describe.

        Args:
            group: The group ID.
            key: The key of the jobs' records.

        Returns:
            The jobs among each partition's last 2,000 cancellations.

        Raises:
            UnknownApi: The broker is too old to cancel jobs.
        """
        request = DescribeCancellationsRequest(id_bytes("group", group), key.encode() if isinstance(key, str) else key)
        return (await self._executor.read(apis.DESCRIBE_CANCELLATIONS, request)).jobs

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
        timeout_ms = to_ms(timeout_ms)
        ids = _group_ids(groups)
        errors: dict[bytes, FlyqError | None] = {}
        for start in range(0, len(ids), MAX_GROUPS_PER_REQUEST):
            part = ids[start : start + MAX_GROUPS_PER_REQUEST]
            request = o.DeleteGroupsRequest(part, timeout_ms, dry_run)
            response = await self._executor.write(apis.DELETE_GROUPS, request, timeout_ms)
            errors |= {group: _error(result) for group, result in zip(part, response.groups, strict=True)}
        for error in errors.values():
            if raise_errors and error is not None:
                raise error
        return errors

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
        timeout_ms = to_ms(timeout_ms)
        request = o.RemoveMembersRequest(id_bytes("group", group), list(members), timeout_ms)
        return await remove_members(self._cluster, request, GRACE_SECONDS)

    async def reset_group_offsets(
        self,
        group: GroupName,
        offsets: Mapping[TopicPartition, int | OffsetAndMetadata | None],
        *,
        reason: str = "",
        fence: bool = False,
        dry_run: bool = False,
        timeout_ms: int | timedelta = 30_000,
    ) -> None:
        """Atomically set the committed offsets of a group, creating the group if needed.

        If the group is running, the broker pauses the partitions, waits for their release, resets and resumes them.

        Args:
            group: The group ID.
            offsets: New offsets for 1 to 5,000 partitions. `None` deletes a committed offset.
            reason: Why, for the audit log and the workers' logs.
            fence: Remove the members that have not released after ten seconds. In a queue, stop waiting for jobs then.
            dry_run: Validate the request without applying it.
            timeout_ms: How long the broker may take, including the wait, in milliseconds.

        Raises:
            GroupHasMembers: The members did not release the partitions in time. Nothing was changed.
            WrongGroupType: The group is running, and belongs to Kafka Streams or Kafka Connect.
            UnknownTopic: A topic does not exist.
            UnknownPartition: A partition does not exist.
            OffsetConflict: An offset was changed concurrently.
            OffsetOutOfRange: The group is a queue, and an offset is beyond the end of its partition.
            UsageError: `offsets` is empty or too large.
        """
        request = await self._reset_request(group, offsets, to_ms(timeout_ms), dry_run)
        await self._groups.reset(msgspec.structs.replace(request, pause=True, fence=fence, reason=reason))

    async def _reset_request(
        self,
        group: GroupName,
        offsets: Mapping[TopicPartition, int | OffsetAndMetadata | None],
        timeout_ms: int,
        dry_run: bool,
    ) -> o.ResetOffsetsRequest:
        if not 1 <= len(offsets) <= MAX_COMMIT_ENTRIES:
            raise UsageError(f"a reset must cover 1 to {MAX_COMMIT_ENTRIES} partitions, not {len(offsets)}")
        parts = []
        for tp, target in offsets.items():
            view = await self._cluster.topic(tp[0])
            offset = OffsetAndMetadata(target) if isinstance(target, int) else target
            if offset is None:
                parts.append(o.ResetPartition(view.topic_id, tp[1]))
                continue
            p = as_commit_partition((view.topic_id, tp[1]), offset, None)
            parts.append(o.ResetPartition(p.topic_id, p.partition, p.offset, p.leader_epoch, p.metadata))
        request = o.ResetOffsetsRequest(id_bytes("group", group), parts, timeout_ms, dry_run)
        positions = {TopicPartition(*tp): p.offset for tp, p in zip(offsets, parts, strict=True) if p.offset}
        if positions and (await self._groups.describe([request.group]))[request.group].share:
            await self._check_within_logs(positions, timeout_ms)
        return request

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
        timeout_ms = to_ms(timeout_ms)
        configs = config_strings(set or {})
        request = o.AlterGroupRequest(id_bytes("group", group), configs, list(remove), timeout_ms)
        await self._write_or_raise(apis.ALTER_GROUP, request, timeout_ms)

    async def export_group_offsets(self, group: GroupName) -> dict[str, Any]:
        """Export a group's committed offsets.

        Args:
            group: The group ID.

        Returns:
            JSON-serializable data for `import_group_offsets`.
        """
        offsets = await self.group_offsets(group)
        return {
            "format": EXPORT_FORMAT,
            "group": id_bytes("group", group).decode("utf-8", "surrogateescape"),
            "offsets": [
                {
                    "topic": tp.topic,
                    "partition": tp.partition,
                    "offset": committed.offset,
                    "metadata": committed.metadata,
                }
                for tp, committed in sorted(offsets.items())
            ],
        }

    async def import_group_offsets(
        self, data: Mapping[str, Any], group: GroupName | None = None, *, dry_run: bool = False
    ) -> dict[TopicPartition, OffsetAndMetadata]:
        """Apply exported offsets to a group without members, as `reset_group_offsets` does.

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
        try:
            if data["format"] != EXPORT_FORMAT:
                raise InvalidRequest(f"the export has format {data['format']!r}; expected format {EXPORT_FORMAT}")
            offsets = {
                TopicPartition(str(e["topic"]), int(e["partition"])): OffsetAndMetadata(
                    int(e["offset"]), str(e.get("metadata", ""))
                )
                for e in data["offsets"]
            }
            name: GroupName = data["group"] if group is None else group
        except (KeyError, TypeError, ValueError) as error:
            raise InvalidRequest(f"invalid offset export: {error!r}") from None
        await self._groups.reset(await self._reset_request(name, offsets, 30_000, dry_run))
        return offsets

    async def _topic_names(self) -> dict[int, str]:
        return {topic.topic_id: topic.name for topic in await self.list_topics()}

    async def _check_within_logs(self, positions: Mapping[TopicPartition, int], timeout_ms: int) -> None:
        """Refuse a queue's offset beyond the log. Unlike a consumer, a worker has no `auto_offset_reset` for it."""
        queries = dict.fromkeys(positions, AT_LATEST)
        ends = await list_offsets(self._cluster, queries, timeout=timeout_ms / 1000, read_uncommitted=True)
        raise_first_error(ends)
        for tp, end in ends.items():
            if not isinstance(end, FlyqError) and positions[tp] > end.offset:
                raise OffsetOutOfRange(
                    f"{tp} ends at offset {end.offset}, so a queue at offset {positions[tp]} would skip future jobs"
                )

    async def _write_or_raise(self, api: Api[Q, o.GroupResult], request: Q, timeout_ms: int) -> None:
        result = await self._executor.write(api, request, timeout_ms)
        if (error := _error(result)) is not None:
            raise error


def _group_ids(groups: Iterable[GroupName]) -> list[bytes]:
    if isinstance(groups, str | bytes):
        raise UsageError("groups must be a list of group IDs")
    return list(dict.fromkeys(id_bytes("group", group) for group in groups))


def _error(result: Result) -> FlyqError | None:
    return error_from_code(result.error, result.message, result.details) if result.error else None


def _group_description(group: bytes, info: o.GroupInfo, names: Mapping[int, str]) -> GroupDescription:
    if (error := _error(info)) is not None:
        return GroupDescription(group, error=error)
    members = [
        GroupMemberInfo(
            m.member, m.instance, m.client_id, m.host, m.epoch, m.topics,
            [TopicPartition(names[topic_id], number) for topic_id, number in m.assigned if topic_id in names], m.away,
        )
        for m in info.members
    ]  # fmt: skip
    offsets = {
        TopicPartition(names[e.topic_id], e.partition): offset
        for e in info.offsets
        if e.topic_id in names and (offset := as_offset(e)) is not None
    }
    return GroupDescription(
        group, info.state, info.coordinator, dict(info.configs), members, offsets, share=info.share, pauses=info.pauses
    )
