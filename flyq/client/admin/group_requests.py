"""The requests about groups that only FlyQ's own commands need, or that `groups.py` builds on."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from flyq.client.admin.executor import RequestExecutor
from flyq.client.consumer.lag import measure_lag
from flyq.model.errors import FlyqError, GroupHasMembers, NotAvailable, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.inputs.reasons import check_reason
from flyq.model.limits import MAX_COMMIT_ENTRIES
from flyq.model.messages import offset as o
from flyq.model.messages.history import DescribeHistoryRequest
from flyq.model.releases import needs_upgrade_text
from flyq.model.reports.group_reports import GroupReports, uncommitted_partitions
from flyq.model.reports.lag_rows import OffsetLag
from flyq.protocol import apis

_OFFSETS_PER_RESPONSE = 2_000
"""Limits how many groups are described together, to keep responses small."""
_GROUPS_PER_REQUEST = 500
_REQUEST_BYTES = 192 * 1024
"""The size limit for the entries of one request. It leaves a margin below the protocol's limit of 256 KiB."""
_ENTRY_BYTES = 64
"""The estimated size of one offset entry, without its metadata string."""


class GroupRequests:
    def __init__(self, executor: RequestExecutor) -> None:
        self._executor = executor
        self._cluster = executor.cluster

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

    async def reset_in_parts(self, request: o.ResetOffsetsRequest) -> list[int]:
        """Like `reset`, for any number of partitions. They are reset atomically only if they fit in one request."""
        before: list[int] = []
        for part in split_resets(request.partitions):
            before += await self.reset(replace(request, partitions=part))
        return before

    async def reset(self, request: o.ResetOffsetsRequest) -> list[int]:
        """Reset offsets, and return `ResetOffsetsResponse.before`."""
        check_reason(request.reason)
        try:
            response = await self._executor.write(apis.RESET_OFFSETS, request, request.timeout_ms)
        except GroupHasMembers as error:
            if request.pause and error.details.get("members"):  # a broker of 0.12.0 ignores `pause`
                message = f"{error.message}, because {needs_upgrade_text('the reset of a running group')}"
                raise GroupHasMembers(message, error.details) from None
            raise
        if response.error:
            raise error_from_code(response.error, response.message, response.details)
        return response.before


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
