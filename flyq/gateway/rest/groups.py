"""`/v1/groups` and `/v1/groups/{id}`, which report consumer groups with their lag as the partition leaders see it.

Group ids are percent-encoded in paths.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias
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
from flyq.model.messages.share import MAX_LISTED_JOBS, PartitionJobs
from flyq.model.names import group_text, member_text
from flyq.model.reports.group_lag import is_lagging, queue_fields
from flyq.model.reports.group_reports import GroupReports, retention_fields, uncommitted_partitions, unknown_field
from flyq.model.reports.lag_rows import (
    LagTotal,
    PartitionLag,
    committed_offsets,
    counted_lags,
    partition_lags,
    unscheduled_offsets,
)
from flyq.model.reports.lag_rules import is_election, partition_notices, stopped_notice
from flyq.model.reports.queue_jobs import jobs_document, jobs_request, merge_jobs
from flyq.protocol import apis
from flyq.records.job_labels import add_labels, label_request

_LABEL_SECONDS = 2.0
_MAX_CONCURRENT_LABEL_READS = 4
_MAX_OWN_OFFSETS = 500
_OWN_LAG_SECONDS = 2.0
"""The limits on measuring a list's lag with the caller's permissions, which takes a fetch for each offset."""

LagsByLeader: TypeAlias = Mapping[int, Sequence[h.GroupTrend]]
"""For each broker that has responded, the groups' lag in the partitions that it leads."""


class _GroupLags(NamedTuple):
    totals: defaultdict[bytes, LagTotal]
    trends: dict[bytes, list[int]]
    trend_ms: int
    offsets_left_out: int
    reports: GroupReports
    by_leader: LagsByLeader

    def fields(self, listing: o.GroupListing) -> dict[str, Any]:
        total = self.totals[listing.group]
        total.expect(listing.partitions, listing.uncommitted)
        return {
            **unknown_field(total.unknown_starts),
            "lag": total.lag,
            "lag_seconds": total.least_seconds,
            "late": total.late,
            "trend": [] if total.lag is None else self.trends.get(listing.group, []),
            **({} if total.jobs is None else _queue_totals(total)),
            **retention_fields(*self.reports.of(listing.group)),
        }


