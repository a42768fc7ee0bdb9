"""`/v1/groups` and `/v1/groups/{id}`, which report consumer groups with their lag as the partition leaders see it.

Group ids are percent-encoded in paths.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from aiohttp import web
from msgspec.structs import replace

from flyq.broker.monitoring.history import sum_trends
from flyq.gateway.dispatcher import RequestDispatcher, number
from flyq.gateway.query import flag
from flyq.gateway.responses import json_response
from flyq.gateway.rest.departures import departures_document
from flyq.gateway.rest.lag_lookups import LagLookups
from flyq.gateway.upgrade import peer_of
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.host.concurrency.pacing import Paced
from flyq.host.filesystem import Buffer
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.errors import FlyqError, InvalidRequest, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_GROUP_ID, MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import core as m
from flyq.model.messages import history as h
from flyq.model.messages import offset as o
from flyq.model.messages.pause import PauseInfo
from flyq.model.messages.share import MAX_LISTED_JOBS, PartitionJobs
from flyq.model.names import group_text, member_text
from flyq.model.reports.group_lag import queue_fields
from flyq.model.reports.group_reports import GroupReports, retention_fields, uncommitted_partitions, unknown_field
from flyq.model.reports.lag_rows import (
    LagTotal,
    PartitionLag,
    committed_offsets,
    counted_lags,
    partition_lags,
    unscheduled_offsets,
)
from flyq.model.reports.pauses import pause_document, scope_text
from flyq.model.reports.queue_jobs import jobs_document, jobs_request, merge_jobs
from flyq.protocol import apis
from flyq.records.job_labels import add_labels, label_request

_LABEL_SECONDS = 2.0
_MAX_CONCURRENT_LABEL_READS = 4


class GroupLags(NamedTuple):
    """The lag of groups, summed over the brokers that have responded.

    A trend is the list of a group's earlier lag values, `trend_ms` apart.
    """

    totals: defaultdict[bytes, LagTotal]
    trends: dict[bytes, list[int]]
    trend_ms: int
    offsets_left_out: int
    reports: GroupReports

    @classmethod
    async def of(cls, responses: Mapping[int, h.DescribeHistoryResponse | FlyqError]) -> GroupLags:
        successes = [response for response in responses.values() if not isinstance(response, FlyqError)]
        totals: defaultdict[bytes, LagTotal] = defaultdict(LagTotal)
        trends: dict[bytes, list[int]] = {}
        async for part in Paced(part for response in successes for part in response.groups):
            totals[part.group].add_trend(part)
            trends[part.group] = sum_trends(trends.get(part.group, ()), part.trend)
        trend_ms = max((response.trend_ms for response in successes), default=0)
        left_out = sum(response.offsets_left_out for response in successes)
        return cls(totals, trends, trend_ms, left_out, GroupReports(responses.values()))

    def row(self, listing: o.GroupListing) -> dict[str, Any]:
        """Return a group's row in a list."""
        total = self.totals[listing.group]
        total.expect(listing.partitions, listing.uncommitted)
        return {
            **_summary(listing),
            **unknown_field(total.unknown_starts),
            "lag": total.lag,
            "lag_seconds": total.least_seconds,
            "late": total.late,
            "trend": [] if total.lag is None else self.trends.get(listing.group, []),
            **({} if total.jobs is None else _queue_totals(total)),
            **retention_fields(*self.reports.of(listing.group)),
        }


