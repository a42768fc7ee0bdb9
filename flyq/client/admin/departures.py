"""Asks coordinators which members have recently left their groups."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from flyq.client.admin.executor import RequestExecutor
from flyq.client.cluster.connection import Connection
from flyq.model.errors import FlyqError, NotAvailable, error_from_code
from flyq.model.messages.departures import MAX_GROUPS, Departure, DescribeDeparturesRequest
from flyq.model.messages.offset import GroupInfo
from flyq.protocol import apis

Departures = dict[bytes, list[Departure] | FlyqError]


async def departures_of(executor: RequestExecutor, infos: Iterable[GroupInfo]) -> Departures:
    """Return each group's departures, or why they are unknown."""
    found: Departures = {}
    by_coordinator: dict[int, list[bytes]] = {}
    for info in infos:
        if info.error:
            found[info.group] = error_from_code(info.error, info.message, info.details)
        elif info.coordinator < 0:
            found[info.group] = NotAvailable("the group has no coordinator")
        else:
            by_coordinator.setdefault(info.coordinator, []).append(info.group)
    for part in await asyncio.gather(*(_ask(executor, *item) for item in by_coordinator.items())):
        found |= part
    return found


async def _ask(executor: RequestExecutor, broker: int, groups: list[bytes]) -> Departures:
    async def query(connection: Connection) -> Departures:
        found: Departures = {}
        for start in range(0, len(groups), MAX_GROUPS):
            request = DescribeDeparturesRequest(groups[start : start + MAX_GROUPS])
            for it in (await executor.send(connection, apis.DESCRIBE_DEPARTURES, request)).groups:
                found[it.group] = error_from_code(it.error, it.message, it.details) if it.error else it.departures
        return found

    result = (await executor.ask_brokers(query, [broker]))[broker]
    return dict.fromkeys(groups, result) if isinstance(result, FlyqError) else result