class LaggingGroups(NamedTuple):
    """The groups with lag, the number of offsets that were not measured, and each group's urgent missed records.

    `notices` has a subject and an observation for each finding that is only information.
    """

    rows: list[dict[str, Any]]
    offsets_left_out: int
    missed: dict[str, int]
    notices: Sequence[tuple[str, str]]
    by_leader: LagsByLeader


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
            for row, fields in zip(groups, await self._lag_fields(request, found.groups), strict=True):
                row.update(fields)
        if message.active_first:
            return json_response({"groups": groups, "next_page": "", "more": found.more})
        return json_response({"groups": groups, "next_page": quote(found.groups[-1].group, "") if found.more else ""})

    async def _lag_fields(self, request: web.Request, listings: list[o.GroupListing]) -> list[dict[str, Any]]:
        if not self._dispatch.can_describe_cluster(request):
            return await self._own_lag_fields(request, listings)
        lags = await self._group_lags(request, [listing.group for listing in listings])
        return [lags.fields(listing) for listing in listings]

    async def _own_lag_fields(self, request: web.Request, listings: list[o.GroupListing]) -> list[dict[str, Any]]:
        """Measure lag for a caller who may not get the leaders' reports. Beyond the limits, it is unknown."""
        wanted, offsets_left = [], _MAX_OWN_OFFSETS
        for listing in listings:
            if (offsets := listing.partitions + listing.uncommitted) <= offsets_left:
                wanted.append(listing.group)
                offsets_left -= offsets
        totals: dict[bytes, LagTotal] = {}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_OWN_LAG_SECONDS):
                names, reports = await self._topic_names(request), GroupReports(complete=False)
                found, _ = await self._dispatch(request, apis.DESCRIBE_GROUPS, o.DescribeGroupsRequest(wanted))
                for info in (info for info in found.groups if not info.error):
                    rows = await self._partition_lags(request, info, _with_hidden(names, info), reports)
                    totals[info.group] = LagTotal.of(rows)
        return [_own_fields(listing, totals.get(listing.group)) for listing in listings]

    async def own_lagging(self, request: web.Request) -> LaggingGroups:
        """Like `lagging`, for a caller who may not describe the cluster. It covers one page of groups."""
        page, _ = await self._dispatch(request, apis.LIST_GROUPS, o.ListGroupsRequest(active_first=True))
        listings = [listing for listing in page.groups if listing.group != DEAD_LETTER_GROUP]
        fields = await self._own_lag_fields(request, listings) if listings else []
        rows = [_summary(listing) | lag for listing, lag in zip(listings, fields, strict=True)]
        left_out = sum(row["partitions"] for row in rows if _is_unjudged(row))
        rows = sorted((it for it in rows if it["lag"]), key=lambda it: (-(it["lag_seconds"] or 0) // 60, -it["lag"]))
        return LaggingGroups(rows, left_out, {}, (), {})

    async def lagging(self, request: web.Request) -> LaggingGroups:
        """Return the groups that have lag and that the caller may see, the furthest behind in time first."""
        measured = await self._group_lags(request)
        lags = {group: total for group, total in measured.totals.items() if total.records}
        listings: list[o.GroupListing] = []
        message = o.ListGroupsRequest()
        missed: dict[str, int] = {}
        of_partitions: list[tuple[str, str]] = []
        # An election is reported as its topic, because its group may have expired.
        stopped = {group for group in measured.reports.stopped if is_election(group_text(group))}
        while lags or measured.reports.by_group or measured.reports.stopped - stopped:
            page, _ = await self._dispatch(request, apis.LIST_GROUPS, message)
            listings += [listing for listing in page.groups if listing.group in lags]
            stopped |= measured.reports.stopped.intersection(listing.group for listing in page.groups)
            for listing in page.groups:
                if reports := measured.reports.of(listing.group):
                    name = group_text(listing.group)
                    of_partitions += [(f"group {name}", text) for text, _ in partition_notices(reports)]
                    if records := sum(it.missed for it in reports if it.urgent):
                        missed[name] = records
            if not page.more:
                break
            message = o.ListGroupsRequest(page.groups[-1].group)
            await asyncio.sleep(0)
        # Sort by whole minutes: brokers measure at different moments, so an exact order would keep changing.
        listings.sort(key=lambda listing: (-lags[listing.group].age.known // 60, -lags[listing.group].records))
        rows = [_summary(listing) | measured.fields(listing) async for listing in Paced(listings)]
        notices = [stopped_notice(group_text(group))[:2] for group in sorted(stopped)] + of_partitions
        async for listing in Paced(sorted(listings, key=lambda it: (not it.members, lags[it.group].age.known // 60))):
            notices += [(f"group {group_text(listing.group)}", text) for text, _ in lags[listing.group].notices()]
        return LaggingGroups(rows, measured.offsets_left_out, missed, notices, measured.by_leader)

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
        of_leaders: defaultdict[bytes, LagTotal] = defaultdict(LagTotal)
        reports = GroupReports(complete=False)
        if wanted := [info.group for _, info, _ in readers if info.share or info.has_reports]:
            of_leaders, *_, reports, _ = await self._group_lags(request, wanted)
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
        group_id = _check_group_id(unquote_to_bytes(request.rel_url.raw_path.rsplit("/", 1)[1]))
        message = o.DescribeGroupsRequest([group_id])
        found, _ = await self._dispatch(request, apis.DESCRIBE_GROUPS, message)
        info = found.groups[0]
        if info.error:
            raise error_from_code(info.error, info.message, info.details)
        names = await self._topic_names(request)
        of_leaders, trends, trend_ms, _, reports, _ = await self._group_lags(request, [group_id])
        rows = await self._partition_lags(request, info, _with_hidden(names, info), reports)
        offsets = [_partition(row, reports) for row in rows if row.entry is not None]
        uncommitted = [_partition(row, reports) for row in rows if row.entry is None and row.topic]
        total, reported = LagTotal.of(rows), of_leaders[group_id]
        has_trend = reported.partitions + reported.uncommitted >= len(rows) - total.unknown_starts
        return json_response(
            {
                **_identity(info),
                "state": info.state,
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
        group_id = _check_group_id(unquote_to_bytes(request.rel_url.raw_path.rsplit("/", 2)[1]))
        return json_response(await departures_document(self._dispatch, request, group_id))

    async def jobs(self, request: web.Request) -> web.Response:
        """List a queue's jobs, up to `?limit=`. `?state=` and `?scheduled=0` select, and `?names=1` reads records."""
        group_id = _check_group_id(unquote_to_bytes(request.rel_url.raw_path.rsplit("/", 2)[1]))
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

    async def _group_lags(self, request: web.Request, only: Sequence[bytes] = ()) -> _GroupLags:
        """Return each group's lag, summed over the leaders that respond, and the sampling interval of the trends.

        Unless `only` is empty, other groups may be omitted. A trend is the list of a group's earlier lag values. The
        interval is in milliseconds.
        """
        if not self._dispatch.can_describe_cluster(request):
            return _GroupLags(defaultdict(LagTotal), {}, 0, 0, GroupReports(complete=False), {})
        message = h.DescribeHistoryRequest(
            samples=False, events=False, groups=True, only_groups=list(only), group_partitions=True
        )
        responses = await self._dispatch.broadcast(request, apis.DESCRIBE_HISTORY, message)
        successes = [response for response in responses.values() if not isinstance(response, FlyqError)]
        totals: defaultdict[bytes, LagTotal] = defaultdict(LagTotal)
        trends: dict[bytes, list[int]] = {}
        async for part in Paced(part for response in successes for part in response.groups):
            totals[part.group].add_trend(part)
            trends[part.group] = sum_trends(trends.get(part.group, ()), part.trend)
        trend_ms = max((response.trend_ms for response in successes), default=0)
        left_out = sum(response.offsets_left_out for response in successes)
        by_leader = {response.broker_id: response.groups for response in successes}
        return _GroupLags(totals, trends, trend_ms, left_out, GroupReports(responses.values()), by_leader)

    async def _topic_names(self, request: web.Request) -> dict[int, str]:
        names: dict[int, str] = {}
        message = m.MetadataRequest()
        while True:
            found, _ = await self._dispatch(request, apis.METADATA, message)
            names.update((topic.topic_id, topic.name) for topic in found.topics)
            if not found.next_page:
                return names
            message = m.MetadataRequest(after=found.next_page)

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


def _own_fields(listing: o.GroupListing, total: LagTotal | None) -> dict[str, Any]:
    if total is None:
        return {"lag": None, "lag_seconds": None, "late": False, "trend": []}
    return {
        **unknown_field(total.unknown_starts),
        "lag": total.lag,
        "lag_seconds": total.least_seconds,
        "late": not listing.share and is_lagging(total.age.known),  # only leaders know since when a job is due
        "trend": [],
        **total.queue_fields(),
    }


def _is_unjudged(row: dict[str, Any]) -> bool:
    """Whether a group could be late without the caller's own measurement showing it."""
    if row["lag"] is None:
        return True
    return row["lag"] > 0 and (row["lag_seconds"] is None or "queue" in row)


def _summary(listing: o.GroupListing) -> dict[str, Any]:
    return {
        **_identity(listing),
        "state": listing.state,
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


def _check_group_id(group: bytes) -> bytes:
    if not 1 <= len(group) <= MAX_GROUP_ID:
        raise InvalidRequest(f"a group id must have 1 to {MAX_GROUP_ID} bytes, not {len(group)}")
    return group
