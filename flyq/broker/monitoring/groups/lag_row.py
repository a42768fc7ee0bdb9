"""One group's lag in a partition that this broker leads, and what it means. No I/O."""

from __future__ import annotations

from msgspec import Struct

from flyq.model.messages.history import GroupPartitionReport, JobCounts
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.lag_rules import BEYOND_END, CATCHING_UP, LATE, PAUSED, Usage, lag_status, record_wait
from flyq.model.reports.retention_notice import NOTICE_RATIO


class QueueLag(Struct, gc=False, order=True):
    """The part of a `Lag` that only a queue has."""

    jobs: JobCounts
    due_jobs: int
    """The jobs that are running or could run now."""
    unscheduled_age_seconds: float | None
    """`Lag.age_seconds` without the scheduled jobs."""
    unscheduled_ratio: float
    """`Lag.retention_ratio` without the scheduled jobs that are due before they expire."""
    failed_attempts: int | None
    """Covers all of the queue's partitions on this broker."""


class Lag(Struct, gc=False, order=True):
    """One group's lag in one partition.

    Two times are measured for the next record: `age_seconds` by the producer's clock, and `stored_seconds` by the
    broker's. `wait_seconds` is derived from both, and decides whether the group is late.
    """

    group: bytes
    topic: str
    partition: int
    records: int
    age_seconds: float | None
    """The age of the next record's timestamp, or None if that is unknown."""
    stored_seconds: float = 0.0
    """How long the next record is known to have been in the log."""
    wait_seconds: float | None = None
    """For a consumer group that has not stopped, the `record_wait` of its next record. For a queue, how long a job has
    been due without being delivered: a long job, a backoff or a delay does not add to that."""
    retention_ratio: float = 0.0
    is_gaining: bool = False
    """Whether the group is new, is running, and has not stopped reducing its lag."""
    is_beyond_end: bool = False
    queue: QueueLag | None = None
    is_paused: bool = False
    """A paused partition is never late, so its `wait_seconds` is 0."""

    # The remaining fields are only for consumer groups.
    usage: Usage = Usage.STOPPED
    may_restart: bool = False
    """Whether a group that seems to be used once still has time to show that it is a service."""
    uncommitted: tuple[int, int] | None = None
    """The assumed start and the end of an assigned partition that has no committed offset."""
    deleted_offsets: int = 0

    @property
    def status(self) -> str:
        """A consumer group's `lag_status`."""
        if self.is_paused:
            return PAUSED
        if self.usage is Usage.STOPPED or self.may_restart:
            return lag_status(Usage.STOPPED, record_wait(self.age_seconds, self.stored_seconds))
        status = lag_status(self.usage, self.wait_seconds)
        if status == LATE and self.is_gaining:
            return CATCHING_UP
        return status

    @property
    def is_catching_up(self) -> bool:
        """Whether the group would be late if it were not new and gaining."""
        return self.is_gaining and is_lagging(self.wait_seconds or 0)

    @property
    def hidden_wait_seconds(self) -> float:
        """The wait of the next record, if it is too long although its timestamp says otherwise, or else 0."""
        if self.is_paused or is_lagging(self.age_seconds or 0):
            return 0.0
        wait_seconds = self.stored_seconds if self.queue is None else self.wait_seconds or 0.0
        return wait_seconds if is_lagging(wait_seconds) else 0.0

    def report(self) -> GroupPartitionReport | None:
        """Return what the group's offset does not show, if there is anything."""
        notice = self._notice()
        wait_seconds = self.hidden_wait_seconds
        ratio = self.retention_ratio if self.queue is None else 0.0  # a queue's ratio is part of its `GroupTrend`
        if not (notice or wait_seconds or self.uncommitted or self.deleted_offsets or ratio > NOTICE_RATIO):
            return None
        report = GroupPartitionReport(self.group, self.topic, self.partition, wait_seconds=wait_seconds, notice=notice)
        report.retention_ratio = ratio
        report.deleted_offsets = self.deleted_offsets
        if self.uncommitted:
            report.lag = self.records
            report.lag_seconds = self.age_seconds
            report.start, report.end = self.uncommitted
        return report

    def _notice(self) -> str:
        if self.is_beyond_end:
            return BEYOND_END
        if self.is_paused:
            return PAUSED
        if self.is_catching_up:
            return CATCHING_UP
        return ""
