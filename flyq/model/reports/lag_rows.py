"""Turns measurements into a group's lag in each partition, and in total. No I/O.

A report only chooses names and a format. It neither combines lags nor replaces an unknown value, which is None, with 0.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import replace

from flyq.model.errors import FlyqError
from flyq.model.messages.history import GroupPartitionReport, GroupTrend, JobCounts
from flyq.model.messages.offset import NO_OFFSET, CommittedPartition, GroupInfo
from flyq.model.reports.group_lag import (
    backlog,
    is_lagging,
    lag_seconds,
    offsets_behind,
    queue_fields,
    queue_state,
    total_jobs,
)
from flyq.model.reports.group_reports import GroupReports, uncommitted_partitions
from flyq.model.reports.lag_rules import FAILING_NOTICE, LATE, UNKNOWN, lag_notices, worse_status
from flyq.model.reports.retention_notice import deleted_offsets


class OffsetLag(msgspec.Struct, frozen=True):
    """The lag of an offset in a partition whose log spans `start` to `end` (exclusive).

    `lag` counts offsets. `next_timestamp_ms` is the timestamp of the first record at or after the offset, or None
    at the end of the log or if it is unknown. `undecided` means that an open transaction keeps that record unreadable.
    `damage` is the error with which the leader failed to read it.
    """

    start: int
    end: int
    lag: int
    next_timestamp_ms: int | None = None
    undecided: bool = False
    damage: FlyqError | None = None


OffsetKey: TypeAlias = tuple[int, int, int]
"""Topic id, partition, offset."""
Measured: TypeAlias = Mapping[OffsetKey, OffsetLag | FlyqError]
LogRanges: TypeAlias = Mapping[tuple[int, int], tuple[int, int]]
"""The log start offset and the high watermark, by topic id and partition."""


class PartitionLag(msgspec.Struct, frozen=True):
    """A group's lag in one partition.

    Attributes:
        committed: -1 in an assigned partition without a committed offset. `entry` is then None.
        lag: The unread records, or a queue's unfinished jobs.
        seconds: The age of the first of them.
        unscheduled_seconds: Like `seconds`, without a queue's scheduled jobs.
        report: What the brokers add, such as the effects of retention.
        error: Why `lag` or `seconds` is unknown.
    """

    group: bytes
    topic: str
    partition: int
    committed: int
    lag: int | None
    seconds: float | None
    jobs: JobCounts | None = None
    unscheduled_seconds: float | None = None
    end: int | None = None
    topic_id: int = -1
    entry: CommittedPartition | None = None
    report: GroupPartitionReport | None = None
    error: FlyqError | None = None


def committed_offsets(info: GroupInfo) -> list[OffsetKey]:
    return [(entry.topic_id, entry.partition, entry.offset) for entry in info.offsets]


def unscheduled_offsets(info: GroupInfo) -> list[OffsetKey]:
    """Return the offset of a queue's first other job, in each partition with scheduled jobs."""
    return [(e.topic_id, e.partition, e.share.first_unscheduled) for e in info.offsets if e.share and e.share.scheduled]


def uncommitted_offsets(info: GroupInfo, *, of_queues: bool = False) -> list[OffsetKey]:
    """Return offset 0 of each assigned partition without a commit. Measuring it shows whether the log is empty."""
    return [(*key, 0) for key in uncommitted_partitions(info, of_queues=of_queues)]


def counted_lags(infos: Iterable[GroupInfo], ranges: LogRanges) -> dict[OffsetKey, OffsetLag]:
    """Measure groups without reading records. Ages are unknown, and final transaction markers count as lag."""
    keys = {key for info in infos for key in committed_offsets(info) + uncommitted_offsets(info)}
    return {key: OffsetLag(*log, offsets_behind(key[2], *log)) for key in keys if (log := ranges.get(key[:2]))}


def partition_lags(
    info: GroupInfo,
    names: Mapping[int, str],
    measured: Measured,
    reports: GroupReports,
    now_ms: int,
    *,
    of_queues: bool = False,
) -> list[PartitionLag]:
    """Build a row for each committed partition of the named topics, and then for each other assigned one.

    `of_queues` is passed to `uncommitted_partitions`.
    """
    group, rows = info.group, []
    reported = reports.by_group.get(group, {})
    for entry in info.offsets:
        topic_id, partition, offset = entry.topic_id, entry.partition, entry.offset
        if (topic := names.get(topic_id)) is None:
            continue
        found, error = _outcome(measured.get((topic_id, partition, offset)))
        report, lag, jobs, seconds, end = reported.get((topic, partition)), None, None, None, None
        if found is not None:
            lag, jobs = backlog(found.lag, found.end, queue_state(info.share, entry.share))
            seconds, end = lag_seconds(lag, found.next_timestamp_ms, now_ms), found.end
            if offset < found.start and not (reports.complete or info.share):
                deleted = deleted_offsets(offset, found.start)
                report = replace(reports.get(group, topic, partition), deleted_offsets=deleted)
        age = seconds
        if entry.share and entry.share.scheduled:
            age = _age(measured.get((topic_id, partition, entry.share.first_unscheduled)), now_ms)
        rows.append(
            PartitionLag(group, topic, partition, offset, lag, seconds, jobs, age, end, topic_id, entry, report, error)
        )
    for topic_id, partition in uncommitted_partitions(info, of_queues=of_queues):
        if topic_id in names:
            report = reports.get(group, names[topic_id], partition)
            rows.append(_uncommitted_row(report, topic_id, measured.get((topic_id, partition, 0))))
    return rows


