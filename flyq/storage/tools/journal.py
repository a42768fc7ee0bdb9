"""Checks and replays the append journal without a broker, for the `flyq log` commands (S14)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from typing import TypeVar

from flyq.host.filesystem import FileSystem
from flyq.model.errors import FlyqError, ForeignFolder, UsageError
from flyq.storage.datadir.directory import read_directory_meta, translate_os_errors
from flyq.storage.datadir.disk_reserve import RESERVE_FILE
from flyq.storage.datadir.inventory import scan_partition_directories
from flyq.storage.datadir.manifest import Manifest
from flyq.storage.datadir.markers import LOSSY_FILE, Marker
from flyq.storage.files.failures import is_full
from flyq.storage.files.identity import read_identity
from flyq.storage.journal.file import JournalFile
from flyq.storage.journal.placement import FlushFailed, absent_entries, segment_path
from flyq.storage.journal.replay import newest_entries, replay
from flyq.storage.segment.segment import LOG_SUFFIX

T = TypeVar("T")


def incomplete_segments(fs: FileSystem, data_dir: str, paths: Iterable[str]) -> list[str]:
    """Return the segments that lack records from the journal. `paths` are partition directories or log files."""
    journal, incomplete = JournalFile(fs, data_dir), []
    entries = journal.read_pending()
    with suppress(FileNotFoundError):  # a running broker may remove it
        entries += journal.read().entries if fs.exists(journal.path) else []
    by_partition = newest_entries(entries)
    for path in paths if entries else ():
        directory = (path.rpartition("/")[0] or ".") if path.endswith(LOG_SUFFIX) else path
        with suppress(ForeignFolder, NotADirectoryError):
            found = by_partition.get(read_identity(fs, directory).partition_id)
            if found and absent_entries(fs, directory, found):
                segment = segment_path(directory, found[0])
                incomplete += [segment] if path == directory or segment.endswith(path) else []
    return incomplete


def journal_damage(fs: FileSystem, data_dir: str) -> str:
    """Return why the journal may have lost entries (S13), or an empty string."""
    journal = JournalFile(fs, data_dir)
    # Without a readable `flyq.meta`, nothing shows whether a journal should exist.
    with suppress(FileNotFoundError, FlyqError):
        # A read that overlaps a running broker's writes can show gaps, but not the same ones twice.
        if (damage := journal.read().damage) and damage == journal.read().damage:
            return f"the append journal {damage}, so any partition may lack its newest records"
    return ""


def replay_offline(fs: FileSystem, data_dir: str) -> list[str]:
    """Replay the journal, and return messages for the operator. Raises `DataFolderLocked` or another `FlyqError`."""
    if not fs.is_dir(data_dir) or (meta := read_directory_meta(fs, data_dir)) is None:
        raise UsageError(f"{data_dir} is not the data directory of a broker that has run")
    with translate_os_errors("replaying the journal", data_dir), ExitStack() as stack:
        stack.callback(fs.lock_directory(data_dir).release)
        manifest = Manifest.load(fs, data_dir)
        owned = frozenset(manifest)
        lossy = Marker(fs, data_dir, LOSSY_FILE, owned)
        notes: list[str] = []
        using_reserve = partial(_using_reserve, fs, data_dir, notes)
        try:
            _flush(fs, data_dir)
            found = using_reserve(lambda: scan_partition_directories(fs, data_dir, meta.cluster_id))
            notes += [f"{each.reason}; moved to {each.moved_to}" for each in found.set_aside]
            journal = JournalFile(fs, data_dir)
            replayed = using_reserve(lambda: replay(fs, journal, found.directories, manifest, lossy, threads=4))
            return notes + replayed
        except FlushFailed:
            using_reserve(lambda: lossy.add(owned))  # the broker's own flush will not see the error again (S3)
            raise


def _using_reserve(fs: FileSystem, data_dir: str, notes: list[str], work: Callable[[], T]) -> T:
    """Run `work`. If it finds the disk full, delete the reserve file and retry once, as a broker does (S7)."""
    try:
        return work()
    except OSError as error:
        if not is_full(error) or not fs.exists(path := f"{data_dir}/{RESERVE_FILE}"):
            raise
    fs.unlink(path)
    notes.append(f"the disk is full: deleted the reserve file {path}, which the broker recreates once there is room")
    return work()


def _flush(fs: FileSystem, data_dir: str) -> None:
    try:
        fs.sync_all(data_dir)
    except OSError as error:
        raise FlushFailed(f"{data_dir} cannot be flushed: {error}") from error
