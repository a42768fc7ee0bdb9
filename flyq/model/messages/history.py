"""Messages with a broker's recent metrics and events."""

from __future__ import annotations

from msgspec import field

from flyq.model.messages.core import Id, Message
from flyq.model.messages.offset import Groups

# -- describe_history (40) --------------------------------------------------------------------------------


class DescribeHistoryRequest(Message):
    """Requests the receiving broker's samples and events since `since_ms`.

    With `groups`, the broker also reports consumer lag in the partitions that it leads, which requires some log reads.
    So does `dead_letters`. Unless `only_groups` is empty, it selects the groups.
    `group_partitions` adds the response's field of that name for the same groups. Unless `last_ms` is 0, it replaces
    `since_ms` with that long ago by the broker's own clock.
    """

    since_ms: Id = 0
    samples: bool = True
    events: bool = True
    groups: bool = False
    dead_letters: bool = False
    only_groups: Groups = field(default_factory=list)
    group_partitions: bool = False
    last_ms: Id = 0


class SampleInfo(Message):
    """Metrics for the interval of `took_ms` milliseconds that ends at `at_ms`.

    A 99th percentile is -1 if nothing was measured. `leader_changes` counts the partition leader changes in the whole
    cluster, not only on this broker.
    """

    at_ms: int
    took_ms: int
    received_bytes: int = 0
    received_records: int = 0
    sent_bytes: int = 0
    requests: int = 0
    errors: int = 0
    produce_p99_us: int = -1
    fsync_p99_us: int = -1
    loop_lag_p99_us: int = -1
    leader_changes: int = 0


class EventInfo(Message):
    """An event in the broker's history.

    Attributes:
        kind: `admin` (an administrative change), `leaders`, `replicas` (ISR changes), `topics`, `deletions` (of
            records), `brokers`, `transactions` (a timeout) or `slow` (a slow request).
        who: The principal and address of the client, if a request caused the event.
        index: The Raft index of the metadata command that caused the event, which is the same on every broker. It is
            0 for an event that is local to this broker.
    """

    at_ms: int
    kind: str
    text: str
    who: str = ""
    topic: str = ""
    index: int = 0


class JobCounts(Message):
    """The unfinished jobs of a queue.

    Attributes:
        waiting: Offsets that were never delivered. A log with compaction or transactions may hold fewer jobs.
        running: Jobs that a worker holds.
        retrying: Jobs that await another delivery.
        dead: Jobs whose dead letter the broker has yet to write.
        at_limit: A partition has so many unfinished jobs that it delivers no new ones.
        not_due: The `retrying` jobs whose backoff or due time has not passed.
        scheduled: The `not_due` jobs that have used no attempt.
    """

    waiting: int = 0
    running: int = 0
    retrying: int = 0
    dead: int = 0
    at_limit: bool = False
    not_due: int = 0
    scheduled: int = 0


class GroupTrend(Message):
    """A group's lag in the partitions that this broker leads and whose end offset it knows.

    Attributes:
        partitions: The number of those partitions that have a committed offset.
        lag: The current lag in records.
        lag_ms: The age of the oldest unconsumed record, or -1 if unknown.
        trend: Earlier values of `lag`, oldest first.
        jobs: The counts of a queue, or None for a consumer group.
        wait_ms: For a queue, the longest time that a job has been due without being delivered, unless the queue is
            catching up.
        retention_ratio: For a queue, the greatest fraction of its topic's retention that an unfinished job has used.
        unscheduled_lag_ms: Like `lag_ms`, without a queue's scheduled jobs.
        uncommitted: The further partitions that `lag` covers: assigned ones without a committed offset.
        statuses: A consumer group's `lag_status` by topic. If it is empty, `lag_ms` decides.
        unscheduled_ratio: `retention_ratio` without the scheduled jobs that are due in time, if that differs.
        failed_attempts: A queue's failed attempts since its last success. None if that was recent.
    """

    group: bytes
    partitions: int = 0
    lag: int = 0
    lag_ms: int = -1
    trend: list[int] = field(default_factory=list)
    jobs: JobCounts | None = None
    wait_ms: int = 0
    retention_ratio: float = 0.0
    unscheduled_lag_ms: int = -1
    uncommitted: int = 0
    statuses: dict[str, str] = field(default_factory=dict)
    unscheduled_ratio: float | None = None
    failed_attempts: int | None = None

    @property
    def expiring_ratio(self) -> float:
        """The fraction of the retention that decides whether a queue's jobs are expiring."""
        return self.retention_ratio if self.unscheduled_ratio is None else self.unscheduled_ratio


class GroupPartitionReport(Message):
    """What a group's committed offset does not show about a partition.

    Attributes:
        lag: For an assigned partition without a committed offset, the lag from `start` to `end`, if it is known.
        lag_seconds: The age of the first of those records, if it is known.
        retention_ratio: The fraction of the topic's retention that the oldest unread record has used.
        missed: The records that this broker's retention removed before the group had committed them.
        urgent: That happened in the last hour, or the group has not run since.
        deleted_offsets: The offsets from the committed offset to the log start, unless this broker counted them.
        wait_seconds: How long the next record has waited, if that is too long and its timestamp does not show it.
        notice: `unread`, `beyond-end`, `catching-up` or `paused`. Each is only information.
    """

    group: bytes
    topic: str
    partition: int
    lag: int | None = None
    lag_seconds: float | None = None
    start: int = 0
    end: int = 0
    retention_ratio: float = 0.0
    missed: int = 0
    urgent: bool = False
    deleted_offsets: int = 0
    wait_seconds: float = 0.0
    notice: str = ""


class WaitingDeadLetters(Message):
    """The number of a topic's dead letters that are neither replayed nor discarded, and the age of the oldest.

    `retention_ratio` is the greatest fraction of the topic's retention that one of them has used.
    """

    topic: str
    waiting: int = 0
    oldest_ms: int = 0
    retention_ratio: float = 0.0


class DescribeHistoryResponse(Message):
    """Samples and events, oldest first.

    `sample_ms` is the time between two samples, and `trend_ms` the time between two values of `GroupTrend.trend`.
    `offsets_left_out` counts the committed offsets that `groups` does not cover because of its size limit. It is 0
    for a client that may not describe the cluster.
    `group_partitions` has only the partitions with something to report, some twice.
    `stopped_groups` comes with it, and names groups that have stopped but show no lag. Several brokers may name one.
    """

    broker_id: int
    sample_ms: int = 0
    trend_ms: int = 0
    samples: list[SampleInfo] = field(default_factory=list)
    events: list[EventInfo] = field(default_factory=list)
    groups: list[GroupTrend] = field(default_factory=list)
    dead_letters: list[WaitingDeadLetters] = field(default_factory=list)
    offsets_left_out: int = 0
    group_partitions: list[GroupPartitionReport] | None = None
    stopped_groups: list[bytes] = field(default_factory=list)
