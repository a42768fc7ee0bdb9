"""Decides what the leader of a tiered partition uploads and deletes (U4, U7, U12). No I/O.

To *evict* is to raise the local start, which is the start of the leader's own log. To *delete* is to raise the start of
the remote log. Only an upload may be planned for the expected result of a command, instead of the applied `remote`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from typing import NamedTuple, Protocol

from flyq.model.disk_space import MIN_RECLAIM_BYTES, MIN_RECLAIM_BYTES_WHEN_FULL
from flyq.model.limits import MIB
from flyq.model.remote_log import RemoteLog
from flyq.model.settings.topic_config import FOREVER, TopicConfig
from flyq.storage.files.log_types import SegmentInfo
from flyq.storage.segment.epochs import LeaderEpochCache
from flyq.storage.segment.retention import EXPIRED_ROLL_MS, MIN_REMAINDER_BYTES, deletable, segment_limit

OBJECT_BYTES = 16 * MIB
_MAX_DELETED_PER_STEP = 4096
"""Bounds the time of one decision."""
_SMALL_UPLOAD_INTERVAL_MS = 60_000
"""Bounds the number of small objects while a disk stays low."""
_MAX_EXPIRY_DELAY_MS = 60_000


class LocalLog(Protocol):
    """The offsets and epochs of a replica's log."""

    @property
    def log_start_offset(self) -> int: ...

    @property
    def log_end_offset(self) -> int: ...

    @property
    def leader_epochs(self) -> LeaderEpochCache: ...


def would_reuse_offsets(log: LocalLog, remote: RemoteLog) -> bool:
    """U12: whether the log lacks uploaded offsets or has other records there, so that it must not serve clients."""
    if log.log_end_offset < remote.end or stale_tail_end(log, remote) > remote.end:
        return True
    epoch = remote.epoch_at(remote.end - 1)
    return log.log_start_offset < remote.end and epoch >= 0 and log.leader_epochs.epoch_at(remote.end - 1) != epoch


def stale_tail_end(log: LocalLog, remote: RemoteLog) -> int:
    """U12: return the end of the records after `remote.end` whose epoch is older than the last uploaded one.

    A later leader has replaced them, and the log would have truncated them as a follower. They cannot follow the
    uploaded records, because epochs never decrease (I3). The result is at most `remote.end` if there are none.
    """
    epoch = remote.epoch_at(remote.end - 1)
    if epoch < 0 or log.log_start_offset > remote.end:
        return remote.end
    older, end = log.leader_epochs.end_of(epoch - 1, log.log_end_offset)
    return min(end, log.log_end_offset) if older >= 0 else remote.end


class Tiers(NamedTuple):
    """Both tiers of a partition at one time. `disk_low` is true if the disk of any replica is low (S7)."""

    remote: RemoteLog
    config: TopicConfig
    segments: Sequence[SegmentInfo]
    last_stable_offset: int
    high_watermark: int
    disk_low: bool
    now_ms: int

    @property
    def unsent(self) -> list[SegmentInfo]:
        """The segments that hold offsets from `remote.end` on. The first can also hold uploaded ones."""
        return [segment for segment in self.segments if segment.next_offset > self.remote.end]


def retention_start(tiers: Tiers) -> int:
    """U7: return the log start that `retention.*` allows for both tiers together."""
    remote, expiry_ms, size_limit = tiers.remote, tiers.config.expiry_ms, tiers.config.size_limit
    start = remote.start
    if expiry_ms is None and size_limit is None:
        return start
    remaining = remote.size + sum(segment.size for segment in tiers.unsent if segment.base_offset >= remote.end)
    for end, size, age_from_ms in islice(_deletable_parts(tiers), _MAX_DELETED_PER_STEP):
        remaining -= size
        is_expired = expiry_ms is not None and age_from_ms < tiers.now_ms - expiry_ms
        if not is_expired and (size_limit is None or remaining < size_limit):
            break
        start = end
    return start


def _deletable_parts(tiers: Tiers) -> Iterator[tuple[int, int, int]]:
    """Yield the end, size and time of each object and then of each sealed segment, oldest first.

    A segment that is partly uploaded has no size here, so that no byte counts twice.
    """
    # Like an active segment, an object keeps a backfill of expired records for a while.
    backfill_ms = max(0, (tiers.config.expiry_ms or 0) - min(EXPIRED_ROLL_MS, tiers.config.segment_ms))
    latest_ms = tiers.now_ms + tiers.config.timestamp_tolerance_ms
    for row in tiers.remote.objects():
        yield row.end, row.size, max(row.newest_ms(latest_ms), row.uploaded_ms - backfill_ms)
    for segment in deletable(tiers.unsent, tiers.high_watermark):
        yield segment.next_offset, segment.size if segment.base_offset >= tiers.remote.end else 0, segment.max_timestamp