class RestGroups:
    """The handlers of `/v1/groups...`."""

    def __init__(self, dispatch: RequestDispatcher, wall_ms: Callable[[], int]) -> None:
        self._dispatch = dispatch
        self._wall_ms = wall_ms
        self._label_queue = ClientQueue("listings of jobs", _MAX_CONCURRENT_LABEL_READS)

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v1/groups", self.groups),
            web.get("/v1/groups/{group:[^/]+}", self.group),
            web.get("/v1/groups/{group:[^/]+}/jobs", self.jobs),
            web.get("/v1/groups/{group:[^/]+}/departures", self.departures),
            web.get("/v1/topics/{name}/groups", self.topic_groups),
        ]

    async def groups(self, request: web.Request) -> web.Response:
        """List a page of groups, ordered by id. `?lag=1` adds their lag and its recent values (`trend`).

        `?active_first=1` returns a single page instead, with the groups that are in use first.
        """
        message = o.ListGroupsRequest(_after(request), flag(request.query, "active_first"))
        if message.after and message.active_first:
            raise InvalidRequest("`active_first` returns a single page, so it cannot be combined with `after`")
        found, _ = await self._dispatch(request, apis.LIST_GROUPS, message)
        groups = [_summary(listing) for listing in found.groups]
        if flag(request.query, "lag") and groups:
            lags = await self._group_lags(request, [listing.group for listing in found.groups])
            groups = [lags.row(listing) for listing in found.groups]
        if message.active_first:
            return json_response({"groups": groups, "next_page": "", "more": found.more})
        return json_response({"groups": groups, "next_page": quote(found.groups[-1].group, "") if found.more else ""})

    async def topic_groups(self, request: web.Request) -> web.Response:
        """List the groups that subscribe to a topic or have offsets in it, with their lag in that topic."""
        topic = await self._dispatch.topic(request)
        page, _ = await self._dispatch(request, apis.LIST_GROUPS, o.ListGroupsRequest(_after(request)))
        if not page.groups:
            return json_response({"groups": [], "next_page": ""})
        message = o.DescribeGroupsRequest([listing.group for listing in page.groups])
        found, _ = await self._dispatch(request, apis.DESCRIBE_GROUPS, message)
        # `found.groups` may be the shorter list, because a response that would be too large omits the last groups.
        readers = [
            (listing, info, committed)
            for listing, info in zip(page.groups, found.groups, strict=False)
            if info.group != DEAD_LETTER_GROUP
            if (committed := [entry for entry in info.offsets if entry.topic_id == topic.topic_id])
            or any(topic.name in member.topics for member in info.members)
        ]
        rows = []
        wanted = [info.group for _, info, _ in readers]
        of_leaders, *_, reports = await (self._group_lags(request, wanted) if wanted else GroupLags.of({}))
        for listing, info, committed in readers:
            total = LagTotal.of(await self._partition_lags(request, info, {topic.topic_id: topic.name}, reports))
            reported = of_leaders[info.group]
            reported.expect(listing.partitions, listing.uncommitted)
            is_measured = total.partitions or total.uncommitted
            seconds = max([total.age.known, *(it.wait_seconds for it in reports.of(info.group, topic.name))])
            row = _summary(listing) | {
                "partitions": len(committed),
                "lag": total.lag if is_measured else None,
                "lag_seconds": total.least_seconds if is_measured else None,
                "late": reported.is_late_in(topic.name, seconds) and (reported.late or not info.share),
                **total.queue_fields(),
                **unknown_field(total.unknown_starts),
            }
            rows.append(row | retention_fields(*reports.of(info.group, topic.name)))
        more = page.more or len(found.groups) < len(page.groups)
        return json_response({"groups": rows, "next_page": quote(found.groups[-1].group, "") if more else ""})

    async def group(self, request: web.Request) -> web.Response:
        """Describe a group: its members with their assignments, and its committed offsets with their lag."""
        group_id = group_of(request)
        message = o.DescribeGroupsRequest([group_id])
        found, _ = await self._dispatch(request, apis.DESCRIBE_GROUPS, message)
        info = found.groups[0]
        if info.error:
            raise error_from_code(info.error, info.message, info.details)
        names = await self._topic_names(request)
        of_leaders, trends, trend_ms, _, reports = await self._group_lags(request, [group_id])
        rows = await self._partition_lags(request, info, _with_hidden(names, info), reports)
        offsets = [_partition(row, reports) for row in rows if row.entry is not None]
        uncommitted = [_partition(row, reports) for row in rows if row.entry is None and row.topic]
        total, reported = LagTotal.of(rows), of_leaders[group_id]
        has_trend = reported.partitions + reported.uncommitted >= len(rows) - total.unknown_starts
        return json_response(
            {
                **_identity(info),
                "state": info.state,
                **({"pauses": list(map(pause_fields, info.pauses))} if info.pauses else {}),
                "coordinator": _broker(info.coordinator),
                "leader_epoch": info.leader_epoch,
                "configs": info.configs,
                "members": [_member(member, names) for member in info.members],
                "offsets": offsets,
                **({"uncommitted": uncommitted} if uncommitted else {}),
                **unknown_field(total.unknown_starts),
                "lag": total.lag,
                "lag_seconds": total.seconds,
                "trend": trends.get(group_id, []) if has_trend else [],
                "trend_ms": trend_ms,
                **total.queue_fields(),
                **retention_fields(*reports.of(group_id)),
            }
        )

    async def departures(self, request: web.Request) -> web.Response:
        """List the members that have recently left a group, newest first."""
        group_id = group_of(request)
        return json_response(await departures_document(self._dispatch, request, group_id))

    async def jobs(self, request: web.Request) -> web.Response:
        """List a queue's jobs, up to `?limit=`. `?state=` and `?scheduled=0` select, and `?names=1` reads records."""
        group_id = group_of(request)
        limit = number(request.query.get("limit", "100"), "limit", 1, MAX_LISTED_JOBS)
        [info] = (await self._dispatch(request, apis.DESCRIBE_GROUPS, o.DescribeGroupsRequest([group_id])))[0].groups
        scheduled = "scheduled" not in request.query or flag(request.query, "scheduled")
        template = jobs_request(info, request.query.get("state"), limit, scheduled)
        names = await self._topic_names(request)
        refs = [m.PartitionRef(entry.topic_id, entry.partition) for entry in info.offsets if entry.topic_id in names]
        results: dict[TopicPartition, PartitionJobs] = {}
        for start in range(0, len(refs), MAX_PARTITIONS_PER_REQUEST):
            message = replace(template, partitions=refs[start : start + MAX_PARTITIONS_PER_REQUEST])
            found, _ = await self._dispatch(request, apis.DESCRIBE_JOBS, message)
            results |= {TopicPartition(names[each.topic_id], each.partition): each for each in found.partitions}
        document = jobs_document(merge_jobs(results, template))

        async def fetch(tp: TopicPartition, offset: int) -> Buffer:
            query = label_request(results[tp].topic_id, tp.partition, offset)
            return (await self._dispatch(request, apis.FETCH, query))[1]

        if flag(request.query, "names") and document["jobs"]:
            async with self._label_queue.turn(peer_of(request)):
                await add_labels(document["jobs"], fetch, _LABEL_SECONDS)
        return json_response(document)

    async def _group_lags(self, request: web.Request, groups: Sequence[bytes]) -> GroupLags:
        """Ask all brokers about some groups. Each reports only what the caller may describe."""
        message = h.DescribeHistoryRequest(
            samples=False, events=False, groups=True, only_groups=list(groups), group_partitions=True
        )
        return await GroupLags.of(await self._dispatch.broadcast(request, apis.DESCRIBE_HISTORY, message))

    async def _topic_names(self, request: web.Request) -> dict[int, str]:
        return {topic.topic_id: topic.name for topic in await self._dispatch.topics(request)}

    async def _partition_lags(
        self, request: web.Request, info: o.GroupInfo, names: dict[int, str], reports: GroupReports
    ) -> list[PartitionLag]:
        reader = LagLookups(self._dispatch, request)
        offsets = [key for key in committed_offsets(info) + unscheduled_offsets(info) if key[0] in names]
        unreported = [] if reports.complete else [key for key in uncommitted_partitions(info) if names.get(key[0])]
        measured = counted_lags([info], await reader.log_ranges(unreported)) | await reader.read(offsets)
        return partition_lags(info, names, measured, reports, self._wall_ms())


