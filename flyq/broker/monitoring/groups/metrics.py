"""The metrics of lag in the partitions that this broker leads, and of the groups that it coordinates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from flyq.broker.groups.driver import GroupDriver
from flyq.broker.monitoring.groups.lag import GroupLag
from flyq.broker.monitoring.groups.lag_row import Lag
from flyq.broker.monitoring.series import Series
from flyq.broker.services.context import LogContext
from flyq.groups.priority import group_batches, priority_of
from flyq.groups.state import GroupStateCache
from flyq.metadata.image.group_image import GroupState
from flyq.model.names import group_text
from flyq.model.reports.group_lag import JOB_STATES
from flyq.model.reports.lag_rules import Usage
from flyq.model.reports.limits import Shortlist
from flyq.telemetry.exposition import Snapshot
from flyq.telemetry.metrics import metric_snapshot, single_snapshot

MAX_GROUPS = 10_000
_ROWS_PER_YIELD = 200


class GroupMetrics:
    """`by_topic` merges each topic's partitions."""

    def __init__(
        self, context: LogContext, lag: GroupLag, groups: GroupDriver | None = None, *, by_topic: bool = False
    ) -> None:
        self._context = context
        self._lag = lag
        self._groups = groups
        self._by_topic = by_topic
        self._states = GroupStateCache()

    def snapshots(self) -> Iterable[Snapshot | None]:
        """Yield the lag as of the last `GroupLag.refresh`, and the group metrics.

        None is yielded at intervals, so that the caller can let other tasks run.
        """
        lag = Series("flyq_consumer_group_lag", self._by_topic)
        seconds = Series("flyq_consumer_group_lag_seconds", self._by_topic)
        paused = Series("flyq_consumer_group_paused", self._by_topic)
        jobs = Series("flyq_queue_jobs", self._by_topic)
        due = Series("flyq_queue_due_jobs", self._by_topic)
        scheduled = Series("flyq_queue_scheduled_jobs", self._by_topic)
        at_limit = Series("flyq_queue_at_limit", self._by_topic)
        wait = Series("flyq_queue_wait_seconds", self._by_topic)
        retention = Series("flyq_queue_retention_ratio", self._by_topic)
        for number, row in enumerate(self._lag.rows):
            labels = _labels(row)
            lag.add(labels, row.records)
            if row.age_seconds is not None:
                seconds.add(labels, row.age_seconds)
            if row.is_paused:
                paused.add(labels, 1)
            if row.queue is not None:
                due.add(labels, row.queue.due_jobs)
                scheduled.add(labels, row.queue.jobs.scheduled)
                at_limit.add(labels, int(row.queue.jobs.at_limit))
                retention.add(labels, row.retention_ratio)
                for state in JOB_STATES:
                    jobs.add((*labels, state), getattr(row.queue.jobs, state))
                if row.wait_seconds is not None:
                    wait.add(labels, row.wait_seconds)
            if number % _ROWS_PER_YIELD == _ROWS_PER_YIELD - 1:
                yield None
        yield from (series.snapshot() for series in (lag, seconds, jobs, due, scheduled, at_limit, wait, retention))
        yield paused.snapshot()
        yield single_snapshot("flyq_consumer_group_lag_left_out", self._lag.left_out)
        yield _left_out("lag_seconds", sum(row.age_seconds is None for row in self._lag.rows))
        yield from self._topic_metrics()
        yield from self._group_metrics()

    def _topic_metrics(self) -> Iterator[Snapshot | None]:
        """Yield one series for each group and topic, so that many partitions do not enlarge the scrape."""
        ratios: dict[tuple[str, ...], float] = {}
        unscheduled: dict[tuple[str, ...], float] = {}
        waits: dict[tuple[str, ...], float] = {}
        usages: dict[tuple[str, ...], float] = {}
        catching_up: dict[tuple[str, ...], float] = {}
        for number, row in enumerate(self._lag.rows, 1):
            labels = group_text(row.group), row.topic
            if row.is_catching_up:
                catching_up[labels] = 1
            if row.queue is not None:
                unscheduled[labels] = max(unscheduled.get(labels, 0.0), row.queue.unscheduled_ratio)
            else:
                ratios[labels] = max(ratios.get(labels, 0.0), row.retention_ratio)
                if row.usage is not Usage.STOPPED:
                    usages[*labels, str(row.usage)] = 1
                    if row.wait_seconds is not None:
                        waits[labels] = max(waits.get(labels, 0.0), row.wait_seconds)
                elif row.hidden_wait_seconds:  # the alert would otherwise trust a timestamp from the future
                    waits[labels] = max(waits.get(labels, 0.0), row.hidden_wait_seconds)
            if number % _ROWS_PER_YIELD == 0:
                yield None
        missed = dict.fromkeys(ratios, 0)
        for number, (report, is_current) in enumerate(self._lag.missed.findings(), 1):
            if is_current:  # whatever the usage, which the alert considers
                labels = group_text(report.group), report.topic
                missed[labels] = missed.get(labels, 0) + report.missed
            if number % _ROWS_PER_YIELD == 0:
                yield None
        yield _snapshot("flyq_consumer_group_retention_ratio", ratios)
        yield _snapshot("flyq_consumer_group_missed_records", missed)
        yield _snapshot("flyq_consumer_group_wait_seconds", waits)
        yield _snapshot("flyq_queue_unscheduled_retention_ratio", unscheduled)
        yield _snapshot("flyq_consumer_group_usage", usages)
        yield _snapshot("flyq_consumer_group_catching_up", catching_up)

    def _group_metrics(self) -> Iterator[Snapshot | None]:
        """Yield the metrics of the groups that this broker coordinates, for the first `MAX_GROUPS` by priority."""
        image = self._context.image()
        groups, driver = image.groups, self._groups
        shortlist = Shortlist(MAX_GROUPS)
        found: list[tuple[bytes, GroupState]] = []
        if groups is not None:
            for batch in group_batches(it for it in groups.partitions if it.coordinator == self._context.broker_id):
                for group_id, group in batch:
                    shortlist.add(priority_of(group), group_id)
                yield None
            found = [(group_id, groups.partition_of(group_id).groups[group_id]) for group_id in shortlist.kept()]
        yield _left_out("groups", shortlist.left_out)
        names = [(group_text(group_id),) for group_id, _ in found]
        states = []
        for name, (group_id, group) in zip(names, found, strict=True):
            states.append((*name, self._states.get(image, group_id, group)))
            if len(states) % _ROWS_PER_YIELD == 0:
                yield None
        yield metric_snapshot("flyq_consumer_group_state", [(labels, 1) for labels in states])
        members = [(name, len(group.members)) for name, (_, group) in zip(names, found, strict=True)]
        yield metric_snapshot("flyq_consumer_group_members", members)
        rebalances = driver.coordinator.rebalances + driver.classic.rebalances if driver is not None else {}
        counts = [(name, rebalances.get(group_id, 0)) for name, (group_id, _) in zip(names, found, strict=True)]
        yield metric_snapshot("flyq_consumer_group_rebalances_total", counts)

    def outcome_snapshots(self, counts: Mapping[tuple[bytes, str], int]) -> list[Snapshot]:
        """Return up to `MAX_GROUPS` of the counts of jobs by queue and outcome, first for the queues with members."""
        groups = self._context.image().groups

        def lacks_members(key: tuple[bytes, str]) -> bool:
            group = groups.group(key[0]) if groups is not None else None
            return group is None or not len(group.members)

        kept = sorted(counts, key=lacks_members)[:MAX_GROUPS]
        samples = [((group_text(group), outcome), counts[group, outcome]) for group, outcome in kept]
        return [metric_snapshot("flyq_queue_outcomes_total", samples), _left_out("outcomes", len(counts) - len(kept))]


def _snapshot(name: str, values: Mapping[tuple[str, ...], float]) -> Snapshot:
    """Like `Series`, this builds no list of pairs, which could trigger a full garbage collection."""
    return metric_snapshot(name, ())._replace(samples=values.items())


def _left_out(what: str, count: int) -> Snapshot:
    return metric_snapshot("flyq_group_metrics_left_out", [((what,), count)])


def _labels(row: Lag) -> tuple[str, ...]:
    return group_text(row.group), row.topic, str(row.partition)