def local_limit_offset(tiers: Tiers) -> int:
    """U6: return the offset below which `local.retention.*` wants the records evicted."""
    config, due, remaining = tiers.config, 0, sum(segment.size for segment in tiers.segments)
    for segment in deletable(tiers.segments, tiers.high_watermark):
        remaining -= segment.size
        is_old = config.local_ms != FOREVER and segment.max_timestamp < tiers.now_ms - config.local_ms
        if not is_old and (config.local_bytes == FOREVER or remaining < config.local_bytes):
            break
        due = segment.next_offset
    return due


def _smallest_remainder(tiers: Tiers) -> int:
    """U4: return how many bytes are worth an object once they are due for eviction."""
    if not tiers.disk_low:
        return MIN_REMAINDER_BYTES
    last = tiers.remote.object_at(tiers.remote.end - 1)
    is_recent = last is not None and 0 <= tiers.now_ms - last.uploaded_ms < _SMALL_UPLOAD_INTERVAL_MS
    return min(MIN_REMAINDER_BYTES, MIN_RECLAIM_BYTES if is_recent else MIN_RECLAIM_BYTES_WHEN_FULL)


def _expiring_together(segments: list[SegmentInfo], config: TopicConfig) -> list[SegmentInfo]:
    """U4: return the first segments that may share an object, which expires only with its newest record."""
    delay_ms = min(_MAX_EXPIRY_DELAY_MS, config.segment_ms // 100, (config.expiry_ms or config.segment_ms) // 100)
    latest_ms = segments[0].max_timestamp + delay_ms
    return list(takewhile(lambda segment: not segment.size or segment.max_timestamp <= latest_ms, segments))


class Upload(NamedTuple):
    """Read from `remote.end` until there are `max_bytes`. Upload what is below `stable`, if that has `min_bytes`.

    `segments` are the unsent segments that the object may include, whose last offset limits the read.
    """

    remote: RemoteLog
    stable: int
    min_bytes: int
    max_bytes: int
    segments: Sequence[SegmentInfo]


class UploadPlanner:
    """U4: decides when enough bytes are ready.

    The size of the segments is only an upper bound, because the position of `remote.end` in its segment is unknown.
    A read that finds too little reveals it, so that the next read is made only when it will succeed.
    """

    def __init__(self) -> None:
        self._short_read: Upload | None = None
        self._uploaded_bytes = self._awaited_offset = 0

    def next_upload(self, tiers: Tiers) -> Upload | None:
        max_bytes = min_bytes = min(OBJECT_BYTES, segment_limit(tiers.config))
        if tiers.disk_low or local_limit_offset(tiers) > tiers.remote.end:
            min_bytes = min(min_bytes, _smallest_remainder(tiers))
        unsent, is_measured = tiers.unsent, self._is_measured(tiers)
        size = sum(segment.size for segment in unsent) - (self._uploaded_bytes if is_measured else 0)
        awaited = max(tiers.remote.end + 1, self._awaited_offset if is_measured else 0)
        if size < min_bytes or tiers.last_stable_offset < awaited:
            return None
        # Only whole objects are evicted (U6), so one that continued would take records that the local limits keep.
        ends_with_segment = unsent[0].size >= max_bytes // 2
        together = unsent[:1] if ends_with_segment else _expiring_together(unsent, tiers.config)
        if len(together) < len(unsent) and (end := together[-1].next_offset) <= tiers.last_stable_offset:
            return Upload(tiers.remote, end, 1, max_bytes, together)
        return Upload(tiers.remote, tiers.last_stable_offset, min_bytes, max_bytes, unsent)

    def found_too_little(self, upload: Upload, size: int, next_offset: int) -> None:
        """Note that the read found `size` bytes up to `next_offset`, of which too few were stable."""
        self._short_read = upload
        is_complete = next_offset >= upload.segments[-1].next_offset
        self._uploaded_bytes = sum(segment.size for segment in upload.segments) - size if is_complete else 0
        self._awaited_offset = next_offset if size >= upload.min_bytes else 0

    def backlog_bytes(self, tiers: Tiers) -> int:
        """Return the bytes that are not uploaded. Without a measurement, those of the first segment are prorated."""
        unsent = tiers.unsent
        size = sum(segment.size for segment in unsent)
        if not size or self._is_measured(tiers):
            return size and size - self._uploaded_bytes
        first = unsent[0]
        uploaded = max(0, tiers.remote.end - first.base_offset)
        return size - first.size * uploaded // (first.next_offset - first.base_offset)

    def _is_measured(self, tiers: Tiers) -> bool:
        read = self._short_read
        if read is None or read.remote.end != tiers.remote.end or not (unsent := tiers.unsent):
            return False
        return unsent[0].size >= read.segments[0].size  # otherwise it was trimmed (S7)