def _with_hidden(names: dict[int, str], info: o.GroupInfo) -> dict[int, str]:
    """Add an empty name for each of the group's topics that is deleted, or that the caller may not see."""
    return names | {entry.topic_id: "" for entry in info.offsets if entry.topic_id not in names}


def _summary(listing: o.GroupListing) -> dict[str, Any]:
    return {
        **_identity(listing),
        "state": listing.state,
        **({"pause": listing.pause, "pause_text": listing.pause_text} if listing.pause else {}),
        "members": listing.members,
        "partitions": listing.partitions,
        "coordinator": _broker(listing.coordinator),
    }


def _queue_totals(total: LagTotal) -> dict[str, Any]:
    fields = queue_fields(total.jobs, None if total.lag is None else total.unscheduled_age.at_least)
    fields["retention_ratio"] = total.retention_ratio
    if total.unscheduled_ratio != total.retention_ratio:
        fields["unscheduled_retention_ratio"] = total.unscheduled_ratio
    return fields


def _partition(row: PartitionLag, reports: GroupReports) -> dict[str, Any]:
    fields: dict[str, Any] = {"topic": row.topic or None, "topic_id": row.topic_id, "partition": row.partition}
    if row.entry is not None:
        fields |= {
            "offset": row.entry.offset,
            "leader_epoch": row.entry.leader_epoch,
            "metadata": row.entry.metadata.decode(errors="backslashreplace"),
            "time_ms": row.entry.time_ms,
        }
    fields |= {"lag": row.lag, "lag_seconds": row.seconds, **queue_fields(row.jobs, row.unscheduled_seconds)}
    if row.error is not None:
        fields["reason"] = row.error.message
    elif row.entry is None and row.seconds is None:
        fields["reason"] = "the group has not committed an offset"
    return fields | retention_fields(reports.get(row.group, row.topic, row.partition))


