"""Compares one log's journal entries with its files, and writes those that belong there (S11 to S13).

The entries have one generation and segment. Functions raise `OSError`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.records.header import TRANSACTIONAL, BatchHeader, iter_headers
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import read_identity
from flyq.storage.files.log_types import JournalEntry
from flyq.storage.log.flushed_end import FlushedEndWriter, read_flushed_end
from flyq.storage.log.log_state import LogState, read_state
from flyq.storage.log.segments import segment_bases
from flyq.storage.segment.epochs import UNKNOWN_EPOCH, LeaderEpochCache
from flyq.storage.segment.segment import LOG_SUFFIX, stem_of


class FlushFailed(OSError):
    """A flush failed, so the page cache may hold records that are not on the disk (S3)."""


def segment_path(directory: str, entry: JournalEntry) -> str:
    """Return the file that the entry belongs in."""
    return stem_of(directory, entry.segment) + LOG_SUFFIX


def absent_entries(fs: FileSystem, directory: str, entries: Sequence[JournalEntry]) -> Sequence[JournalEntry]:
    """Return the entries that may still be valid, and whose bytes the segment lacks."""
    try:
        with closing(fs.open_read(segment_path(directory, entries[0]))) as file:
            absent = [entry for entry in entries if file.pread(len(entry.data), entry.position) != entry.data]
    except FileNotFoundError:
        absent = list(entries)
    # Check this last, because a running broker may have truncated the log meanwhile.
    return () if _is_outdated(fs, directory, entries[0], _state(fs, directory)) else absent


def place(
    fs: FileSystem,
    directory: str,
    entries: Sequence[JournalEntry],
    report: Callable[[Sequence[JournalEntry]], None],
    was_missing: bool,
) -> None:
    """Make the entries durable in their segment. `report` gets those that may be needed, but may not be recovered.

    A directory that `was_missing` at an earlier start may have been replaced by another replica's.
    """
    first, state = entries[0], _state(fs, directory)
    created_ms = read_identity(fs, directory).created_ms
    is_other_topic = created_ms and first.created_ms not in (0, created_ms)
    # The directory of an older topic with the same id does not show whether the entries are still needed.
    if _is_outdated(fs, directory, first, state) and not (is_other_topic and created_ms < first.created_ms):
        return
    path, headers = segment_path(directory, first), [h for entry in entries for _, h in iter_headers(entry.data)]
    is_other_log = state is not None and (first.generation > state.generation or first.segment < state.active_base)
    if (
        is_other_topic
        or is_other_log
        or not fs.exists(path)
        or _epochs_differ(fs, directory, headers)
        or (was_missing and not _overwrites_nothing(fs, path, entries))
    ):
        report(entries)
    elif state is None:  # the entries may predate a truncation
        report(absent_entries(fs, directory, entries))
        if _overwrites_nothing(fs, path, entries):
            _write(fs, path, entries)
    elif rest := _write(fs, path, entries):
        report(rest)
    else:
        flushed = read_flushed_end(fs, directory, state.generation)
        if flushed is not None or any(header.attributes & TRANSACTIONAL for header in headers):
            with closing(FlushedEndWriter(fs, FileCache(), directory)) as writer:
                writer.write(state.generation, max(flushed or 0, headers[-1].next_offset))


def _state(fs: FileSystem, directory: str) -> LogState | None:
    try:
        return read_state(fs, directory)
    except (FileNotFoundError, CorruptState):
        return None


def _is_outdated(fs: FileSystem, directory: str, entry: JournalEntry, state: LogState | None) -> bool:
    is_sealed = entry.segment < max(segment_bases(fs.list_dir(directory)), default=-1)
    return is_sealed or (state is not None and entry.generation < state.generation)


def _epochs_differ(fs: FileSystem, directory: str, headers: Iterable[BatchHeader]) -> bool:
    """Return whether the log has other records at these offsets, as a directory copied from another replica may."""
    try:
        epochs = LeaderEpochCache.load(fs, directory)
    except CorruptState:
        return False
    return any(epochs.epoch_at(header.base_offset) not in (header.leader_epoch, UNKNOWN_EPOCH) for header in headers)


def _overwrites_nothing(fs: FileSystem, path: str, entries: Iterable[JournalEntry]) -> bool:
    with closing(fs.open_read(path)) as file:
        return all(
            old in (0, new)
            for entry in entries
            for old, new in zip(file.pread(len(entry.data), entry.position), entry.data, strict=False)
        )


def _write(fs: FileSystem, path: str, entries: Iterable[JournalEntry]) -> list[JournalEntry]:
    """Write and flush the entries, except those that start beyond the end of the file, which are returned."""
    size, rest = fs.file_size(path), []
    with closing(fs.open_overwrite(path)) as file:
        for entry in entries:
            if entry.position > size:
                rest.append(entry)
                continue
            # Even if the bytes are there: after a failed flush, they may be only in the page cache (S3).
            file.write_at(entry.position, entry.data)
            size = max(size, entry.position + len(entry.data))
        try:
            file.sync()
        except OSError as error:
            raise FlushFailed(f"{path} cannot be flushed: {error}") from error
    return rest
