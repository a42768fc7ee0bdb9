"""What all parts of a log share: its segments, offsets and durable state.

Threads: one owner appends (on the event loop) and parks appends while a worker changes the log; readers may come at
any time. So the list of segments is a tuple that is replaced as a whole, offsets are plain integers written last, and
whatever changes files in a worker holds `_lock`.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Sequence
from typing import NoReturn

import msgspec

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptLog, LogClosed, OffsetOutOfRange, StorageFailed
from flyq.model.topic_config import TopicConfig
from flyq.storage.files.failures import is_full, storage_error
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import RecoveryPoint, RecoveryReport, SegmentInfo
from flyq.storage.log.log_state import LogState, write_state
from flyq.storage.producers.snapshot import restore
from flyq.storage.producers.state import ProducerTable
from flyq.storage.segment.epochs import LeaderEpochCache
from flyq.storage.segment.index_strategy import choice_of_log
from flyq.storage.segment.segment import Segment

HINTS = 64
"""Read positions remembered for sequential readers."""


class LogCore:
    """State and small helpers; see `log.Log`."""

    def __init__(
        self,
        fs: FileSystem,
        folder: str,
        identity: PartitionIdentity,
        config: TopicConfig,
        clock: Clock,
        cache: FileCache,
        epochs: LeaderEpochCache,
        state: LogState,
        segments: tuple[Segment, ...],
        report: RecoveryReport,
        producers: ProducerTable,
    ) -> None:
        self.folder = folder
        self.identity = identity
        self.config = config
        self.leader_epochs = epochs
        self.report = report
        self.producers = producers
        """A function of the log (P2). It changes with the log, under the same rules of threads."""
        self._fs = fs
        self._clock = clock
        self._cache = cache
        self._choice = choice_of_log(config, identity.partition)
        self._to_rebuild: dict[int, str] = {}
        self._stale_since_ms = clock.wall_ms()
        self._index_built_ms = -1
        self._snapshots_from = -1
        """No producer snapshot is left below it."""
        self._state = state
        self._segments = segments
        self._active = segments[-1]
        self._end = self._flushed = self._active.next_offset
        self._start = state.log_start_offset
        self._high_watermark = state.high_watermark
        self._high_watermark_epoch = state.high_watermark_epoch
        self._sealed_bytes = sum(segment.size for segment in segments[:-1])
        self._deleted: list[tuple[Segment, int]] = []
        self._lock = threading.RLock()
        self._closed = False
        self._failure: StorageFailed | None = None
        self._forget_hints()

    # -- what everybody may ask ---------------------------------------------------------------------------------

    @property
    def log_start_offset(self) -> int:
        """The first offset that can be read."""
        return self._start

    @property
    def log_end_offset(self) -> int:
        """The offset of the next record."""
        return self._end

    @property
    def flushed_offset(self) -> int:
        """Everything below is on the disk (FLO)."""
        return self._flushed

    @property
    def high_watermark(self) -> int:
        """Consumers read below it. Setting a lower value does nothing; one beyond the end is refused (I7)."""
        return self._high_watermark

    @high_watermark.setter
    def high_watermark(self, value: int) -> None:
        if value > self._end:
            raise OffsetOutOfRange(f"a high watermark of {value} is beyond the log's end {self._end}")
        if value > self._high_watermark:
            self._high_watermark = value
            self._high_watermark_epoch = max(self.leader_epochs.latest, 0)

    def raise_high_watermark(self, value: int, learned_in: int) -> None:
        """Raise it to `value`, which the leader epoch `learned_in` told (F5), though no record of it be here. A lower
        value does nothing; one beyond the end is refused (I7)."""
        if value > self._end:
            raise OffsetOutOfRange(f"a high watermark of {value} is beyond the log's end {self._end}")
        if value > self._high_watermark:
            self._high_watermark = value
            self._high_watermark_epoch = learned_in

    @property
    def high_watermark_epoch(self) -> int:
        """Leader epoch in which the high watermark was last raised (F5)."""
        return self._high_watermark_epoch

    @property
    def start_learned(self) -> int:
        """Leader epoch in which the log's start was last raised (F5); 0 = not known."""
        return self._state.start_learned

    @property
    def tombstone_horizon(self) -> int:
        """Highest offset below which tombstones have been removed (S8)."""
        return self._state.tombstone_horizon

    @property
    def restarted_for(self) -> tuple[int, int]:
        """(leader epoch, generation) for which this copy was last begun anew (F6); (-1, 0) = never."""
        return self._state.restart_epoch, self._state.restart_generation

    @property
    def size_bytes(self) -> int:
        """Bytes of all segments' log files."""
        return self._sealed_bytes + self._active.size

    @property
    def segments(self) -> tuple[SegmentInfo, ...]:
        """All segments, oldest first; the last one is active."""
        now_ms = self._clock.wall_ms()
        return tuple(segment.info_at(now_ms) for segment in self._segments)

    @property
    def recovery_point(self) -> RecoveryPoint:
        """What the broker should remember of this log outside its folder. May be asked while a worker truncates: the
        generation is read first and raised last, so that a point of it never says too much."""
        generation = self._state.generation
        return RecoveryPoint(self._flushed, self._high_watermark, self._high_watermark_epoch, generation)

    @property
    def closed(self) -> bool:
        """Was the log closed or deleted?"""
        return self._closed

    def producer_rows(self, start_offset: int) -> Sequence[tuple[int, int, int, bytes]]:
        """Worker, unless `start_offset` is the log's end: what a copy of this log that starts at this batch must know
        of its producers beforehand (F6); see `reset_to`. It is what stood there, not what is left of it in newer
        windows: the batches behind may be cut yet. Raises `StorageFailed`, `CorruptLog`."""
        now_ms = self._now_ms()
        if start_offset >= self._end:
            return self.producers.rows(now_ms)
        with self._lock:
            self._check_usable()
            try:
                found = restore(self._fs, self.folder, self._segments, start_offset, now_ms, [])
            except OSError as error:
                self._fail(error, "reading producer snapshots")
        return self.producers.rows_then(found, now_ms)

    def subfolder(self, name: str) -> str:
        """Worker: the folder `name` in the log's own, made if need be; what is in it is no part of the log. Never made
        once the log was closed or deleted: another one may have the place. Raises `LogClosed`, `StorageFailed`,
        `OSError`."""
        with self._lock:
            self._check_usable()
            path = f"{self.folder}/{name}"
            if not self._fs.is_dir(path):
                self._fs.make_dirs(path)
            return path

    def expire_producers(self) -> int:
        """Forget producers that were idle for too long (P4); returns how many. Call it where appends are called, and
        not while a worker changes the log."""
        return self.producers.expire(self._now_ms())

    def mark_flushed(self, end: int) -> None:
        """The owner learned that everything below `end` is on the disk. Never while a worker truncates or resets."""
        if end > self._flushed:
            self._flushed = min(end, self._end)

    # -- for the other parts ------------------------------------------------------------------------------------

    def _now_ms(self) -> int:
        """Milliseconds of a clock that never goes back: producers expire by it (P4)."""
        return int(self._clock.monotonic() * 1000)

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._closed:
            raise LogClosed(f"the log of {self.identity.topic_partition} is closed")

    def _fail(self, error: OSError, what: str, *, fatal: bool = False) -> NoReturn:
        """Raise what `error` means; after anything but a full disk the log accepts nothing more (S3). `fatal`: a full
        disk neither, because a step was left half done; opening the log again finishes it."""
        problem = storage_error(error, f"{what} of {self.identity.topic_partition}")
        if fatal or not is_full(error):
            problem = self._failure = StorageFailed(problem.message)
        raise problem from error

    def _read_failed(self, error: OSError) -> NoReturn:
        """Raise `CorruptLog` for bytes that the disk does not give back, else `StorageFailed`; the log goes on."""
        if error.errno == errno.EIO:
            reason = f"the disk cannot read it: {error}"
            raise CorruptLog(
                f"the log in {self.folder} is damaged: {reason}", {"folder": self.folder, "reason": reason}
            ) from error
        raise StorageFailed(f"reading {self.identity.topic_partition} failed: {error}") from error

    def _sync_active(self, *, always: bool = False) -> None:
        """fsync the active segment; any error at all means that the log cannot be trusted (S3)."""
        try:
            self._active.sync(always=always)
        except OSError as error:
            self._failure = StorageFailed(
                f"flushing {self._active.path} failed: {error}; the broker must stop, check the disk"
            )
            raise self._failure from error

    def _save(self, state: LogState) -> None:
        """Make `state` durable, then current. Raises `OSError`."""
        write_state(self._fs, self.folder, state)
        self._state = state

    def _present_state(self) -> LogState:
        return msgspec.structs.replace(
            self._state,
            log_start_offset=self._start,
            recovery_offset=self._flushed,
            high_watermark=self._high_watermark,
            high_watermark_epoch=self._high_watermark_epoch,
            active_base=self._active.base_offset,
            active_since_ms=self._active.since_ms,
        )

    def _set_segments(self, segments: tuple[Segment, ...]) -> None:
        """Readers see the new list from now on."""
        self._active = segments[-1]
        self._sealed_bytes = sum(segment.size for segment in segments[:-1])
        self._segments = segments

    def _new_segment(self, base_offset: int) -> Segment:
        return Segment.new_active(self._fs, self._cache, self.folder, base_offset, self._choice)

    def _forget_hints(self) -> None:
        self._hints: list[tuple[int, Segment, int] | None] = [None] * HINTS