def group_path(group: bytes) -> str:
    return f"/v1/groups/{quote(group, '')}"


def _identity(group: o.GroupListing | o.GroupInfo) -> dict[str, Any]:
    names: dict[str, Any] = {"group": group_text(group.group), "path": group_path(group.group)}
    return names | {"queue": True} if group.share else names


def _broker(number: int) -> int | None:
    return None if number < 0 else number


def _member(member: o.MemberInfo, names: dict[int, str]) -> dict[str, Any]:
    return {
        "member": member_text(member.member),
        "epoch": member.epoch,
        "client_id": member.client_id,
        "host": member.host,
        "instance": None if member.instance is None else group_text(member.instance),
        "away": member.away,  # a static member that has left temporarily
        "topics": member.topics,
        "assigned": [
            {"topic": names.get(topic_id), "topic_id": topic_id, "partition": number}
            for topic_id, number in member.assigned
        ],
    }


def _after(request: web.Request) -> bytes:
    for part in request.rel_url.raw_query_string.split("&"):
        name, _, value = part.partition("=")
        if name == "after" and value:
            return _check_group_id(unquote_to_bytes(value))
    return b""


def group_of(request: web.Request) -> bytes:
    """Return the id in a path below `/v1/groups/`. Raises `InvalidRequest`."""
    return _check_group_id(unquote_to_bytes(request.rel_url.raw_path.split("/")[3]))


def pause_fields(pause: PauseInfo) -> dict[str, Any]:
    return pause_document(pause) | {"scope": scope_text(pause)}


def _check_group_id(group: bytes) -> bytes:
    if not 1 <= len(group) <= MAX_GROUP_ID:
        raise InvalidRequest(f"a group id must have 1 to {MAX_GROUP_ID} bytes, not {len(group)}")
    return group