def _uncommitted_row(
    report: GroupPartitionReport, topic_id: int, outcome: OffsetLag | FlyqError | None
) -> PartitionLag:
    found, error = _outcome(outcome)
    is_empty = found is not None and found.start == found.end
    lag, seconds = (0, 0.0) if is_empty else (report.lag, report.lag_seconds)
    position, end = (report.group, report.topic, report.partition, NO_OFFSET), None if found is None else found.end
    return PartitionLag(*position, lag, seconds, None, seconds, end, topic_id, None, report, error)


def _outcome(outcome: OffsetLag | FlyqError | None) -> tuple[OffsetLag | None, FlyqError | None]:
    return (outcome, outcome.damage) if isinstance(outcome, OffsetLag) else (None, outcome)


def _age(found: OffsetLag | FlyqError | None, now_ms: int) -> float | None:
    return lag_seconds(found.lag, found.next_timestamp_ms, now_ms) if isinstance(found, OffsetLag) else None


class GreatestAge(msgspec.Struct, gc=False):
    """The greatest of several ages in seconds, of which `unknown` could not be measured."""

    known: float = 0.0
    unknown: int = 0

    def add(self, seconds: float | None) -> None:
        if seconds is None:
            self.unknown += 1
        elif seconds > self.known:
            self.known = seconds

    @property
    def exact(self) -> float | None:
        return None if self.unknown else self.known

    @property
    def at_least(self) -> float | None:
        """A lower bound, unless that is 0, which would mean that nothing waits."""
        return self.known or self.exact

    @property
    def at_least_ms(self) -> int:
        return -1 if self.at_least is None else round(self.known * 1000)


