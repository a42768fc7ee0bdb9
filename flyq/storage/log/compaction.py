"""Decides which segments of a log can be compacted (S8) or trimmed (S7), and creates the passes that rewrite them.

Only `Log` changes the state file and the list of segments: the caller passes each rewritten segment to `Log.swap`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.model.disk_space import min_reclaim_bytes, worth_trimming
from flyq.model.errors import (
    CorruptLog,
)
from flyq.model.limits import MIB, RAFT_DISK_MARGIN
from flyq.model.plugin_status import PluginStatus
from flyq.model.settings.topic_config import FOREVER, TopicConfig
from flyq.records.header import BatchHeader
from flyq.storage.compaction.backlog import CompactionBacklog, backlog_of
from flyq.storage.compaction.cleaner import CompactionAborted, CompactionPass, PassSource, PreparedSwap
from flyq.storage.compaction.key_map import SALT_SIZE
from flyq.storage.compaction.mark_ages import MarkAges
from flyq.storage.compaction.strategy import CompactionView, Marks, compactable, excess_dirty_bytes, expired_below
from flyq.storage.files.log_types import (
    NO_TIMESTAMP,
    SegmentInfo,
)
from flyq.storage.log.log_state import (
    LogState,
)
from flyq.storage.log.producer_state import ProducerStateManager
from flyq.storage.log.segments import LogSegments, segment_infos
from flyq.storage.log.status import LogStatus
from flyq.storage.producers.state import window_base_offsets
from flyq.storage.segment.epochs import LeaderEpochCache
from flyq.storage.segment.retention import segment_limit
from flyq.storage.segment.scan import BASE_OFFSET, LAST_OFFSET_DELTA, RECORD_COUNT, Damage
from flyq.storage.segment.segment import (
    Segment,
)

COMPACTION_FREE_BYTES = 64 * MIB
"""Disk space that compaction leaves free for appends."""


class CompactableLog(Protocol):
    """The part of `Log` that compaction uses. Only the last two methods change the log."""

    directory: str
    config: TopicConfig
    leader_epochs: LeaderEpochCache
    plugin_status: PluginStatus

    @property
    def saved_state(self) -> LogState: ...
    @property
    def segments(self) -> tuple[SegmentInfo, ...]: ...
    @property
    def log_start_offset(self) -> int: ...
    @property
    def high_watermark(self) -> int: ...
    @property
    def last_stable_offset(self) -> int: ...
    @property
    def compacted_to(self) -> int: ...
    def is_aborted(self, header: BatchHeader) -> bool: ...
    def new_segment(self, base_offset: int) -> Segment: ...
    def clear_pending_operation(self) -> None: ...
    def mark_compacted(self, end: int, marks: Marks) -> None: ...


class CompactionHistory:
    """The state that is kept in memory between the passes over one log."""

    __slots__ = ("mark_ages", "trim_declined_at", "trimmed_to")

    def __init__(self) -> None:
        self.mark_ages = MarkAges()
        self.trimmed_to = 0
        """The log start offset when the oldest segment was last rewritten to free its deleted records."""
        self.trim_declined_at = (0, False)
        """The log start offset, and whether the disk was full, when `plan_trim` last found too few deleted records."""


class TrimPlan(NamedTuple):
    """A trim that would free up to `deleted_bytes`. The disk lacks `missing_bytes` for the copy."""

    source: PassSource
    deleted_bytes: int
    missing_bytes: int


class LogCompaction:
    """Compaction and trimming of one log. Use `Log.compaction` to get one."""

    def __init__(
        self,
        log: CompactableLog,
        fs: FileSystem,
        clock: Clock,
        segments: LogSegments,
        producer_state: ProducerStateManager,
        status: LogStatus,
        lock: threading.RLock,
        history: CompactionHistory,
    ) -> None:
        self._log = log
        self._fs = fs
        self._clock = clock
        self._segments = segments
        self._producer_state = producer_state
        self._status = status
        self._lock = lock
        self._history = history

    def view(self, now_ms: int) -> CompactionView:
        """Return what a compaction strategy needs to decide whether to compact: the eligible segments and progress.

        Runs in a worker. Raises `LogClosed`, `CorruptLog`, `StorageFailed`.
        """
        self._status.check_usable()
        segments, state = self._segments.all, self._log.saved_state
        found = self._compactable(segments, self._log.config, now_ms)
        dirty = [segment for segment in segments[: len(found)] if segment.next_offset > self._log.compacted_to]
        # Tombstones expire once they have been kept for delete.retention.ms.
        marks = self._history.mark_ages.corrected(state.marks, now_ms, self._now_ms())
        has_expired_tombstones = bool(found) and expired_below(marks, self._log.config, now_ms) > 0
        since = (
            self._first_timestamp(dirty, now_ms) if self._log.config.max_compaction_lag_ms != FOREVER else NO_TIMESTAMP
        )
        return CompactionView(found, self._log.compacted_to, since, has_expired_tombstones)

    def backlog(self, now_ms: int) -> CompactionBacklog:
        """Report how much of the log can be compacted now, and why the rest cannot.

        Runs in a worker. Raises `InvalidConfig` or like `view`.
        """
        log = self._log
        segments = log.segments
        view = self.view(now_ms)
        first_open = self._producer_state.transactions.first_open_offset
        return backlog_of(segments, view, log.config, now_ms, log.high_watermark, first_open, log.plugin_status)

    def excess_bytes(self, now_ms: int, running: CompactionPass | None) -> int:
        """Return the log's `excess_dirty_bytes`, counting the progress of the `running` pass. Does no I/O."""
        config = self._log.config
        segments = self._compactable(self._segments.all, config, now_ms)
        start = self._log.compacted_to if running is None else running.source.segments[-1].next_offset
        waiting = sum(segment.size for segment in segments if segment.next_offset > start)
        if running is None:
            return excess_dirty_bytes(sum(segment.size for segment in segments) - waiting, waiting, config)
        return excess_dirty_bytes(running.clean_bytes, waiting + running.remaining_bytes, config)

    def _first_timestamp(self, dirty: list[Segment], now_ms: int) -> int:
        """Return the timestamp of the first uncompacted batch.

        A producer's clock may be ahead, so the result is capped at the time of the segment's first append, if known.
        """
        if not dirty:
            return NO_TIMESTAMP
        newest_ms = dirty[0].newest_ms(now_ms, self._now_ms(), self._log.config.timestamp_tolerance_ms)
        try:
            for _, fields, _ in dirty[0].scan(dirty[0].locate(max(self._log.compacted_to, dirty[0].base_offset))):
                if fields[BASE_OFFSET] + fields[LAST_OFFSET_DELTA] >= self._log.compacted_to and fields[RECORD_COUNT]:
                    # Use the base timestamp (field 7), or the max timestamp (8) if the first record has none.
                    first = fields[7] if fields[7] >= 0 else fields[8]
                    return min(first, newest_ms, dirty[0].first_append_ms or newest_ms)
        except (Damage, CorruptLog, FileNotFoundError):
            pass  # the next compaction pass or read reports the damage
        except OSError as error:
            self._status.raise_read_error(error)
        return newest_ms

    def begin_pass(
        self,
        count: int,
        now_ms: int,
        *,
        budget: int,
        salt: bytes,
        pace: Callable[[int], None],
        keep_free: int = COMPACTION_FREE_BYTES,
        keep_tombstones: bool = False,
    ) -> CompactionPass:
        """Create a compaction pass over the oldest `count` segments of a `view`. Runs in a worker.

        `budget` is the key map's size limit in bytes, and `salt` is a random salt for its key hashes. `pace` is a
        throttling callback. `keep_free` is the disk space, in bytes, that the pass must leave free.

        Raises `LogClosed`, `CorruptLog`, `StorageFull`, `StorageFailed`, or `CompactionAborted` if fewer than `count`
        segments can still be compacted, for example because retention deleted some.
        """
        self._log.clear_pending_operation()
        # Read the state first: if a truncation follows, the old generation invalidates the pass.
        state, segments, config = self._log.saved_state, self._segments.all, self._log.config
        found = self._compactable(segments, config, now_ms)
        if not 0 < count <= len(found):
            raise CompactionAborted(f"only {len(found)} of the {count} selected segments can be compacted")
        marks = self._history.mark_ages.corrected(state.marks, now_ms, self._now_ms())
        tombstones_expired_below = 0 if keep_tombstones else expired_below(marks, config, now_ms)
        source = self._pass_source(
            segments[:count], state, tombstones_expired_below, self._protected_batches(segments[:count]), keep_free
        )
        return CompactionPass(source, budget, salt, pace)

    def _protected_batches(self, segments: tuple[Segment, ...]) -> frozenset[int]:
        """Return the base offsets of each unexpired producer's last batches before the end of `segments`.

        Compaction keeps the headers of these batches, because producer state is rebuilt from them. They are selected as
        of the end of `segments`, not of the log, because later batches may still be truncated (S8).
        """
        try:
            rows = self._producer_state.rows_before(segments, segments[-1].next_offset, self._now_ms())
        except OSError as error:
            self._status.check_usable()  # the partition may have been deleted
            self._status.fail(error, "reading producer snapshots")
        return window_base_offsets(rows)

    def save_progress(self, compaction: CompactionPass, now_ms: int) -> None:
        """Save the progress of a compaction pass once all its segments are swapped in.

        Runs in a worker. Raises `StorageFull`, `StorageFailed`.
        """
        with self._lock:
            self._status.check_usable()
            state = self._log.saved_state
            if compaction.generation != state.generation or compaction.end_offset < state.compacted_to:
                return
            # `marks` are (end offset, time) pairs that record when ranges were first compacted, for tombstone expiry.
            new_tombstones = compaction.last_tombstone >= (state.marks[-1][0] if state.marks else 0)
            marks = self._history.mark_ages.after_pass(
                state.marks,
                compaction.tombstones_expired_below,
                compaction.end_offset,
                now_ms,
                self._now_ms(),
                has_tombstones=new_tombstones,
            )
            self._log.mark_compacted(compaction.end_offset, marks)

    def may_trim(self, *, disk_full: bool = False) -> bool:
        """Return whether `plan_trim` is worth calling. Does no I/O.

        Since the last call, the log start offset must have advanced within the oldest sealed segment, or the disk
        must have filled.
        """
        oldest, start = self._segments.all[0], self._log.log_start_offset
        return (
            oldest is not self._segments.active
            and max(oldest.base_offset, self._history.trimmed_to) < start
            and self._history.trim_declined_at < (start, disk_full)
            and start < oldest.next_offset <= self._log.high_watermark
            and oldest.size >= min_reclaim_bytes(disk_full=disk_full)
        )

    def plan_trim(self, *, disk_full: bool = False) -> TrimPlan | None:
        """Return the trim of the oldest segment, or None if too little was deleted since its last one (S7).

        Runs in a worker. Raises `LogClosed`, `CorruptLog`, `StorageFailed`.
        """
        with self._lock:
            self._status.check_usable()
            if not self.may_trim(disk_full=disk_full):
                return None
            oldest = self._segments.all[0]
            source = self._pass_source((oldest,), self._log.saved_state, 0, frozenset(), RAFT_DISK_MARGIN)
            with self._status.guard("reading an index"):
                emptied = oldest.locate(max(self._history.trimmed_to, oldest.base_offset)).position
                deleted = oldest.locate(source.log_start).position - emptied
            if not worth_trimming(oldest.size, deleted, disk_full=disk_full):
                self._history.trim_declined_at = source.log_start, disk_full
                return None
            free = self._fs.disk_usage(source.directory).free
        return TrimPlan(source, deleted, max(0, oldest.size - deleted + source.min_free_bytes - free))

    def prepare_trim(self, pace: Callable[[int], None], *, disk_full: bool = False) -> PreparedSwap | None:
        """Write a copy of the oldest segment, with the batches below the log start offset emptied (S7).

        Returns None if `plan_trim` does. Runs in a worker and raises the same errors as `CompactionPass`.
        """
        self._log.clear_pending_operation()
        plan = self.plan_trim(disk_full=disk_full)
        if plan is None:
            return None
        source = plan.source
        prepared = CompactionPass(source, 0, bytes(SALT_SIZE), pace).trim(source.segments[0].size - plan.deleted_bytes)
        if prepared is None:  # nothing to empty: the segment was already trimmed before the log was opened
            self._history.trimmed_to = source.log_start
        return prepared

    def _pass_source(
        self,
        segments: tuple[Segment, ...],
        state: LogState,
        tombstones_expired_below: int,
        protected_offsets: frozenset[int],
        keep_free: int,
    ) -> PassSource:
        return PassSource(
            self._fs,
            self._log.directory,
            segments,
            state.generation,
            self._log.leader_epochs,
            self._log.compacted_to,
            self._log.log_start_offset,
            tombstones_expired_below,
            protected_offsets,
            self._producer_state.table.evicted,
            segment_limit(self._log.config),
            keep_free,
            self._log.new_segment,
            self._log.is_aborted,
        )

    def _compactable(self, segments: Sequence[Segment], config: TopicConfig, now_ms: int) -> tuple[SegmentInfo, ...]:
        infos = segment_infos(segments, now_ms, self._now_ms(), config.timestamp_tolerance_ms)
        return compactable(infos, config, now_ms, self._log.last_stable_offset)

    def _now_ms(self) -> int:
        return int(self._clock.monotonic() * 1000)
