"""Admin operations on consumer groups and their committed offsets."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

import msgspec

from flyq.client.admin.executor import GRACE_SECONDS, RequestExecutor
from flyq.client.admin.lag import LagReader
from flyq.client.admin.topics import TopicAdmin, config_strings
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, list_offsets, raise_first_error, request_leaders
from flyq.client.consumer.lag import LAG_TIMEOUT, Lag, measure_lag
from flyq.client.group.offsets import as_commit_partition, as_offset, fetch_committed
from flyq.client.group.removal import remove_members
from flyq.client.records import OffsetAndMetadata
from flyq.client.settings import id_bytes
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError, InvalidRequest, NotAvailable, OffsetOutOfRange, UsageError, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_COMMIT_ENTRIES, MAX_GROUPS_PER_REQUEST
from flyq.model.messages import offset as o
from flyq.model.messages.core import AT_LATEST, PartitionRef, Result
from flyq.model.messages.history import DescribeHistoryRequest
from flyq.model.messages.share import DescribeJobsResponse, PartitionJobs
from flyq.model.reports.group_reports import GroupReports, uncommitted_partitions
from flyq.model.reports.lag_rows import OffsetLag, committed_offsets, partition_lags
from flyq.model.reports.queue_jobs import QueueJobs, jobs_request, merge_jobs
from flyq.protocol import apis
from flyq.protocol.apis import Api, Q

GroupName: TypeAlias = str | bytes
EXPORT_FORMAT = 1
_OFFSETS_PER_RESPONSE = 2_000
"""Limits how many groups are described together, to keep responses small."""
_GROUPS_PER_REQUEST = 500
_REQUEST_BYTES = 192 * 1024
"""The size limit for the entries of one request. It leaves a margin below the protocol's limit of 256 KiB."""
_ENTRY_BYTES = 64
"""The estimated size of one offset entry, without its metadata string."""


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