class LagTotal(msgspec.Struct, gc=False):  # thousands of tracked objects would trigger a full garbage collection
    """The sum of a group's rows, or of the sums that its partitions' leaders have made.

    Attributes:
        records: The lag in `partitions`, which have a committed offset, and in `uncommitted`, which have none.
        unknown_ends: Further partitions with a committed offset. They make the total unknown.
        unknown_starts: Further partitions without one. They only make the total a minimum.
        wait_seconds: For a queue, the longest time that a job has been due without being delivered.
        retention_ratio: For a queue, the greatest fraction of its topic's retention that an unfinished job has used.
        unscheduled_ratio: The same without the scheduled jobs that are due before they expire.
        statuses: A consumer group's worst `lag_status` in each topic.
        age_without_status: The time lag on the leaders that gave no statuses.
        failed_attempts: A queue's failed attempts since its last success, or None if that was recent or is unknown.
    """

    records: int = 0
    partitions: int = 0
    uncommitted: int = 0
    unknown_ends: int = 0
    unknown_starts: int = 0
    age: GreatestAge = msgspec.field(default_factory=GreatestAge)
    unscheduled_age: GreatestAge = msgspec.field(default_factory=GreatestAge)
    jobs: JobCounts | None = None
    wait_seconds: float = 0.0
    retention_ratio: float = 0.0
    unscheduled_ratio: float = 0.0
    statuses: dict[str, str] = {}
    age_without_status: GreatestAge = msgspec.field(default_factory=GreatestAge)
    failed_attempts: int | None = 0

    @classmethod
    def of(cls, rows: Iterable[PartitionLag]) -> LagTotal:
        total = cls()
        for row in rows:
            total.add(row.lag, row.seconds, committed=row.committed >= 0)
            if row.jobs is not None:
                total.add_jobs(row.jobs, row.unscheduled_seconds)
        return total

    def add(self, lag: int | None, seconds: float | None, *, committed: bool) -> None:
        """Add one partition."""
        if lag is None:
            self.unknown_ends += committed
            self.unknown_starts += not committed
            return
        self.partitions += committed
        self.uncommitted += not committed
        self.records += lag
        self.age.add(seconds)

    def add_jobs(self, jobs: JobCounts, unscheduled_seconds: float | None, wait_seconds: float | None = None) -> None:
        """Add the values that only a queue has."""
        self.jobs = total_jobs((self.jobs, jobs))
        self.unscheduled_age.add(unscheduled_seconds)
        self.wait_seconds = max(self.wait_seconds, wait_seconds or 0.0)

    def add_ratios(self, retention_ratio: float, unscheduled_ratio: float) -> None:
        self.retention_ratio = max(self.retention_ratio, retention_ratio)
        self.unscheduled_ratio = max(self.unscheduled_ratio, unscheduled_ratio)

    def add_status(self, topic: str, status: str) -> None:
        if (earlier := self.statuses.setdefault(topic, status)) != status:
            self.statuses[topic] = worse_status(earlier, status)

    def add_trend(self, part: GroupTrend) -> None:
        """Add one leader's sum."""
        self.partitions += part.partitions
        self.uncommitted += part.uncommitted
        self.records += part.lag
        self.age.add(_seconds(part.lag_ms, part.lag))
        for topic, status in part.statuses.items():
            self.add_status(topic, status)
        if not part.statuses:
            self.age_without_status.add(_seconds(part.lag_ms, part.lag))
        if part.jobs is not None:
            unscheduled_ms = part.unscheduled_lag_ms if part.jobs.scheduled else part.lag_ms
            self.add_jobs(part.jobs, _seconds(unscheduled_ms, part.lag), part.wait_ms / 1000)
            self.add_ratios(part.retention_ratio, part.expiring_ratio)
            earlier, added = self.failed_attempts, part.failed_attempts
            self.failed_attempts = None if earlier is None or added is None else earlier + added

    def expect(self, partitions: int, uncommitted: int) -> None:
        """State how many partitions the group has. Those that no leader has reported are unknown."""
        self.unknown_ends = max(0, partitions - self.partitions)
        self.unknown_starts = max(0, uncommitted - self.uncommitted)

    def as_trend(self, group: bytes, trend: list[int]) -> GroupTrend:
        return GroupTrend(
            group,
            partitions=self.partitions,
            uncommitted=self.uncommitted,
            lag=self.records,
            lag_ms=self.age.at_least_ms,
            trend=trend,
            statuses=self.statuses,
            jobs=self.jobs,
            wait_ms=round(self.wait_seconds * 1000),
            retention_ratio=self.retention_ratio,
            unscheduled_ratio=None if self.unscheduled_ratio == self.retention_ratio else self.unscheduled_ratio,
            unscheduled_lag_ms=-1 if self.jobs is None else self.unscheduled_age.at_least_ms,
            failed_attempts=None if self.jobs is None else self.failed_attempts,
        )

    @property
    def lag(self) -> int | None:
        return None if self.unknown_ends else self.records

    @property
    def seconds(self) -> float | None:
        """The time lag, if every age is known."""
        return None if self.unknown_ends else self.age.exact

    @property
    def least_seconds(self) -> float | None:
        """The time lag for lists, in which one unknown age must not hide that a group is behind."""
        return None if self.unknown_ends else self.age.at_least

    @property
    def late(self) -> bool:
        """Whether the group needs attention, according to the leaders' sums."""
        if self.jobs is not None:
            return is_lagging(self.wait_seconds)
        return LATE in self.statuses.values() or is_lagging(self.age_without_status.known)

    @property
    def is_failing(self) -> bool:
        """Whether several of a queue's jobs are retrying, some have failed again, and no leader has seen a success."""
        if self.jobs is None or self.failed_attempts is None or self.unknown_ends:
            return False
        retrying = self.jobs.retrying - self.jobs.scheduled
        return retrying > 1 and self.failed_attempts > retrying + self.jobs.running

    def notices(self) -> Iterator[tuple[str, str]]:
        """Yield (observation, advice) for what the leaders' sums show only as information."""
        yield from lag_notices(self.statuses)
        if self.is_failing:
            yield FAILING_NOTICE

    def is_late_in(self, topic: str, seconds: float) -> bool:
        """Return whether a time lag that the caller has measured needs attention, given the leaders' sums."""
        other_seconds = self.age_without_status.exact
        is_complete = not self.unknown_ends and other_seconds is not None and not is_lagging(other_seconds)
        return is_lagging(seconds) and (not is_complete or self.statuses.get(topic, UNKNOWN) in (UNKNOWN, LATE))

    def queue_fields(self) -> dict[str, Any]:
        """Return a queue's JSON fields, unless the jobs of a partition are unknown."""
        is_complete = not (self.unknown_ends or self.unknown_starts or self.uncommitted)
        return queue_fields(self.jobs, self.unscheduled_age.exact) if is_complete else {}


def _seconds(age_ms: int, lag: int) -> float | None:
    return None if age_ms < 0 and lag else max(0, age_ms) / 1000
