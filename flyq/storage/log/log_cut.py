"""Truncation and reset: what a log loses at its end, or altogether.

Either is first written to the state file and then done, by who began it or by the next start; so no order of unlinks
that a power cut may reach can leave a gap. A full disk refuses a cut before that, and nothing has changed. If only the
notes that come after it find no room, the cut stands, and they are made up for before anything is appended.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, OffsetOutOfRange
from flyq.storage.compaction.swap import SWAP_SUFFIX
from flyq.storage.files.failures import is_full
from flyq.storage.log.log_core import LogCore
from flyq.storage.log.log_state import NOTHING, RESET, TRUNCATE, LogState, read_state
from flyq.storage.producers.snapshot import (
    RESET_FILE,
    SNAPSHOT_SUFFIX,
    Rows,
    drop_snapshots,
    finish_reset_snapshot,
    prepare_reset,
    restore,
)
from flyq.storage.producers.state import ProducerTable
from flyq.storage.segment.active_index import ActiveIndex
from flyq.storage.segment.epochs import EpochEntry
from flyq.storage.segment.refill import refill
from flyq.storage.segment.sealed_index import IndexDamaged
from flyq.storage.segment.segment import DELETED_SUFFIX, SEGMENT_SUFFIXES, Segment, corrupt

CUTS = frozenset((TRUNCATE, RESET))
"""Steps that must not be pending in the state file when something is appended."""


class LogCut(LogCore):
    """See `log.Log`."""

    def truncate_to(self, offset: int, *, below_high_watermark: bool = False) -> None:
        """Worker, appends parked: drop everything from the start of the batch that holds `offset` on (F5); durable
        when it returns. Nothing happens at or beyond the end. Raises `OffsetOutOfRange` below the log's start, and
        below the high watermark unless told so (I8; M5 has the one exception); `StorageFull` (nothing has changed),
        `StorageFailed`, `CorruptLog`."""
        with self._lock:
            self._check_usable()
            if offset >= self._end:
                return
            if offset < self._start:
                raise OffsetOutOfRange(f"cannot truncate to {offset}, the log starts at {self._start}")
            index = max(i for i, segment in enumerate(self._segments) if segment.base_offset <= offset)
            kept, dropped = self._segments[:index], self._segments[index:]
            try:
                fresh = self._shortened(dropped[0], offset)
                if fresh.next_offset < self._high_watermark and not below_high_watermark:
                    raise OffsetOutOfRange(
                        f"cutting at {fresh.next_offset} is below the high watermark {self._high_watermark} (I8)"
                    )
                now_ms = self._now_ms()
                producers = restore(self._fs, self.folder, (*kept, dropped[0]), fresh.next_offset, now_ms, [])
                self._truncate(kept, dropped, fresh, producers)
            except OSError as error:
                self._fail(error, "truncating", fatal=True)

    def _shortened(self, segment: Segment, offset: int) -> Segment:
        """What `segment` will be when it ends before the batch that holds `offset`; nothing is changed."""
        fresh = self._new_segment(segment.base_offset)
        fresh.since_ms, fresh.written_ms = segment.since_ms, segment.written_ms
        if segment.index.tag == fresh.index.tag and isinstance(fresh.index, ActiveIndex):
            with contextlib.suppress(IndexDamaged):  # then it is built from the log
                fresh.index.load(*segment.index.raw(), below=offset - segment.base_offset - 1)
        damage = refill(fresh, segment.file(), segment.size, verify=False, below=offset)
        if damage is not None:
            raise corrupt(segment, damage.offset, str(damage))
        return fresh

    def _truncate(
        self, kept: tuple[Segment, ...], dropped: tuple[Segment, ...], fresh: Segment, producers: ProducerTable
    ) -> None:
        offset = fresh.next_offset
        start = min(self._start, offset)  # less only if the start is inside the batch that goes (L10)
        state = msgspec.structs.replace(
            self._present_state(),
            log_start_offset=start,
            recovery_offset=min(self._flushed, offset),
            high_watermark=min(self._high_watermark, offset),
            generation=self._state.generation + 1,
            pending=TRUNCATE,
            pending_offset=offset,
            compacted_to=min(self._state.compacted_to, offset),
            marks=tuple(mark for mark in self._state.marks if mark[0] <= offset),
        )
        self._decide(state, offset, "truncating")
        self._start, self._end = start, offset
        self.producers = producers
        self._set_segments((*kept, fresh))
        for segment in dropped:
            segment.retire()
        self._forget_hints()
        drop_snapshots(self._fs, self.folder, above=offset)
        drop_files(self._fs, self.folder, [segment.stem for segment in dropped[1:]], [fresh.stem])
        file = fresh.open_after_cut(fresh.size)
        file.sync()
        fresh.mark_synced()
        self._flushed = offset
        with _room_can_wait():
            self.leader_epochs.forget_beyond(offset)
        with _room_can_wait():
            self._finish_cut()

    def reset_to(
        self,
        offset: int,
        *,
        previous_epoch: int = -1,
        learned_in: int = 0,
        horizon: int = 0,
        restarted_for: tuple[int, int] = (-1, 0),
        producers: Rows = (),
    ) -> None:
        """Worker, appends parked: drop everything and start empty at `offset` (F6, L10), durably. `previous_epoch`
        is the epoch of record `offset - 1` if it is known; `learned_in` the leader epoch that asks for it, whose
        tombstone horizon is taken over; `producers` the leader's `producer_rows(offset)`. Raises `StorageFull` (nothing
        has changed), `StorageFailed`; `ValueError` for rows that cannot be."""
        if offset < 0:
            raise OffsetOutOfRange(f"a log cannot start at {offset}")
        with self._lock:
            self._check_usable()
            state = msgspec.structs.replace(
                reset_state(self._present_state(), offset, previous_epoch),
                high_watermark_epoch=max(previous_epoch, learned_in, 0),
                start_learned=learned_in,
                tombstone_horizon=horizon,
                restart_epoch=restarted_for[0],
                restart_generation=restarted_for[1],
            )
            table = ProducerTable()
            table.load(producers, self._now_ms())
            try:
                self._finish_cut()  # it may need the file that is written next
                prepare_reset(self._fs, self.folder, offset, producers)
            except OSError as error:
                self._fail(error, "resetting")
            self._decide(state, offset, "resetting")
            try:
                self._reset(state, offset, table)
            except OSError as error:
                self._fail(error, "resetting", fatal=True)

    def _reset(self, state: LogState, offset: int, producers: ProducerTable) -> None:
        for segment in (*self._segments, *(segment for segment, _ in self._deleted)):
            segment.retire()
        self._deleted.clear()
        self._start = self._end = self._flushed = self._high_watermark = offset
        self._high_watermark_epoch = state.high_watermark_epoch
        self._set_segments((self._new_segment(offset),))
        self._forget_hints()
        self.producers = producers
        finish_reset(self._fs, self.folder)
        with _room_can_wait():
            self.leader_epochs.replace(reset_epochs(state))
        with _room_can_wait():
            self._finish_cut()

    # -- how a cut begins and ends ------------------------------------------------------------------------------

    def _decide(self, state: LogState, offset: int, what: str) -> None:
        """From now on a change is finished whatever happens; what stands above `offset` counts no more. A full disk
        refuses it here, and nothing has changed: raises `StorageFull`."""
        flushed, watermark = self._flushed, self._high_watermark
        self._flushed, self._high_watermark = min(flushed, offset), min(watermark, offset)
        try:
            self._save(state)
        except OSError as error:
            if not (is_full(error) and self._stands()):
                self._fail(error, what, fatal=True)
            self._flushed, self._high_watermark = flushed, watermark
            self._fail(error, what)

    def _stands(self) -> bool:
        """Is the state on the disk still one from before the change, which would be finished one day else? Every cut
        raises the generation; other fields may differ: after a start, memory has the checkpoint's high watermark."""
        try:
            return read_state(self._fs, self.folder).generation == self._state.generation
        except (OSError, CorruptState):
            return False

    def _finish_cut(self) -> None:
        """Note that the last cut is done; before that, make what a reset needs: an empty segment and its producers.
        Until then a start would cut again, and take what was appended since. May be repeated. Raises `OSError`."""
        pending, active = self._state.pending, self._active
        if pending not in CUTS:
            return
        if pending == RESET:
            if not self._fs.exists(active.path):
                active.create_file()
            finish_reset_snapshot(self._fs, self.folder, active.base_offset, self._now_ms())
            self._fs.sync_dir(self.folder)
        self._save(msgspec.structs.replace(self._present_state(), pending=NOTHING))
        if pending == RESET:
            self._fs.unlink(f"{self.folder}/{RESET_FILE}")


