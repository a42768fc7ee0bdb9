"""Recent metrics, events and consumer lag for the dashboard. The history is bounded and kept in memory only."""

from __future__ import annotations

import asyncio
import contextlib
from array import array
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import cast

from flyq.broker.monitoring.lag import GroupLag, GroupPartition
from flyq.broker.monitoring.recent_events import RecentEvents
from flyq.broker.monitoring.recent_metrics import read_totals, sample
from flyq.model.errors import FlyqError
from flyq.model.messages.history import DescribeHistoryRequest, DescribeHistoryResponse, GroupTrend, SampleInfo
from flyq.model.request import Reply, ServiceRequest
from flyq.telemetry.metrics import Metrics

SAMPLE_MS = 2_000
KEPT_SAMPLES = 450
"""A quarter of an hour, some 100 KiB."""
TREND_MS = 20_000
KEPT_TREND = 45
"""The same time."""
MOST_TRENDS = 10_000
"""Partitions of groups whose trend is kept, 360 bytes each; the lag of others is told without one."""
_TURN = 200


class History:
    """`start` and `stop` on the loop; a handler of describe_history (40)."""

    def __init__(
        self,
        broker_id: int,
        metrics: Metrics,
        events: RecentEvents,
        lag: GroupLag,
        wall_ms: Callable[[], int],
        log_starts: Callable[[], dict[tuple[str, int], int]] = dict,
    ) -> None:
        self._broker_id = broker_id
        self._metrics = metrics
        self._events = events
        self._lag = lag
        self._wall_ms = wall_ms
        self._log_starts = log_starts
        self._samples: deque[SampleInfo] = deque(maxlen=KEPT_SAMPLES)
        self._trends: dict[GroupPartition, array[int]] = {}
        self._tasks: tuple[asyncio.Task[None], ...] = ()

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._tasks = (
            loop.create_task(self._take_samples(), name="flyq-history"),
            loop.create_task(self._take_trends(), name="flyq-trends"),
        )

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def __call__(self, request: ServiceRequest) -> Reply:
        """Raises nothing."""
        message = cast(DescribeHistoryRequest, request.message)
        answer = DescribeHistoryResponse(self._broker_id, SAMPLE_MS, TREND_MS)
        if message.samples:
            answer.samples = [one for one in self._samples if one.at_ms >= message.since_ms]
        if message.events:
            answer.events = self._events.since(message.since_ms)
        if message.groups:
            await self._lag.refresh()
            answer.groups = await self.behind()
        return Reply(answer)

    async def _take_samples(self) -> None:
        """At multiples of SAMPLE_MS by the clock, so that those of several brokers can be added up."""
        before, began, changes = read_totals(self._metrics), self._wall_ms(), self._events.leader_changes
        while True:
            await asyncio.sleep((SAMPLE_MS - self._wall_ms() % SAMPLE_MS) / 1000)
            now, at, changed = read_totals(self._metrics), self._wall_ms(), self._events.leader_changes
            if at - began < SAMPLE_MS // 2:  # a timer that came early, or a clock that was set
                began = min(began, at)
                continue
            self._samples.append(sample(before, now, at, at - began, changed - changes))
            before, began, changes = now, at, changed

    async def _take_trends(self) -> None:
        while True:
            await asyncio.sleep((TREND_MS - self._wall_ms() % TREND_MS) / 1000)
            self._events.log_starts(self._log_starts())
            with contextlib.suppress(FlyqError):
                self.remember(await self._lag.in_sync())

    def remember(self, behind: Mapping[GroupPartition, int]) -> None:
        """One more number for each partition of a group; those that are not among them are forgotten."""
        before, self._trends = self._trends, {}
        for place, records in islice(behind.items(), MOST_TRENDS):
            trend = self._trends[place] = before.get(place) or array("q")
            trend.append(records)
            del trend[:-KEPT_TREND]

    async def behind(self) -> list[GroupTrend]:
        """Of what is led here."""
        found: dict[bytes, GroupTrend] = {}
        for number, row in enumerate(self._lag.rows, 1):
            one = found.setdefault(row.group, GroupTrend(row.group))
            one.partitions += 1
            one.lag += row.records
            one.trend = together(one.trend, self._trends.get((row.group, row.topic, row.partition), ()))
            if row.seconds is not None:
                one.lag_ms = max(one.lag_ms, round(row.seconds * 1000))
            if number % _TURN == 0:
                await asyncio.sleep(0)  # others may go on between
        return list(found.values())


def together(one: Sequence[int], other: Sequence[int]) -> list[int]:
    """The sum of two trends, which both end now. What was before the shorter one began is not known: it counts with its
    first number."""
    short, long = sorted((one, other), key=len)
    missing = len(long) - len(short)
    return [a + b for a, b in zip(long, [*short[:1]] * missing + [*short], strict=True)] if short else [*long]
