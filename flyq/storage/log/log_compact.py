"""Compaction of a log: what there is to do, and putting in place what a pass wrote (S8)."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import msgspec

from flyq.model.errors import CorruptLog
from flyq.model.limits import MIB
from flyq.model.topic_config import FOREVER
from flyq.storage.compaction.backlog import CompactionBacklog, outlook_of
from flyq.storage.compaction.cleaner import Abandoned, CompactionPass, PassSource, Prepared
from flyq.storage.compaction.strategy import CompactionView, compactable, expired_below, marks_after
from flyq.storage.compaction.swap import drop_swap_files, put_in_place
from flyq.storage.files.failures import is_full
from flyq.storage.files.log_types import NO_TIMESTAMP
from flyq.storage.log.log_cut import LogCut
from flyq.storage.log.log_state import NOTHING, SWAP, read_state
from flyq.storage.producers.snapshot import restore
from flyq.storage.producers.state import ProducerTable, windows
from flyq.storage.segment.scan import BASE, COUNT, DELTA, Damage
from flyq.storage.segment.segment import Segment

KEEP_FREE = 64 * MIB
"""Bytes that a pass leaves on the disk for those who append."""


class LogCompact(LogCut):
    """See `log.Log`."""

    @property
    def compacted_to(self) -> int:
        """A pass has seen everything below."""
        return self._state.compacted_to

    def compaction_view(self, now_ms: int) -> CompactionView:
        """Worker: what the choice needs to know. Raises `LogClosed`, `CorruptLog`, `StorageFailed`."""
        self._check_usable()
        segments, state = self._segments, self._state
        found = compactable(
            [segment.info_at(now_ms) for segment in segments], self.config, now_ms, self._high_watermark
        )
        dirty = [segment for segment in segments[: len(found)] if segment.next_offset > self.compacted_to]
        due = bool(found) and expired_below(state.marks, self.config, now_ms) > 0
        since = self._first_timestamp(dirty, now_ms) if self.config.max_compaction_lag_ms != FOREVER else NO_TIMESTAMP
        return CompactionView(found, self.compacted_to, since, due)

    def compaction_outlook(self, now_ms: int) -> CompactionBacklog:
        """Worker: what a pass could do now, and what it must leave. Raises `InvalidConfig`, and as the view."""
        segments = self.segments
        return outlook_of(segments, self.compaction_view(now_ms), self.config, now_ms, self._high_watermark)

    def _first_timestamp(self, dirty: list[Segment], now_ms: int) -> int:
        """That of the first batch that no pass has seen, capped by broker time."""
        if not dirty:
            return NO_TIMESTAMP
        try:
            for _, fields, _ in dirty[0].scan(dirty[0].locate(max(self.compacted_to, dirty[0].base_offset))):
                if fields[BASE] + fields[DELTA] >= self.compacted_to and fields[COUNT]:
                    return min(fields[7], dirty[0].since_ms or dirty[0].newest_ms(now_ms))
        except (Damage, CorruptLog, FileNotFoundError):
            pass  # whoever compacts, or reads, meets it
        except OSError as error:
            self._read_failed(error)
        return dirty[0].newest_ms(now_ms)

    def begin_compaction(
        self,
        count: int,
        now_ms: int,
        *,
        budget: int,
        salt: bytes,
        pace: Callable[[int], None],
        keep_free: int = KEEP_FREE,
    ) -> CompactionPass:
        """Worker: a pass over the oldest `count` segments of a `compaction_view`. `salt` is random. Raises `LogClosed`,
        `CorruptLog`, `StorageFull`, `StorageFailed`; `Abandoned` if retention has left fewer since."""
        self._settle_last_swap()
        segments, state, config = self._segments, self._state, self.config
        found = compactable([segment.info_at(now_ms) for segment in segments], config, now_ms, self._high_watermark)
        if not 0 < count <= len(found):
            raise Abandoned(f"{len(found)} segments may be compacted, not {count}")
        return CompactionPass(
            PassSource(
                self._fs,
                self.folder,
                segments[:count],
                state.generation,
                self.leader_epochs,
                self.compacted_to,
                self._start,
                expired_below(state.marks, config, now_ms),
                self._protected(segments[:count]),
                self.producers.evicted,
                config.segment_bytes,
                keep_free,
                self._new_segment,
            ),
            budget,
            salt,
            pace,
        )

    def _settle_last_swap(self) -> None:
        """A full disk may have kept the state from saying that the last swap, or cut, is done: then a start would do it
        again, and must not find what a new pass has only begun to write."""
        with self._lock:
            self._check_usable()
            try:
                self._finish_cut()
                if self._state.pending == SWAP:
                    self._save(msgspec.structs.replace(self._present_state(), pending=NOTHING, pending_offset=0))
            except OSError as error:
                self._fail(error, "finishing a swap")

    def _protected(self, segments: tuple[Segment, ...]) -> frozenset[int]:
        """Base offsets of the last batches, before the end of `segments`, of every producer that is remembered. Of its
        last batches below this or any later high watermark, those that lie in these segments are among them."""
        now_ms = self._now_ms()
        table: ProducerTable
        try:
            table = restore(self._fs, self.folder, segments, segments[-1].next_offset, now_ms, [])
        except OSError as error:
            self._check_usable()  # the folder may be gone with the partition
            self._fail(error, "reading producer snapshots")
        return windows(self.producers.rows_then(table, now_ms))

    def swap(self, prepared: Prepared) -> bool:
        """Worker, appends parked: put a compacted segment in the place of its sources, durably; readers of those finish
        on them. False, and nothing has changed, when the log is not the one any more that was compacted. Raises
        `StorageFull` (nothing has changed), `StorageFailed`, `LogClosed`."""
        with self._lock:
            prepared.swapped = False
            self._check_usable()
            at = self._place_of(prepared)
            if at < 0:
                self._drop(prepared)
                return False
            self._promise(prepared)
            segments, fresh = self._segments, prepared.segment
            fresh.written_ms = max(segment.written_ms for segment in prepared.sources)
            self._set_segments((*segments[:at], fresh, *segments[at + len(prepared.sources) :]))
            for segment in prepared.sources:
                segment.retire()
            self._forget_hints()
            try:
                put_in_place(self._fs, self.folder, fresh.base_offset, fresh.next_offset)
                fresh.swapped_in()
                self._swap_is_done()
            except OSError as error:
                self._fail(error, "swapping in a compacted segment", fatal=True)
            prepared.swapped = True
            return True

    def _place_of(self, prepared: Prepared) -> int:
        """Where the sources stand among the segments, -1 = not all of them do any more."""
        sources, segments = prepared.sources, self._segments
        if prepared.generation != self._state.generation or sources[-1].next_offset > self._high_watermark:
            return -1
        at = next((i for i, segment in enumerate(segments) if segment is sources[0]), -1)
        return at if at >= 0 and segments[at : at + len(sources)] == sources else -1

    def _promise(self, prepared: Prepared) -> None:
        """From here on the swap is finished, whatever happens. The high watermark that is saved with it covers the
        compacted part (S4), and the horizon is durable before it (S8). Raises as `swap`."""
        state = msgspec.structs.replace(
            self._present_state(),
            pending=SWAP,
            swap_base=prepared.segment.base_offset,
            pending_offset=prepared.segment.next_offset,
            tombstone_horizon=max(self._state.tombstone_horizon, prepared.horizon),
        )
        try:
            self._save(state)
        except OSError as error:
            # once the file may say so, its word is kept: by the next start
            promised = not is_full(error) or read_state(self._fs, self.folder).pending == SWAP
            if not promised:
                self._drop(prepared)
            self._fail(error, "swapping in a compacted segment", fatal=promised)

    def _drop(self, prepared: Prepared) -> None:
        """Nobody needs what it wrote."""
        with contextlib.suppress(OSError):  # else the next start does it
            drop_swap_files(self._fs, prepared.segment.stem)

    def _swap_is_done(self) -> None:
        try:
            self._save(msgspec.structs.replace(self._present_state(), pending=NOTHING, pending_offset=0, swap_base=0))
        except OSError as error:
            if not is_full(error):  # else the next start finds nothing left to do
                raise

    def compacted(self, done: CompactionPass, now_ms: int) -> None:
        """Worker: a pass is over, and all that it wrote is in place. Raises `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._check_usable()
            state = self._state
            if done.generation != state.generation or done.below < state.compacted_to:
                return
            fresh_tombstones = done.last_tombstone >= (state.marks[-1][0] if state.marks else 0)
            marks = marks_after(state.marks, done.expired, done.below, now_ms, has_tombstones=fresh_tombstones)
            try:
                self._save(msgspec.structs.replace(self._present_state(), compacted_to=done.below, marks=marks))
            except OSError as error:
                self._fail(error, "writing what was compacted")
