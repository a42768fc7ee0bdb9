"""Recent metrics, events and consumer lag for the dashboard. The history is bounded and kept in memory only."""

from __future__ import annotations

import asyncio
import contextlib
from array import array
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from operator import add

from flyq.broker.monitoring.groups.dead_letters import DeadLetterMonitor
from flyq.broker.monitoring.groups.lag import TREND_PAUSE_SECONDS, GroupLag, GroupPartition
from flyq.broker.monitoring.groups.lag_row import Lag
from flyq.broker.monitoring.recent_events import RecentEvents
from flyq.broker.monitoring.recent_metrics import read_totals, sample
from flyq.broker.services.admin.history import Visibility
from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import FlyqError
from flyq.model.messages.history import DescribeHistoryRequest, DescribeHistoryResponse, GroupTrend, SampleInfo
from flyq.model.reports.lag_rows import LagTotal
from flyq.model.reports.lag_rules import Usage
from flyq.model.request import Reply, ServiceRequest
from flyq.telemetry.metrics import Metrics

SAMPLE_MS = 2_000
MAX_SAMPLES = 450
"""15 minutes of samples, about 100 KiB."""
TREND_MS = 20_000
"""The interval between the values of a trend, which is a group's lag over time."""
MAX_TREND_POINTS = 45
"""15 minutes of lag values."""
MAX_TRENDS = 10_000
"""At most this many (group, partition) pairs have a trend, which takes 360 bytes. Others have only a current lag."""


