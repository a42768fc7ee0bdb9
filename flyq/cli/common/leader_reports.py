"""Asks every broker about the groups and dead letters in the partitions that it leads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from flyq.model.dead_letters import merge_waiting
from flyq.model.errors import FlyqError
from flyq.model.messages.history import (
    DescribeHistoryRequest,
    DescribeHistoryResponse,
    GroupPartitionReport,
    GroupTrend,
    WaitingDeadLetters,
)
from flyq.model.reports.group_reports import GroupReports
from flyq.protocol import apis

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.client.cluster.connection import Connection

_TIMEOUT_SECONDS = 5.0


class LeaderReports(NamedTuple):
    """`queues` and `consumer_groups` have an entry per group and broker. `errors` has the brokers that gave none."""

    dead_letters: list[WaitingDeadLetters]
    queues: list[GroupTrend]
    errors: dict[int, FlyqError]
    group_partitions: Sequence[GroupPartitionReport] = ()
    consumer_groups: Sequence[GroupTrend] = ()
    stopped_groups: Sequence[bytes] = ()


async def leader_reports(client: AdminClient, *, dead_letters: bool = False, queues: bool = False) -> LeaderReports:
    cluster = client._require_open_cluster()
    request = DescribeHistoryRequest(
        samples=False, events=False, groups=queues, dead_letters=dead_letters, group_partitions=queues
    )

    async def ask(connection: Connection) -> DescribeHistoryResponse:
        seconds, api = cluster.short_wait(_TIMEOUT_SECONDS), apis.DESCRIBE_HISTORY
        return (await cluster.request(connection, api, request, DescribeHistoryResponse, timeout=seconds))[0]

    results = await client.admin.ask_brokers(ask)
    responses = [result for result in results.values() if not isinstance(result, FlyqError)]
    reports = GroupReports(responses)
    return LeaderReports(
        merge_waiting(row for response in responses for row in response.dead_letters),
        [group for response in responses for group in response.groups if group.jobs is not None],
        {broker: result for broker, result in results.items() if isinstance(result, FlyqError)},
        [report for found in reports.by_group.values() for report in found.values()],
        [group for response in responses for group in response.groups if group.jobs is None],
        sorted(reports.stopped),
    )
