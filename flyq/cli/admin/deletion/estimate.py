"""Counts the offsets that a deletion covers, and those that each group has not read. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from flyq.model.inputs.typed_names import id_text
from flyq.model.limits import CLOCK_SKEW_MS
from flyq.model.reports.limits import abbreviate
from flyq.model.settings.retention_changes import Loss

if TYPE_CHECKING:
    from flyq.model.messages.core import LogInfo, OffsetResult
    from flyq.model.messages.offset import CommittedPartition, GroupInfo

_LOOKAHEAD_MS = 60_000
"""Records that expire this soon are counted, because they may do so while the command waits for an answer."""
_MAX_LISTED_GROUPS = 20


class Deletion(NamedTuple):
    """The records to delete from a topic: those that `losses` cover, those `before` each partition's offset, or all."""

    losses: Sequence[Loss] = ()
    before: Mapping[int, int] | None = None

    def cutoff_ms(self, now_ms: int) -> int | None:
        """Return the timestamp of the oldest record that stays, or None if age does not matter."""
        ages = [loss.age_ms for loss in self.losses if loss.age_ms is not None]
        return max(0, now_ms + _LOOKAHEAD_MS - min(ages)) if ages else None

    @property
    def size_limit(self) -> int | None:
        return min((loss.size for loss in self.losses if loss.size is not None), default=None)

    @property
    def ends_tiering(self) -> bool:
        return any(loss.is_remote for loss in self.losses)


@dataclass
class Estimate:
    """The effect of a deletion on one topic.

    Attributes:
        deleted: The offsets to delete, in each partition that was counted.
        total: The number of offsets in those partitions.
        unknown: For each other partition, why it was not counted.
    """

    topic: str
    topic_id: int
    deletion: Deletion
    deleted: dict[int, range] = field(default_factory=dict)
    total: int = 0
    unknown: dict[int, str] = field(default_factory=dict)
    _warnings: list[str] = field(default_factory=list)
    _has_unknown_ages: bool = False
    _readers: list[tuple[int, str]] = field(default_factory=list)

    @property
    def count(self) -> int:
        return sum(map(len, self.deleted.values()))

    @property
    def may_delete(self) -> bool:
        return bool(self.unknown or self.count)

    def add_partition(
        self, partition: int, offsets: range, at_cutoff: OffsetResult | None, log: LogInfo | None, now_ms: int
    ) -> None:
        """Count a partition. Age needs the first record `at_cutoff`; size and the end of tiering need the `log`."""
        stop = offsets.start if self.deletion.losses else offsets.stop
        if self.deletion.before is not None and (stop := self.deletion.before[partition]) > offsets.stop:
            self._warnings.append(
                f"{self.topic}-{partition}: offset {stop} is past the end ({offsets.stop}) and will be refused"
            )
            stop = offsets.start
        if at_cutoff is not None:
            # Retention ignores a timestamp that is far in the future, so such a record protects nothing.
            is_future = at_cutoff.timestamp > now_ms + CLOCK_SKEW_MS
            self._has_unknown_ages |= is_future
            stop = offsets.stop if is_future or at_cutoff.offset < 0 else at_cutoff.offset
        if log is not None and (limit := self.deletion.size_limit) is not None:
            stop = max(stop, _first_offset_within(log, limit))
        if log is not None and self.deletion.ends_tiering:
            stop = max(stop, log.first_offset_on_disk)
        self.deleted[partition] = range(offsets.start, min(stop, offsets.stop))
        self.total += len(offsets)

    def add_reader(self, group: GroupInfo, committed: Mapping[int, CommittedPartition]) -> None:
        """Count what a group that reads this topic has not read. Call it after adding the partitions."""
        parts = [_unread(offsets, committed.get(number)) for number, offsets in self.deleted.items() if offsets]
        count = sum(unread for unread, _ in parts)
        text = f"{count:,}" if all(is_exact for _, is_exact in parts) else f"up to {count:,}"
        if self.unknown:
            text = f"{text} in the counted partitions" if count else "unknown"
        if count or self.unknown:
            self._readers.append((-count, f"{'queue' if group.share else 'group'} {id_text(group.group)} ({text})"))

    def lines(self) -> Iterator[str]:
        """Describe the estimate. The groups that have the most unread offsets come first."""
        yield from (f"flyq: warning: {warning}" for warning in self._warnings)
        if self.deleted:
            is_bound = self._has_unknown_ages or any(loss.is_selective for loss in self.deletion.losses)
            prefix = "" if not (self.count and self.deletion.losses) else "up to " if is_bound else "about "
            counts = f"{prefix}{self.count:,} of {self.total:,}"
            yield f"{self.topic}: {counts} offsets to delete in {len(self.deleted)} partition(s)"
        if self.unknown:
            reason = self.unknown[min(self.unknown)]
            yield f"{self.topic}: cannot count the records to delete in {len(self.unknown)} partition(s): {reason}"
        if self._readers:
            names = [text for _, text in sorted(self._readers)]
            yield f"{self.topic}: not yet read by {abbreviate(names, _MAX_LISTED_GROUPS)}"


def add_readers(estimates: Sequence[Estimate], groups: Iterable[GroupInfo]) -> None:
    """Add each group to the topics for which it has an offset, an assignment or a subscription."""
    by_id = {estimate.topic_id: estimate for estimate in estimates}
    ids = {estimate.topic: estimate.topic_id for estimate in estimates}
    for group in groups:
        committed: dict[int, dict[int, CommittedPartition]] = {}
        for member in group.members:
            committed |= {ids[name]: {} for name in member.topics if name in ids}
            committed |= {topic_id: {} for topic_id, _ in member.assigned}
        for entry in group.offsets:
            committed.setdefault(entry.topic_id, {})[entry.partition] = entry
        for topic_id, entries in committed.items():
            if topic_id in by_id:
                by_id[topic_id].add_reader(group, entries)


def _unread(deleted: range, entry: CommittedPartition | None) -> tuple[int, bool]:
    """Return how many of the offsets a group has not finished, and whether that is exact instead of an upper bound."""
    if entry is None or entry.offset < 0:
        return len(deleted), False
    behind = len(range(max(entry.offset, deleted.start), deleted.stop))
    if entry.share is None or not behind:
        return behind, True
    # A description counts the unfinished jobs below `next`, but does not give their offsets.
    waiting = len(range(max(entry.share.next, deleted.start), deleted.stop))
    is_exact = deleted.start <= entry.offset and entry.share.next <= deleted.stop
    return min(behind, waiting + entry.share.unfinished), is_exact


def _first_offset_within(log: LogInfo, limit: int) -> int:
    """Return the offset from which the log has `limit` bytes, assuming that a segment's records are of equal size."""
    for start, stop, size in reversed(list(_spans(log))):
        if size > limit:
            return stop - (stop - start) * limit // size
        limit -= size
    return log.log_start_offset


def _spans(log: LogInfo) -> Iterator[tuple[int, int, int]]:
    """Yield the first offset, next offset and size of each part of a log. Uploaded bytes count once (U7)."""
    uploaded = log.remote_end_offset
    if log.remote_size > 0:
        yield log.log_start_offset, uploaded, log.remote_size
    local = [(segment.base_offset, segment.next_offset, segment.size) for segment in log.segments]
    # A broker omits the segments from a large response.
    for start, stop, size in local or [(log.first_offset_on_disk, log.log_end_offset, log.size)]:
        if start >= uploaded:
            yield start, stop, size
        elif stop > uploaded:
            yield uploaded, stop, size * (stop - uploaded) // (stop - start)
