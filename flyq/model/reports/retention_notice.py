"""How close retention is to removing a waiting dead letter, an unfinished job or an unread record."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from flyq.model.settings.topic_config import TopicConfig

NOTICE_RATIO = 0.5
"""The Prometheus alerts FlyqDeadLettersExpiring, FlyqJobsExpiring and FlyqRecordsExpiring have the same threshold."""


class _Segment(Protocol):
    @property
    def base_offset(self) -> int: ...

    @property
    def next_offset(self) -> int: ...

    @property
    def size(self) -> int: ...


class _Partition(Protocol):
    def size_from(self, offset: int) -> float: ...


def size_from(segments: Iterable[_Segment], offset: int) -> float:
    """Return the bytes from `offset` on. The records of a segment are assumed to be equal in size."""
    newer = (each for each in segments if each.next_offset > max(offset, each.base_offset))
    return sum(s.size * min(1, (s.next_offset - offset) / (s.next_offset - s.base_offset)) for s in newer)


def retention_ratio(config: TopicConfig, partition: _Partition, offset: int, age_ms: float) -> float:
    """Return the used fraction of `retention.ms` or `retention.bytes`, whichever is greater, for one record.

    From 1 on, retention may remove the record.
    """
    ratio = 0.0
    if config.expiry_ms is not None:
        ratio = max(0, age_ms - config.share_delay_ms) / max(1, config.retention_ms)
    if config.size_limit is not None:
        ratio = max(ratio, partition.size_from(offset) / max(1, config.size_limit))
    return round(ratio, 4)


def retention_notice(record: str, ratio: float) -> str:
    """Return a warning about the oldest `record`, such as "unfinished job", or "" if none is due."""
    if ratio >= 1:
        return f"retention can remove the oldest {record} at any moment"
    if ratio > NOTICE_RATIO:
        return f"the oldest {record} has used {int(ratio * 100)}% of its topic's retention"
    return ""


def deleted_offsets(offset: int, log_start: int) -> int:
    """Return how far an offset is below the log start. One offset is ignored: it is usually a transaction marker."""
    return log_start - offset if log_start - offset > 1 else 0


def missed_notice(records: float) -> str:
    return f"retention removed {records:,} record{'' if records == 1 else 's'} that the group had not committed"


def group_notices(fields: Mapping[str, float]) -> dict[str, str]:
    """Return a warning for each of a consumer group's `retention_fields`."""
    notices = {}
    if missed := fields.get("missed_records"):
        notices["missed_records"] = missed_notice(missed)
    if deleted := fields.get("deleted_offsets"):
        notices["deleted_offsets"] = f"up to {deleted:,} records after the committed offset have been deleted"
    if notice := retention_notice("unread record", fields.get("retention_ratio", 0)):
        notices["retention_ratio"] = notice
    return notices
