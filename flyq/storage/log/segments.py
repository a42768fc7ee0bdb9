"""The segments of a log, and the removal of segment files."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from operator import attrgetter

from flyq.host.filesystem import FileSystem
from flyq.storage.compaction.swap import SWAP_SUFFIX
from flyq.storage.files.failures import is_full
from flyq.storage.files.log_types import SegmentInfo
from flyq.storage.producers.snapshot import (
    RESET_FILE,
    SNAPSHOT_SUFFIX,
)
from flyq.storage.segment.segment import (
    DELETED_SUFFIX,
    INDEX_SUFFIXES,
    LOG_SUFFIX,
    SEGMENT_SUFFIXES,
    Segment,
)

_NAME_DIGITS = 20
_BASE_OFFSET = attrgetter("base_offset")


class LogSegments:
    """Live segments, oldest first, and deleted ones whose files still exist.

    Changes require the log's lock. `all` is replaced as a whole, so it can be read without the lock.
    """

    def __init__(self, fs: FileSystem, segments: tuple[Segment, ...]) -> None:
        self._fs = fs
        self.deleted: list[tuple[Segment, int]] = []  # (segment, deletion time in ms), oldest first
        self.replace(segments)

    def replace(self, segments: tuple[Segment, ...]) -> None:
        self.active = segments[-1]
        self.sealed_bytes = sum(segment.size for segment in segments[:-1])
        self.all = segments

    def nearest(self, offset: int) -> Segment:
        """Return the segment that contains `offset`, or the oldest or active one if it is outside the log."""
        segments = self.all
        if offset >= segments[-1].base_offset:
            return segments[-1]
        return segments[max(bisect_right(segments, offset, key=_BASE_OFFSET) - 1, 0)]

    def delete_oldest(self, count: int, now_ms: int) -> None:
        """Remove `count` segments and mark their files as deleted. The caller syncs the directory. Raises `OSError`."""
        removed = self.all[:count]
        self.replace(self.all[count:])
        for segment in removed:
            mark_deleted(self._fs, segment.stem)
            segment.suffix += DELETED_SUFFIX
            self.deleted.append((segment, now_ms))

    def purge(self, now_ms: int, delay_ms: int) -> int:
        """Unlink segments deleted at least `delay_ms` ago and return the bytes freed. Raises `OSError`."""
        # If the clock was set back, the delay starts again.
        self.deleted = [(segment, min(deleted_ms, now_ms)) for segment, deleted_ms in self.deleted]
        freed = 0
        while self.deleted and self.deleted[0][1] <= now_ms - delay_ms:
            segment = self.deleted[0][0]
            # Set this flag before unlinking, or a concurrent reader would mistake the missing file for corruption.
            segment.retired = True
            for suffix in SEGMENT_SUFFIXES:
                self._fs.unlink(segment.stem + suffix + DELETED_SUFFIX)
            segment.retire()
            freed += segment.size
            del self.deleted[0]
        return freed

    def retire_all(self) -> None:
        for segment in (*self.all, *(segment for segment, _ in self.deleted)):
            segment.retire()


def segment_infos(
    segments: Iterable[Segment], now_ms: int, monotonic_ms: int, tolerance_ms: int
) -> tuple[SegmentInfo, ...]:
    return tuple(segment.info_at(now_ms, monotonic_ms, tolerance_ms) for segment in segments)


def mark_deleted(fs: FileSystem, stem: str) -> None:
    """Mark a segment's files as deleted by appending `DELETED_SUFFIX` to their names. Raises `OSError`.

    The log file is renamed last, because it determines whether the segment exists.
    """
    for suffix in reversed(SEGMENT_SUFFIXES):
        try:
            fs.rename(stem + suffix, stem + suffix + DELETED_SUFFIX)
        except FileNotFoundError:
            continue
        except OSError as error:
            if not is_full(error):
                raise
            fs.unlink(stem + suffix)  # no space for the longer name, so delete the file now


def drop_files(fs: FileSystem, directory: str, segments: list[str], indexes: list[str]) -> None:
    """Durably unlink all files of the segments in `segments`, and only the index files of those in `indexes`.

    Both lists identify a segment by the path of its files without the suffix.
    """
    for stem in segments:
        for suffix in SEGMENT_SUFFIXES:
            fs.unlink(stem + suffix)
    for stem in indexes:
        for suffix in INDEX_SUFFIXES:
            fs.unlink(stem + suffix)
    fs.sync_dir(directory)


def finish_reset(fs: FileSystem, directory: str) -> None:
    """Empty a log that is being reset: durably remove all segment files, even deleted ones, and producer snapshots."""
    suffixes = (*SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX)
    endings = tuple(suffix + end for suffix in suffixes for end in ("", DELETED_SUFFIX, ".tmp", SWAP_SUFFIX))
    for name in fs.list_dir(directory):
        # `RESET_FILE` is kept: it holds the producer state with which the emptied log starts.
        if name.endswith(endings) and name != RESET_FILE:
            fs.unlink(f"{directory}/{name}")
    fs.sync_dir(directory)


def segment_bases(names: Iterable[str]) -> list[int]:
    """Return the sorted base offsets of the segments in a directory listing."""
    stems = [name.removesuffix(LOG_SUFFIX) for name in names if name.endswith(LOG_SUFFIX)]
    return sorted(int(stem) for stem in stems if len(stem) == _NAME_DIGITS and stem.isascii() and stem.isdigit())
