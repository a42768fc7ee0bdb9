"""Decides whether a consumer group's lag needs attention. No I/O.

A group is late if a record has waited too long, and the group is expected to commit that record. Other lag is only
reported as information.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum

from flyq.model.messages.history import GroupPartitionReport
from flyq.model.names import OUTBOX_PREFIX, SCHEDULES_PREFIX
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.limits import abbreviate


class Usage(StrEnum):
    """How a consumer group uses a topic. The values are metric labels, and appear in messages and in a file."""

    RUNNING = "running"
    MANUAL = "manual"
    """Its consumers commit without joining it."""
    STOPPED = "stopped"
    UNCOMMITTED = "uncommitted"
    UNSUBSCRIBED = "unsubscribed"
    USED_ONCE = "used-once"
    REPLACED = "replaced"

    @property
    def expects_commits(self) -> bool:
        return self not in _NOTICES


MAX_NOTICES = 20
"""How many groups a report names for information. Those in use come first."""

_DELETE = "delete it with flyq admin groups delete, unless it is still needed"
_NOTICES: Mapping[str, tuple[str, str]] = {
    Usage.UNCOMMITTED: (
        "has committed nothing in {}: it never commits, or is stuck at its first records",
        "if the consumers should have committed, check their logs; flyq admin groups describe names them",
    ),
    Usage.UNSUBSCRIBED: (
        "has unread records in {}, to which no member subscribes",
        "if that is intended, run flyq admin groups delete-offsets",
    ),
    Usage.USED_ONCE: ("was used only once, and has unread records in {}", _DELETE),
    Usage.REPLACED: ("has stopped reading {}, and a group with a similar ID has replaced it", _DELETE),
}

UNREAD, BEYOND_END, CATCHING_UP = "unread", "beyond-end", "catching-up"
"""The values of `GroupPartitionReport.notice`. The last is also the status of a new group that would be late."""
PAUSED = "paused"
"""The notice and the status of a partition that an operator has paused."""
_PARTITION_NOTICES = {
    UNREAD: (
        "does not read {}: records have arrived, but it has neither an owner nor an offset there",
        "unless that is intended, assign these partitions to its consumers; its lag omits them",
    ),
    BEYOND_END: (
        "has an offset beyond the end of {}, so it will skip or repeat records",
        "run flyq admin groups reset-offsets",
    ),
    CATCHING_UP: ("is new, and is catching up in {}", "no action is needed while its lag falls"),
}
FAILING_NOTICE = (
    "has jobs that keep failing, and none has succeeded recently",
    "see the workers' logs; flyq admin groups jobs lists the jobs",
)

ON_TIME, UNKNOWN, LATE = "on-time", "unknown", "late"
"""The statuses of lag. A group that would be late, but is not expected to commit, has its `Usage` instead."""
_RANKS = {ON_TIME: 0, UNKNOWN: 2, LATE: 3}


def record_wait(age_seconds: float | None, least_seconds: float, most_seconds: float | None = None) -> float | None:
    """Return how long a record has waited: its age, within the known bounds of its time in the log.

    Its timestamp comes from the producer, and can be far from its arrival in either direction.
    """
    if age_seconds is None:
        return None
    return max(least_seconds, age_seconds if most_seconds is None else min(age_seconds, most_seconds))


def lag_status(usage: Usage, wait_seconds: float | None) -> str:
    if wait_seconds is not None and not is_lagging(wait_seconds):
        return ON_TIME
    if not usage.expects_commits:
        return usage.value
    return UNKNOWN if wait_seconds is None else LATE


def worse_status(first: str, second: str) -> str:
    return second if _RANKS.get(second, 1) > _RANKS.get(first, 1) else first


def lag_notices(statuses: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield (observation, advice) for a group's lag that is only information, given its status in each topic."""
    for usage in sorted(_NOTICES.keys() & statuses.values()):
        text, advice = _NOTICES[usage]
        yield text.format(abbreviate(sorted(topic for topic in statuses if statuses[topic] == usage))), advice


def partition_notices(reports: Iterable[GroupPartitionReport]) -> Iterator[tuple[str, str]]:
    """Yield (observation, advice) for each kind of `notice` in a group's reports."""
    noticed = sorted((report.topic, report.partition, report.notice) for report in reports if report.notice)
    for kind, (text, advice) in _PARTITION_NOTICES.items():
        if names := [f"{topic}-{partition}" for topic, partition, notice in noticed if notice == kind]:
            yield text.format(abbreviate(names)), advice


def is_election(name: str) -> bool:
    """Return whether FlyQ's schedulers or outbox relays elect one of them with the group and topic of this name."""
    return name.startswith((SCHEDULES_PREFIX, OUTBOX_PREFIX))


def stopped_notice(group: str) -> tuple[str, str]:
    """Return the observation and advice for a group that has stopped, although it shows no lag."""
    if group.startswith(SCHEDULES_PREFIX):
        observation = f"no worker sends the periodic jobs of {group.removeprefix(SCHEDULES_PREFIX)}"
        return observation, "start a worker; if no schedule is left, delete this topic"
    if group.startswith(OUTBOX_PREFIX):
        return "no relay of this outbox is running", "start a relay; see flyq outbox status"
    return "has stopped without committing anything", "start its consumers if they should run"
