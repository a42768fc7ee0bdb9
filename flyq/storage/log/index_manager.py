"""Tracks, rebuilds and verifies the offset and time indexes of a log while it is online."""

from __future__ import annotations

import threading

from flyq.host.clock import Clock
from flyq.model.errors import (
    CorruptLog,
)
from flyq.storage.files.failures import is_full
from flyq.storage.files.log_types import (
    IndexGap,
    IndexState,
)
from flyq.storage.log.segments import LogSegments
from flyq.storage.log.status import LogStatus
from flyq.storage.segment.index_strategy import Wants
from flyq.storage.segment.sealed_index import SealedIndex
from flyq.storage.segment.segment import (
    Segment,
)
from flyq.storage.segment.verification import index_fault

_REBUILD_REQUESTED = "a rebuild was requested"


class IndexManager:
    """Owns the index strategy and the pending rebuilds. `lock` is the log's lock.

    A strategy is a pair: the tag that identifies it in an index, and a predicate that decides which batches get an
    index entry. An index is stale if it needs to be rebuilt; see `stale_reason`.
    """

    def __init__(
        self, segments: LogSegments, status: LogStatus, lock: threading.RLock, clock: Clock, strategy: tuple[str, Wants]
    ) -> None:
        self.strategy = strategy
        self._segments = segments
        self._status = status
        self._lock = lock
        self._clock = clock
        self._to_rebuild: dict[int, str] = {}
        self._stale_since_ms = clock.wall_ms()
        self._index_built_ms = -1

    def set_strategy(self, strategy: tuple[str, Wants]) -> None:
        """Switch to `strategy`. Indexes that were built with another tag become stale. The caller holds the lock."""
        if strategy[0] != self.strategy[0]:
            self._stale_since_ms = self._clock.wall_ms()
        self.strategy = strategy

    def write_journal(self, min_entries: int) -> None:
        """Append pending index entries to the active segment's index files, if there are at least `min_entries`.

        A full disk is ignored: the entries stay in memory, and recovery rebuilds them after a crash.
        """
        active = self._segments.active
        if active.journal is None or active.pending_entries < min_entries:
            return
        try:
            active.write_journal()
        except OSError as error:
            if not is_full(error):
                self._status.fail(error, "writing the index")

    def stale_segments(self) -> int:
        """Count the sealed segments whose index `reindex_step` has yet to rebuild."""
        return sum(bool(self.stale_reason(segment)) for segment in self._segments.all[:-1])

    def _gaps(self) -> list[IndexGap]:
        """List the segments with a stale index, including the active one."""
        return [
            IndexGap(segment.base_offset, segment.next_offset, segment.size, reason)
            for segment in self._segments.all
            if (reason := self.stale_reason(segment))
        ]

    def stale_reason(self, segment: Segment) -> str:
        if segment.sealed and (reason := self._to_rebuild.get(segment.base_offset)):
            return reason
        if segment.index.tag != self.strategy[0]:
            return f"built with {segment.index.tag}, but the topic uses {self.strategy[0]}"
        if segment.sealed and not isinstance(segment.index, SealedIndex):
            return "the index files could not be written; the index is in memory only"
        return ""

    def index_state(self) -> IndexState:
        """Report which segments have a stale index, and since when. Does no I/O."""
        gaps = tuple(self._gaps())
        to_build = sum([gap.base_offset < self._segments.active.base_offset for gap in gaps])
        since_ms = self._stale_since_ms if gaps else -1
        return IndexState(self.strategy[0], gaps, to_build, since_ms, self._index_built_ms)

    def rebuild_indexes(self) -> int:
        """Schedule the indexes of all sealed segments for `reindex_step`, and return the number of segments."""
        with self._lock:
            self._status.check_usable()
            sealed = self._segments.all[:-1]
            self._schedule_rebuilds(dict.fromkeys([segment.base_offset for segment in sealed], _REBUILD_REQUESTED))
            return len(sealed)

    def _schedule_rebuilds(self, reasons: dict[int, str]) -> None:
        """Schedule rebuilds. `reasons` maps base offsets of sealed segments to reasons. The caller holds the lock."""
        if reasons and not self._gaps():
            self._stale_since_ms = self._clock.wall_ms()
        self._to_rebuild |= reasons

    def reindex_step(self, max_segments: int = 1) -> bool:
        """Rebuild the indexes of up to `max_segments` stale sealed segments, and return whether more remain.

        Runs in a worker. Reads use the old index until the new one is installed. Raises `CorruptLog`, `StorageFailed`.
        """
        with self._lock:
            self._status.check_usable()
            strategy = self.strategy
            stale = [segment for segment in self._segments.all[:-1] if self.stale_reason(segment)]
            stale_bases = {segment.base_offset for segment in stale}
            self._to_rebuild = {base: reason for base, reason in self._to_rebuild.items() if base in stale_bases}
        with self._status.guard("rebuilding an index"):
            for segment in stale[:max_segments]:
                self._reindex(segment, strategy)
        return len(stale) > max_segments

    def _reindex(self, segment: Segment, strategy: tuple[str, Wants]) -> None:
        """Rebuild one index. The slow scan runs without the lock, which flushes also need."""
        try:
            rebuilt = segment.build_index(strategy)
        except (CorruptLog, FileNotFoundError):
            if segment in self._segments.all:
                raise
            return
        with self._lock:
            if segment in self._segments.all and not self._status.closed:
                segment.install_index(rebuilt)
                self._to_rebuild.pop(segment.base_offset, None)
                self._index_built_ms = self._clock.wall_ms()

    def verify_indexes(self, offset: int, max_bytes: int) -> tuple[list[IndexGap], int]:
        """Check indexes against their segments, and schedule rebuilds for faulty indexes of sealed segments.

        Runs in a worker. Starts at the segment that contains `offset` and covers up to `max_bytes` of log, but at least
        one segment. Returns the faults and the offset to resume at, which is -1 at the end of the log. Raises
        `StorageFailed`, `LogClosed`, or `CorruptLog` if the log itself is damaged.
        """
        with self._lock:
            self._status.check_usable()
            segments = [segment for segment in self._segments.all if segment.next_offset > offset]
        found: list[IndexGap] = []
        size = 0
        with self._status.guard("checking an index"):
            for number, segment in enumerate(segments):
                if number and size + segment.size > max_bytes:
                    return found, segment.base_offset
                size += segment.size
                if reason := self._fault(segment):
                    found.append(IndexGap(segment.base_offset, segment.next_offset, segment.size, reason))
                    with self._lock:
                        if segment in self._segments.all[:-1]:
                            self._schedule_rebuilds({segment.base_offset: reason})
        return found, -1

    def _fault(self, segment: Segment) -> str:
        try:
            return index_fault(segment)
        except (CorruptLog, FileNotFoundError):
            if segment in self._segments.all:
                raise
            return ""  # the segment was deleted or compacted during the check
