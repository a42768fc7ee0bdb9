"""One group's lag in a partition that this broker leads, and what it means. No I/O."""

from __future__ import annotations

from msgspec import Struct

from flyq.model.messages.history import GroupPartitionReport, JobCounts
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.lag_rules import BEYOND_END, CATCHING_UP, LATE, Usage, lag_status, record_wait
from flyq.model.reports.retention_notice import NOTICE_RATIO


class Lag(Struct, gc=False, order=True):
    """One group's lag in one partition. `seconds` is None if unknown.

    For a queue, `wait_seconds` is how long a job has been due without being delivered. Unlike `seconds`, it does not
    grow because of a long job, a backoff or a delay. `due_jobs` counts the jobs that are running or could run now.
    `unscheduled_seconds` is `seconds` without the scheduled jobs, and `unscheduled_ratio` is `retention_ratio` without
    those that are due before they expire.

    For a consumer group that has not stopped, `wait_seconds` is the `record_wait` of its next record.

    `uncommitted` is the assumed start and the end of an assigned partition that has no committed offset.

    `stored_seconds` is how long the next record is known to have been in the log. `is_gaining` marks a new group that
    is running and has not stopped gaining. `failed_attempts` covers all of a queue's partitions on this broker.
    """

    group: bytes
    topic: str
    partition: int
    records: int
    seconds: float | None
    jobs: JobCounts | None = None
    wait_seconds: float | None = None
    retention_ratio: float = 0.0
    due_jobs: int = 0
    unscheduled_seconds: float | None = None
    uncommitted: tuple[int, int] | None = None
    deleted_offsets: int = 0
    unscheduled_ratio: float = 0.0
    usage: Usage = Usage.STOPPED
    may_restart: bool = False
    stored_seconds: float = 0.0
    is_gaining: bool = False
    is_beyond_end: bool = False
    failed_attempts: int | None = None

    @property
    def status(self) -> str:
        """A consumer group's `lag_status`. One that seems to be used once gets time to show that it is a service."""
        if self.usage is Usage.STOPPED or self.may_restart:
            return lag_status(Usage.STOPPED, record_wait(self.seconds, self.stored_seconds))
        status = lag_status(self.usage, self.wait_seconds)
        return CATCHING_UP if status == LATE and self.is_gaining else status

    @property
    def is_catching_up(self) -> bool:
        """Whether the group would be late if it were not new and gaining."""
        return self.is_gaining and is_lagging(self.wait_seconds or 0)

    @property
    def hidden_wait_seconds(self) -> float:
        """The wait of the next record, if it is too long although its timestamp says otherwise, or else 0."""
        seconds = self.stored_seconds if self.jobs is None else self.wait_seconds or 0.0
        return seconds if is_lagging(seconds) and not is_lagging(self.seconds or 0) else 0.0

    def report(self) -> GroupPartitionReport | None:
        """Return what the group's offset does not show, if there is anything."""
        notice = BEYOND_END if self.is_beyond_end else CATCHING_UP if self.is_catching_up else ""
        ratio, wait = self.retention_ratio if self.jobs is None else 0.0, self.hidden_wait_seconds
        if not (notice or wait or self.uncommitted or self.deleted_offsets or ratio > NOTICE_RATIO):
            return None
        report = GroupPartitionReport(self.group, self.topic, self.partition, wait_seconds=wait, notice=notice)
        report.retention_ratio, report.deleted_offsets = ratio, self.deleted_offsets
        if self.uncommitted:
            report.lag, report.lag_seconds = self.records, self.seconds
            report.start, report.end = self.uncommitted
        return report
