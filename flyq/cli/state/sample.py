"""Sample cluster state for `flyq top` and `flyq exporter`.

Data that is unavailable is omitted, and errors are recorded in the sample. Sampling fails only if no broker responds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from flyq.cli.common.topic_names import select_topics
from flyq.host.clock import SystemClock
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.errors import FlyqError, RequestTimedOut
from flyq.model.reports.group_reports import GroupReports
from flyq.model.reports.limits import Priority, group_priority

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.model.messages.cluster import DescribeClusterResponse, PartitionDescription
    from flyq.model.messages.core import LogInfo
    from flyq.model.messages.offset import GroupInfo, GroupListing

MAX_GROUPS = 1_000
"""Maximum number of groups described per sample. They are chosen by `group_priority`."""
_GROUPS_TIMEOUT_SECONDS = 3.0
"""Timeout for reading group offsets. The read needs a Raft quorum, and would otherwise hang without one."""
_SAMPLE_STEPS = 5
"""A sample may take this many such timeouts, because its requests depend on each other."""


class SampleRequest(NamedTuple):
    """The topics to sample (empty for all) and a filter for group IDs (None for all)."""

    topics: Sequence[str] = ()
    regex: bool = False
    groups: Callable[[Sequence[bytes]], set[bytes]] | None = None


class Sample(msgspec.Struct, frozen=True):
    """The state of a cluster at one poll.

    `logs_requested_at` is the monotonic time, in seconds, at which `logs` was requested. `health` maps brokers to
    their health problems. `unresponsive` has an error message for each broker that did not respond. `logs` describes
    the leader's log of each partition, by topic ID and partition number. `listings` has all selected groups, and
    `groups` the details of up to `MAX_GROUPS` of them. `errors` says why group data is missing, if it is.
    """

    logs_requested_at: float
    wall_ms: int
    cluster: DescribeClusterResponse
    states: list[PartitionDescription]
    logs: dict[tuple[int, int], LogInfo]
    health: dict[int, list[str]]
    unresponsive: dict[int, str]
    listings: list[GroupListing]
    groups: dict[bytes, GroupInfo]
    errors: list[str]
    reports: GroupReports = msgspec.field(default_factory=GroupReports)


async def take_sample(client: AdminClient, request: SampleRequest) -> Sample:
    """Poll the cluster. Raises `UnknownTopic`, or another `FlyqError` if no broker responds in time."""
    cluster = client._require_open_cluster()
    seconds = _SAMPLE_STEPS * max(_GROUPS_TIMEOUT_SECONDS, cluster.short_wait(_GROUPS_TIMEOUT_SECONDS))
    try:
        async with asyncio.timeout(seconds):
            return await _sample(client, request)
    except TimeoutError:
        message = f"the brokers did not describe the cluster within {seconds:g} s"
        raise RequestTimedOut(cluster.explain(message)) from None


async def _sample(client: AdminClient, request: SampleRequest) -> Sample:
    clock = SystemClock()
    names: list[str] | None = list(request.topics) or None
    if names is not None and request.regex:
        names = await select_topics(client, names, regex=True)
    errors: list[str] = []
    cluster, health_responses, states, (listings, groups) = await asyncio.gather(
        client.admin.describe_cluster(),
        client.admin._health(),
        client.admin.describe_partitions(names),
        _groups(client, request.groups, errors),
    )
    unresponsive = {broker: error.message for broker, error in health_responses.items() if isinstance(error, FlyqError)}
    logs_requested_at, wall_ms = clock.monotonic(), clock.wall_ms()
    logs, reports = await asyncio.gather(
        client.admin._leader_logs(states, unresponsive_brokers=frozenset(unresponsive)),
        client.admin._groups.uncommitted_reports(groups.values(), health_responses.keys() - unresponsive.keys()),
    )
    health = {broker: reasons for broker, reasons in health_responses.items() if not isinstance(reasons, FlyqError)}
    return Sample(
        logs_requested_at, wall_ms, cluster, states, logs, health, unresponsive, listings, groups, errors, reports
    )


async def _groups(
    client: AdminClient, group_filter: Callable[[Sequence[bytes]], set[bytes]] | None, errors: list[str]
) -> tuple[list[GroupListing], dict[bytes, GroupInfo]]:
    listings: list[GroupListing] = []
    cluster = client._require_open_cluster()
    seconds = max(_GROUPS_TIMEOUT_SECONDS, cluster.short_wait(_GROUPS_TIMEOUT_SECONDS))
    try:
        async with asyncio.timeout(seconds):
            all_groups = [entry for entry in await client.admin.list_groups() if entry.group != DEAD_LETTER_GROUP]
            selected = (
                None
                if group_filter is None
                else await asyncio.to_thread(group_filter, [entry.group for entry in all_groups])
            )
            listings = [entry for entry in all_groups if selected is None or entry.group in selected]
            wanted = listings if len(listings) <= MAX_GROUPS else await _most_active(client, listings)
            # `listing.partitions` counts a group's committed offsets. `describe` uses it to size its requests.
            offset_counts = {listing.group: listing.partitions for listing in wanted}
            return listings, await client.admin._groups.describe(offset_counts)
    except TimeoutError:
        errors.append(cluster.explain(f"groups: the brokers did not return offsets within {seconds:g} s"))
    except FlyqError as error:
        errors.append(f"groups: {error.message}")
    return listings, {}


async def _most_active(client: AdminClient, listings: list[GroupListing]) -> list[GroupListing]:
    # A listing does not say when its group was last active, but the broker can order the groups by that time.
    ranks = {group: rank for rank, group in enumerate(await client.admin._groups.most_active())}

    def priority(listing: GroupListing) -> Priority:
        idle = ranks.get(listing.group, len(ranks))
        return group_priority(has_members=listing.members > 0, is_queue=listing.share, lag=0, idle=idle)

    return sorted(listings, key=priority)[:MAX_GROUPS]