class History:
    """Collects the history and handles describe_history requests. Call `start` and `stop` on the event loop."""

    def __init__(
        self,
        broker_id: int,
        metrics: Metrics,
        events: RecentEvents,
        lag: GroupLag,
        wall_ms: Callable[[], int],
        log_starts: Callable[[], dict[tuple[str, int], int]] = dict,
        dead_letters: DeadLetterMonitor | None = None,
    ) -> None:
        self._broker_id = broker_id
        self._metrics = metrics
        self._events = events
        self._lag = lag
        self._dead_letters = dead_letters
        self._wall_ms = wall_ms
        self._log_starts = log_starts
        self._samples: deque[SampleInfo] = deque(maxlen=MAX_SAMPLES)
        self._trends: dict[GroupPartition, array[int]] = {}
        self._tasks: tuple[asyncio.Task[None], ...] = ()

    def start(self) -> None:
        self._tasks = (
            start_loop("flyq-history", self._take_samples),
            start_loop("flyq-trends", self._take_trends),
        )

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._dead_letters is not None:
            self._dead_letters.stop()

    async def describe(
        self, request: ServiceRequest[DescribeHistoryRequest], visible: Visibility | None = None
    ) -> Reply[DescribeHistoryResponse]:
        """Implements `HistorySource`."""
        message = request.message
        response = DescribeHistoryResponse(self._broker_id, SAMPLE_MS, TREND_MS)
        since_ms = self._wall_ms() - message.last_ms if message.last_ms else message.since_ms
        if message.samples:
            response.samples = [sample_info for sample_info in self._samples if sample_info.at_ms >= since_ms]
        if message.events:
            response.events = self._events.since(since_ms)
        rows: list[Lag] = []
        if message.groups and message.only_groups:
            rows, response.offsets_left_out = await self._lag.measure_groups(set(message.only_groups))
        elif message.groups:
            await self._lag.refresh()
            rows, response.offsets_left_out = self._lag.rows, self._lag.left_out
        if visible is not None:
            rows = [row async for row in Paced(rows) if visible.group(row.group) and visible.topic(row.topic)]
        response.groups = await self.group_trends(rows)
        if message.group_partitions:
            response.group_partitions = await self._lag.reports(rows, set(message.only_groups))
            response.stopped_groups = self._lag.usage.stopped
        if message.dead_letters and self._dead_letters is not None:
            await self._dead_letters.refresh()
            response.dead_letters = self._dead_letters.topics()
        if visible is not None:
            _hide(response, visible)
        return Reply(response)

    async def _take_samples(self) -> None:
        """Sample at wall-clock multiples of `SAMPLE_MS`, so that the samples of several brokers can be summed."""
        before, started_ms, previous_changes = read_totals(self._metrics), self._wall_ms(), self._events.leader_changes
        while True:
            await asyncio.sleep((SAMPLE_MS - self._wall_ms() % SAMPLE_MS) / 1000)
            totals, now_ms, total_changes = read_totals(self._metrics), self._wall_ms(), self._events.leader_changes
            if now_ms - started_ms < SAMPLE_MS // 2:  # the timer fired early, or the clock was set back
                started_ms = min(started_ms, now_ms)
                while self._samples and self._samples[-1].at_ms > now_ms:
                    self._samples.pop()  # charts would show it as the latest sample
                continue
            self._samples.append(sample(before, totals, now_ms, now_ms - started_ms, total_changes - previous_changes))
            before, started_ms, previous_changes = totals, now_ms, total_changes

    async def _take_trends(self) -> None:
        while True:
            await asyncio.sleep((TREND_MS - self._wall_ms() % TREND_MS) / 1000)
            # If log start offsets have advanced, add an event that says that old records were deleted.
            self._events.log_starts(self._log_starts())
            with contextlib.suppress(FlyqError):
                await self.record_lags(await self._lag.lags_of_in_sync_replicas())
            await self._lag.prune()
            await self._lag.observe()

    async def record_lags(self, lags: Mapping[GroupPartition, int]) -> None:
        """Append a lag value to the trend of each group partition in `lags`, and drop all other trends."""
        trends = {}  # copies, because trends that are summed meanwhile must end at the same time
        async for key, records in Paced(islice(lags.items(), MAX_TRENDS), TREND_PAUSE_SECONDS):
            trend = trends[key] = (self._trends.get(key) or array("q"))[1 - MAX_TREND_POINTS :]
            trend.append(records)
        self._trends = trends

    async def group_trends(self, rows: Sequence[Lag]) -> list[GroupTrend]:
        """Return the lag and trend of each group in `rows`, summed over its partitions there."""
        totals: dict[bytes, LagTotal] = defaultdict(LagTotal)
        trends: dict[bytes, list[int]] = {}
        # For the other groups, `lag_ms` decides.
        with_status = {
            row.group for row in rows if row.usage is not Usage.STOPPED or row.hidden_wait_seconds or row.is_paused
        }
        async for row in Paced(rows):
            total = totals[row.group]
            total.add(row.records, row.age_seconds, committed=row.uncommitted is None)
            if (queue := row.queue) is not None:
                wait_seconds = None if row.is_catching_up else row.wait_seconds
                total.add_jobs(queue.jobs, queue.unscheduled_age_seconds, wait_seconds)
                total.failed_attempts = queue.failed_attempts
                total.add_ratios(row.retention_ratio, queue.unscheduled_ratio)
            elif row.group in with_status:
                total.add_status(row.topic, row.status)
            trend = self._trends.get((row.group, row.topic, row.partition), ())
            trends[row.group] = sum_trends(trends.get(row.group, ()), trend)
        return [total.as_trend(group, trends[group]) async for group, total in Paced(totals.items())]


def _hide(response: DescribeHistoryResponse, visible: Visibility) -> None:
    """Remove the reports that do not come from the rows of lag, unless they are visible."""
    if reports := response.group_partitions:
        response.group_partitions = [it for it in reports if visible.group(it.group) and visible.topic(it.topic)]
    response.offsets_left_out = 0  # it includes hidden groups; a listing shows the client which of its own are missing
    response.stopped_groups = list(filter(visible.group, response.stopped_groups))
    response.dead_letters = [it for it in response.dead_letters if visible.topic(it.topic)]


def sum_trends(first: Sequence[int], second: Sequence[int]) -> list[int]:
    """Sum two trends that both end now. The shorter one is padded at the front with its first value."""
    short, long = (first, second) if len(first) <= len(second) else (second, first)
    if not short:
        return [*long]
    return list(map(add, long, [short[0]] * (len(long) - len(short)) + [*short]))