@contextlib.contextmanager
def _room_can_wait() -> Iterator[None]:
    """A full disk is no failure of what is done here: it is made up for before the next append."""
    try:
        yield
    except OSError as error:
        if not is_full(error):
            raise


def drop_files(fs: FileSystem, folder: str, segments: list[str], indexes: list[str]) -> None:
    """Unlink the files of `segments` (stems) and only the index files of `indexes`, durably."""
    for stem in segments:
        for suffix in SEGMENT_SUFFIXES:
            fs.unlink(stem + suffix)
    for stem in indexes:
        for suffix in SEGMENT_SUFFIXES[1:]:
            fs.unlink(stem + suffix)
    fs.sync_dir(folder)


def finish_reset(fs: FileSystem, folder: str) -> None:
    """Remove every file of every segment, deleted ones included, and the producer snapshots, durably."""
    suffixes = (*SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX)
    endings = tuple(suffix + end for suffix in suffixes for end in ("", DELETED_SUFFIX, ".tmp", SWAP_SUFFIX))
    for name in fs.list_dir(folder):
        if name.endswith(endings) and name != RESET_FILE:
            fs.unlink(f"{folder}/{name}")
    fs.sync_dir(folder)


def reset_state(state: LogState, offset: int, previous_epoch: int) -> LogState:
    """The state of a log that is being reset to `offset`."""
    return LogState(
        log_start_offset=offset,
        start_epoch=previous_epoch,
        recovery_offset=offset,
        high_watermark=offset,
        high_watermark_epoch=max(previous_epoch, 0),
        generation=state.generation + 1,
        active_base=offset,
        pending=RESET,
        pending_offset=offset,
    )


def reset_epochs(state: LogState) -> tuple[EpochEntry, ...]:
    """Epoch entries of an empty log: the epoch before its start, if known."""
    if state.start_epoch < 0 or state.log_start_offset == 0:
        return ()
    return (EpochEntry(state.start_epoch, state.log_start_offset - 1),)