class GroupAdmin:
    def __init__(self, executor: RequestExecutor) -> None:
        self._executor = executor
        self._cluster = executor.cluster

    async def list_groups(self) -> list[o.GroupListing]:
        listings: list[o.GroupListing] = []
        while True:
            after = listings[-1].group if listings else b""
            page = await self._executor.read(apis.LIST_GROUPS, o.ListGroupsRequest(after))
            listings += page.groups
            if not page.more or not page.groups:
                return listings

    async def most_active(self) -> list[bytes]:
        """Return the ids of one page of groups, those in use first."""
        page = await self._executor.read(apis.LIST_GROUPS, o.ListGroupsRequest(active_first=True))
        return [listing.group for listing in page.groups]

    async def waiting_clients(self, coordinators: Iterable[int]) -> dict[bytes, o.WaitingClients]:
        """Return, by group, the clients that wait for the members of the other protocol to leave (O11).

        Only a group's coordinator knows them. One that does not respond is left out.
        """
        request = o.ListGroupsRequest(waiting=True)
        pages = await self._executor.ask_brokers(
            lambda connection: self._executor.send(connection, apis.LIST_GROUPS, request),
            sorted({broker for broker in coordinators if broker >= 0}),
        )
        listings = (listing for page in pages.values() if not isinstance(page, FlyqError) for listing in page.groups)
        return {listing.group: listing.waiting for listing in listings if listing.waiting is not None}

    async def describe_groups(
        self, groups: Iterable[GroupName], *, raise_errors: bool
    ) -> dict[bytes, GroupDescription]:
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
        committed = await fetch_committed(self._cluster, id_bytes("group", group), None)
        names = await self._topic_names()
        offsets: dict[TopicPartition, OffsetAndMetadata] = {}
        for (topic_id, partition), entry in committed.items():
            offset = as_offset(entry)
            if topic_id in names and offset is not None:
                offsets[TopicPartition(names[topic_id], partition)] = offset
        return offsets

    async def group_lag(self, group: GroupName) -> dict[TopicPartition, Lag]:
        [info] = (await self.describe([id_bytes("group", group)])).values()
        if not info.share:  # unlike the description, this raises the group's error
            entries = (await fetch_committed(self._cluster, id_bytes("group", group), None)).values()
            info = msgspec.structs.replace(info, offsets=[entry for entry in entries if as_offset(entry) is not None])
        names = await self._topic_names()
        reader = LagReader(self._cluster, names, LAG_TIMEOUT)
        measured = await reader.read(committed_offsets(info))
        raise_first_error({reader.partition(key): result for key, result in measured.items()})
        reports = await self.uncommitted_reports([info])
        lags = {}
        for row in partition_lags(info, names, measured, reports, SystemClock().wall_ms()):
            tp = TopicPartition(row.topic, row.partition)
            if row.lag is not None and row.end is not None:
                lags[tp] = Lag(row.lag, row.seconds, row.committed, row.end, row.jobs)
            elif row.lag and row.report is not None:
                lags[tp] = Lag(row.lag, row.seconds, row.report.start, row.report.end)
        return lags

    async def uncommitted_reports(
        self, infos: Iterable[o.GroupInfo], brokers: Iterable[int] | None = None
    ) -> GroupReports:
        """Return the `reports` of the groups that have an assigned partition without a committed offset."""
        return await self.reports([info for info in infos if uncommitted_partitions(info)], brokers)

    async def reports(self, infos: Iterable[o.GroupInfo], brokers: Iterable[int] | None = None) -> GroupReports:
        """Ask brokers (default: all) about consumer groups. A failure or a denial only makes the result incomplete."""
        groups = [info.group for info in infos if info.has_reports]
        if not groups:
            return GroupReports(complete=False)
        only = groups if len(groups) <= _GROUPS_PER_REQUEST else []
        request = DescribeHistoryRequest(
            samples=False, events=False, groups=True, only_groups=only, group_partitions=True
        )
        ask = partial(self._executor.send, api=apis.DESCRIBE_HISTORY, request=request)
        try:
            return GroupReports((await self._executor.ask_brokers(ask, brokers)).values())
        except FlyqError as error:
            return GroupReports([error])

    async def queue_jobs(
        self,
        group: GroupName,
        state: str | None,
        scheduled: bool,
        limit: int,
        timeout_seconds: float | None,
        raise_errors: bool,
    ) -> QueueJobs:
        [info] = (await self.describe([id_bytes("group", group)])).values()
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

    async def _topic_names(self) -> dict[int, str]:
        return {topic.topic_id: topic.name for topic in await TopicAdmin(self._executor).list_topics()}

    async def delete_groups(
        self, groups: Iterable[GroupName], *, dry_run: bool, timeout_ms: int, raise_errors: bool
    ) -> dict[bytes, FlyqError | None]:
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

    async def remove_group_members(self, group: GroupName, members: Iterable[bytes], *, timeout_ms: int) -> int:
        request = o.RemoveMembersRequest(id_bytes("group", group), list(members), timeout_ms)
        return await remove_members(self._cluster, request, GRACE_SECONDS)

    async def reset_group_offsets(
        self,
        group: GroupName,
        offsets: Mapping[TopicPartition, int | OffsetAndMetadata | None],
        *,
        dry_run: bool = False,
        timeout_ms: int = 30_000,
    ) -> None:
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
        if positions and (await self.describe([request.group]))[request.group].share:
            await self._check_within_logs(positions, timeout_ms)
        await self._write_or_raise(apis.RESET_OFFSETS, request, timeout_ms)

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

    async def alter_group(
        self, group: GroupName, set: Mapping[str, Any] | None, remove: Iterable[str], *, timeout_ms: int
    ) -> None:
        configs = config_strings(set or {})
        request = o.AlterGroupRequest(id_bytes("group", group), configs, list(remove), timeout_ms)
        await self._write_or_raise(apis.ALTER_GROUP, request, timeout_ms)

    async def _write_or_raise(self, api: Api[Q, o.GroupResult], request: Q, timeout_ms: int) -> None:
        result = await self._executor.write(api, request, timeout_ms)
        if (error := _error(result)) is not None:
            raise error

    async def export_group_offsets(self, group: GroupName) -> dict[str, Any]:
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
        self, data: Mapping[str, Any], group: GroupName | None, *, dry_run: bool
    ) -> dict[TopicPartition, OffsetAndMetadata]:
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
        await self.reset_group_offsets(name, offsets, dry_run=dry_run)
        return offsets

    async def describe(self, groups: Mapping[bytes, int] | Iterable[bytes]) -> dict[bytes, o.GroupInfo]:
        """Return the broker's raw group descriptions, for the CLI.

        If `groups` is a mapping, it gives each group's expected number of offsets, which is used to size the requests.
        """
        offset_counts = groups if isinstance(groups, Mapping) else dict.fromkeys(groups, 100)
        descriptions: dict[bytes, o.GroupInfo] = {}
        async for info in self._describe_in_chunks(offset_counts):
            descriptions[info.group] = info
        return descriptions

    async def _describe_in_chunks(self, offset_counts: Mapping[bytes, int]) -> AsyncIterator[o.GroupInfo]:
        """Yield each group's description. Groups that the broker omits to limit its response are requested again."""
        remaining = list(offset_counts)
        while remaining:
            chunk: list[bytes] = []
            offset_budget = _OFFSETS_PER_RESPONSE
            while len(chunk) < min(len(remaining), _GROUPS_PER_REQUEST) and (offset_budget > 0 or not chunk):
                offset_budget -= offset_counts[remaining[len(chunk)]]
                chunk.append(remaining[len(chunk)])
            response = await self._executor.read(apis.DESCRIBE_GROUPS, o.DescribeGroupsRequest(chunk))
            if not response.groups:
                raise NotAvailable("the broker described none of the requested groups")
            for info in response.groups:
                yield info
            remaining = remaining[len(response.groups) :]

    async def measure_lag(
        self,
        offsets: Mapping[TopicPartition, int],
        *,
        timeout: float,
        times: bool = True,
        read_uncommitted: bool = False,
    ) -> dict[TopicPartition, OffsetLag | FlyqError]:
        """Return how far each offset is behind its partition's end, or the partition's error.

        With `times`, also look up the timestamp of the next unread record.
        """
        return await measure_lag(
            self._cluster, offsets, timeout=timeout, times=times, read_uncommitted=read_uncommitted
        )

    async def reset_offsets(
        self, group: bytes, resets: Sequence[o.ResetPartition], *, timeout_ms: int = 30_000, dry_run: bool = False
    ) -> None:
        """Send offset resets that the CLI has prepared. They are atomic only if they fit in one request."""
        for part in split_resets(resets):
            request = o.ResetOffsetsRequest(group, part, timeout_ms, dry_run)
            response = await self._executor.write(apis.RESET_OFFSETS, request, timeout_ms)
            if response.error:
                raise error_from_code(response.error, response.message, response.details)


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
    return GroupDescription(group, info.state, info.coordinator, dict(info.configs), members, offsets, share=info.share)


def split_resets(resets: Sequence[o.ResetPartition]) -> list[list[o.ResetPartition]]:
    """Split resets to fit the request size limits."""
    parts: list[list[o.ResetPartition]] = []
    size = 0
    for reset in resets:
        cost = _ENTRY_BYTES + len(reset.metadata)
        if not parts or size + cost > _REQUEST_BYTES or len(parts[-1]) >= MAX_COMMIT_ENTRIES:
            parts.append([])
            size = 0
        parts[-1].append(reset)
        size += cost
    return parts
