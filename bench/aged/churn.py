"""Replaces parts of a cluster's history at a steady rate, so that its size stays the same, and samples its memory."""

from __future__ import annotations

import asyncio
import itertools
import re
import time
from collections.abc import Awaitable, Callable

from bench.aged import history
from bench.aged import sizes as names
from bench.aged.cluster import BROKERS, AgedCluster
from bench.aged.state import State
from bench.aged.writer import Writer, open_connection, open_writer
from bench.process import memory_mib
from bench.soak.growth import MIN_SAMPLES, Series, Trend, find_trends
from flyq.model.messages.offset import DeleteGroupsRequest

_SAMPLE_SECONDS = 15.0
_FREED = re.compile(r"^process_freed_memory_bytes (\S+)$", re.MULTILINE)


class _Churn:
    """Each method does one round of one kind of change."""

    def __init__(self, cluster: AgedCluster, writer: Writer, state: State) -> None:
        self._cluster, self._writer, self._state = cluster, writer, state

    async def topics(self, number: int) -> None:
        await history.create_and_delete_topics(self._writer, [f"churn-{number}-{n}" for n in range(2)])

    async def groups(self, number: int) -> None:
        group = f"group-churn-{number}"
        await history.commit_offsets(self._writer, group, names.LONG_TOPIC)
        await self._writer.call(DeleteGroupsRequest([group.encode()]))

    async def producers(self, number: int) -> None:
        await history.produce_once_each(self._writer, number % names.SPREAD, 10)

    async def transactions(self, number: int) -> None:
        await history.abort_transactions(self._writer, number % self._state.sizes.transactional_ids, 2)

    async def users(self, number: int) -> None:
        await self._writer.admin.create_user(f"churn-{number}")
        await self._writer.admin.delete_user(f"churn-{number}")

    async def connections(self, _: int) -> None:
        for broker in BROKERS:
            await (await open_connection(self._cluster, broker, self._state.operator_token)).aclose()


async def _every_second(change: Callable[[int], Awaitable[None]]) -> None:
    for number in itertools.count():
        await asyncio.gather(change(number), asyncio.sleep(1))


async def _sample_memory(cluster: AgedCluster, token: str, minutes: float) -> Series:
    """The scrapes also stand for those of Prometheus."""
    series: Series = {"minutes": []}
    began, interval = time.monotonic(), min(_SAMPLE_SECONDS, minutes * 60 / (2 * MIN_SAMPLES))
    while time.monotonic() - began < minutes * 60 or len(series["minutes"]) < MIN_SAMPLES:
        await asyncio.sleep(interval)
        series["minutes"].append((time.monotonic() - began) / 60)
        for broker, child in cluster.children.items():
            async with cluster.http(broker, token) as http, http.get("/metrics", raise_for_status=True) as response:
                freed = sum(map(float, _FREED.findall(await response.text()))) / 2**20
            resident = memory_mib(child.pid)
            series.setdefault(f"resident broker {broker}", []).append(resident)
            series.setdefault(f"in use broker {broker}", []).append(resident - freed)
    return series


async def churn(cluster: AgedCluster, state: State, minutes: float) -> list[Trend]:
    """Return the trends of the brokers' memory."""
    async with open_writer(cluster, state.admin_token) as writer, asyncio.TaskGroup() as tasks:
        await writer.look_up([names.LONG_TOPIC, names.ABORTED_TOPIC, names.PRODUCERS_TOPIC])
        kinds = _Churn(cluster, writer, state)
        changes = kinds.topics, kinds.groups, kinds.producers, kinds.transactions, kinds.users, kinds.connections
        running = [tasks.create_task(_every_second(change)) for change in changes]
        series = await _sample_memory(cluster, state.operator_token, minutes)
        for task in running:
            task.cancel()
    return find_trends(series)
