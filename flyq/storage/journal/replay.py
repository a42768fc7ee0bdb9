"""Writes the append journal's entries to their segments again, before the logs are recovered (S12, S13)."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing

from flyq.host.filesystem import FileSystem, write_durably
from flyq.model.errors import CorruptState, UsageError
from flyq.model.ids import PartitionId
from flyq.records.header import parse_header
from flyq.storage.datadir.directory import SET_ASIDE_DIRECTORY, read_directory_meta, translate_os_errors
from flyq.storage.datadir.inventory import scan_partition_directories
from flyq.storage.datadir.manifest import Manifest
from flyq.storage.datadir.markers import LOSSY_FILE, Marker
from flyq.storage.files.log_types import JournalEntry
from flyq.storage.files.parallel import parallel_map
from flyq.storage.journal.file import JournalFile
from flyq.storage.log.log_state import read_state
from flyq.storage.log.segments import segment_bases
from flyq.storage.segment.segment import LOG_SUFFIX, stem_of


def replay(
    fs: FileSystem,
    journal: JournalFile,
    directories: Mapping[PartitionId, str],
    owned: Collection[PartitionId],
    lossy: Marker,
    threads: int,
) -> list[str]:
    """Replay and remove the journal, and return messages for the operator. Safe to repeat. Raises `OSError`.

    `owned` lists the partitions in the manifest. Other partitions without a directory were removed.
    """
    contents, notes = journal.read(), []
    lost: list[PartitionId] = []
    if contents.damage:
        lost.extend({*owned, *directories})
        notes.append(f"{journal.path} {contents.damage}: every partition may have lost acknowledged records")
    entries = _newest_entries(contents.entries)
    partitions = [partition for partition in entries if partition in directories or partition in owned]

    def restore(partition: PartitionId) -> Sequence[JournalEntry]:
        if partition not in directories:
            return entries[partition]
        return _restore(fs, directories[partition], entries[partition])

    for partition, rest in zip(partitions, parallel_map(restore, partitions, threads), strict=True):
        if rest:
            lost.append(partition)
            notes.append(
                f"partition {partition} may have lost acknowledged records, because its files are missing or damaged; "
                f"those from {journal.path} are kept in {_set_aside(fs, journal.data_dir, rest)}"
            )
    if partitions:
        notes.append(f"replayed {len(contents.entries)} entries of {journal.path}")
    lossy.add(lost)
    journal.remove()
    return notes


def replay_offline(fs: FileSystem, data_dir: str) -> list[str]:
    """Do the same without starting the broker. Raises `DataFolderLocked` while it runs, or another `FlyqError`."""
    if not fs.is_dir(data_dir) or (meta := read_directory_meta(fs, data_dir)) is None:
        raise UsageError(f"{data_dir} is not the data directory of a broker that has run")
    with translate_os_errors("replaying the journal", data_dir), ExitStack() as stack:
        stack.callback(fs.lock_directory(data_dir).release)
        fs.sync_all(data_dir)
        owned = frozenset(Manifest.load(fs, data_dir))
        found = scan_partition_directories(fs, data_dir, meta.cluster_id)
        notes = [f"{each.reason}; moved to {each.moved_to}" for each in found.set_aside]
        lossy = Marker(fs, data_dir, LOSSY_FILE, owned)
        return notes + replay(fs, JournalFile(fs, data_dir), found.directories, owned, lossy, threads=4)


def _newest_entries(entries: Iterable[JournalEntry]) -> dict[PartitionId, list[JournalEntry]]:
    """Return each partition's entries for its last generation and segment, with adjacent ones joined."""
    found: dict[PartitionId, list[JournalEntry]] = {}
    for entry in entries:
        kept = found.get(entry.partition)
        if kept is None or (entry.generation, entry.segment) > (kept[-1].generation, kept[-1].segment):
            found[entry.partition] = [entry]
        elif kept[-1].ends_at(entry.generation, entry.segment, entry.position):
            kept[-1].data.extend(entry.data)
        elif (entry.generation, entry.segment) == (kept[-1].generation, kept[-1].segment):
            kept.append(entry)
    return found


def _restore(fs: FileSystem, directory: str, entries: Sequence[JournalEntry]) -> Sequence[JournalEntry]:
    """Replay the entries of one generation and segment. Return those that may be needed, but cannot be placed."""
    generation, segment = entries[0].generation, entries[0].segment
    last = max(segment_bases(fs.list_dir(directory)), default=-1)
    if segment < last:
        return ()  # the roll synced the segment, and compaction may have rewritten it since
    path = stem_of(directory, segment) + LOG_SUFFIX
    try:
        state = read_state(fs, directory)
    except (FileNotFoundError, CorruptState):
        # The entries may predate a truncation, so they must not be written.
        return _absent(fs, path, entries) if segment == last else entries
    if generation < state.generation:
        return ()
    if generation > state.generation or not state.active_base <= segment <= last:
        return entries
    size, rest = fs.file_size(path), []
    with closing(fs.open_overwrite(path)) as file:
        for entry in entries:
            if entry.position > size:
                rest.append(entry)
                continue
            # Even if the bytes are there: after a failed flush, they may be only in the page cache (S3).
            file.write_at(entry.position, entry.data)
            size = max(size, entry.position + len(entry.data))
        file.sync()
    return rest


def _absent(fs: FileSystem, path: str, entries: Iterable[JournalEntry]) -> list[JournalEntry]:
    with closing(fs.open_read(path)) as file:
        return [entry for entry in entries if file.pread(len(entry.data), entry.position) != entry.data]


def _set_aside(fs: FileSystem, data_dir: str, entries: Sequence[JournalEntry]) -> str:
    """Store one partition's entries as segment files. The name depends on the content, so a retry adds no copy."""
    digest = hashlib.blake2b(b"".join(entry.data for entry in entries), digest_size=6).hexdigest()
    topic_id, number = entries[0].partition
    directory = f"{data_dir}/{SET_ASIDE_DIRECTORY}/journal~{topic_id}-{number}.{digest}"
    fs.make_dirs(directory)
    for entry in entries:
        write_durably(fs, stem_of(directory, parse_header(entry.data).base_offset) + LOG_SUFFIX, entry.data)
    return directory
