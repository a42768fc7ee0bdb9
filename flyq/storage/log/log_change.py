"""What a log gives up at its beginning: its start moves, old segments are deleted."""

from __future__ import annotations

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import OffsetOutOfRange
from flyq.storage.files.failures import is_full
from flyq.storage.files.log_types import DeletedSegments
from flyq.storage.log.log_core import LogCore
from flyq.storage.segment.segment import DELETED_SUFFIX, SEGMENT_SUFFIXES


class LogChange(LogCore):
    """See `log.Log`."""

    def advance_log_start(self, offset: int, learned_in: int = 0) -> None:
        """Worker: readers start at `offset` from now on, durably (L10); whole segments below it can be deleted.
        `learned_in` is the leader epoch that asks for it (F5). A lower offset than now does nothing. Raises
        `OffsetOutOfRange` beyond the end, `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._check_usable()
            if offset > self._end:
                raise OffsetOutOfRange(f"the log ends at {self._end}, it cannot start at {offset}")
            if offset <= self._start:
                return
            if offset > self._flushed:
                end = self._end
                self._sync_active()  # or a power cut could leave a log that ends before its start
                self._flushed = end
            try:
                self._raise_start(offset, learned_in)
            except OSError as error:
                self._fail(error, "moving the log's start")

    def _raise_start(self, offset: int, learned_in: int) -> None:
        epoch = self.leader_epochs.epoch_at(offset - 1)
        watermark = max(self._high_watermark, offset)
        self._save(
            msgspec.structs.replace(
                self._present_state(),
                log_start_offset=offset,
                start_epoch=epoch,
                high_watermark=watermark,
                start_learned=max(self._state.start_learned, learned_in),
            )
        )
        self._start = offset
        if offset > self._high_watermark:  # not `watermark`: the owner may have raised it since that was read (I7)
            self._high_watermark = offset
        try:
            self.leader_epochs.cut_start(offset)
        except OSError as error:
            if not is_full(error):  # else the old entries stay; they are right too
                raise

    def raise_tombstone_horizon(self, offset: int) -> None:
        """Worker: tombstones below `offset` are about to be removed: durable before the swap (S8). A lower offset
        does nothing. Raises `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._check_usable()
            if offset <= self._state.tombstone_horizon:
                return
            try:
                self._save(msgspec.structs.replace(self._present_state(), tombstone_horizon=offset))
            except OSError as error:
                self._fail(error, "raising the tombstone horizon")

    @property
    def start_epoch(self) -> int:
        """Epoch of the record before the log's start (L10), -1 if it is not known."""
        return self._state.start_epoch

    def deletable_segments(self) -> int:
        """Sealed segments that lie wholly below the log's start."""
        return sum(segment.next_offset <= self._start for segment in self._segments[:-1])

    def delete_segments(self, count: int) -> DeletedSegments:
        """Worker: take the oldest `count` sealed segments (never the active one) out of the log: the log's start is
        raised durably, then their files are renamed; `purge_deleted` unlinks them later. Readers that hold them
        finish. Raises `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._check_usable()
            count = max(0, min(count, len(self._segments) - 1))
            gone, kept = self._segments[:count], self._segments[count:]
            if not gone:
                return DeletedSegments(0, 0, self._start)
            try:
                if kept[0].base_offset > self._start:
                    self._raise_start(kept[0].base_offset, max(self.leader_epochs.latest, 0))
                self._set_segments(kept)
                now = self._clock.wall_ms()
                for segment in gone:
                    mark_deleted(self._fs, segment.stem)
                    segment.suffix += DELETED_SUFFIX
                    self._deleted.append((segment, now))
                self._fs.sync_dir(self.folder)
            except OSError as error:
                self._fail(error, "deleting segments")
            return DeletedSegments(count, sum(segment.size for segment in gone), self._start)

    @property
    def has_deleted(self) -> bool:
        """Are there deleted segments whose files `purge_deleted` has yet to unlink?"""
        return bool(self._deleted)

    def purge_deleted(self, now_ms: int) -> int:
        """Worker: unlink the files of segments deleted `file.delete.delay.ms` ago; returns the bytes given free.
        Raises `StorageFailed`."""
        with self._lock:
            self._check_usable()
            freed = 0
            try:
                while self._deleted and now_ms - self._deleted[0][1] >= self.config.file_delete_delay_ms:
                    segment = self._deleted[0][0]
                    for suffix in SEGMENT_SUFFIXES:
                        self._fs.unlink(segment.stem + suffix + DELETED_SUFFIX)
                    segment.retire()
                    freed += segment.size
                    del self._deleted[0]
            except OSError as error:
                self._fail(error, "unlinking deleted segments")
            return freed


def mark_deleted(fs: FileSystem, stem: str) -> None:
    """Rename a segment's files; the log file last, it decides. Raises `OSError`."""
    for suffix in reversed(SEGMENT_SUFFIXES):
        try:
            fs.rename(stem + suffix, stem + suffix + DELETED_SUFFIX)
        except FileNotFoundError:
            continue
        except OSError as error:
            if not is_full(error):
                raise
            fs.unlink(stem + suffix)  # a full folder has no room for the longer name; deleting gives room
