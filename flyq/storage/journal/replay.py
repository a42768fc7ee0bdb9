"""Writes the append journal's entries to their segments again, before the logs are recovered (S12, S13)."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Iterable, Mapping, Sequence

from flyq.host.filesystem import FileSystem, write_durably
from flyq.model.ids import PartitionId
from flyq.records.header import parse_header
from flyq.storage.datadir.directory import (
    SET_ASIDE_DIRECTORY,
    move_to_set_aside,
)
from flyq.storage.datadir.manifest import Manifest
from flyq.storage.datadir.markers import Marker
from flyq.storage.files.log_types import JournalEntry
from flyq.storage.files.parallel import parallel_map
from flyq.storage.journal.file import JOURNAL_FILE, JournalFile
from flyq.storage.journal.placement import absent_entries, place
from flyq.storage.segment.segment import LOG_SUFFIX, stem_of


def replay(
    fs: FileSystem,
    journal: JournalFile,
    directories: Mapping[PartitionId, str],
    owned: Manifest,
    lossy: Marker,
    threads: int,
) -> list[str]:
    """Replay and remove the journal, and return messages for the operator. Safe to repeat. Raises `OSError`.

    A partition that has no directory and is not in `owned` was removed.
    """
    contents, notes, lock = journal.read(), [], threading.Lock()
    if contents.damage:
        lossy.add({*owned, *directories})
        notes.append(f"{journal.path} {contents.damage}: every partition may have lost acknowledged records")
    pending = journal.read_pending()
    missing_logs = {(entry.partition, entry.generation) for entry in pending}
    entries = newest_entries(pending + contents.entries)

    def report(unplaced: Sequence[JournalEntry]) -> None:
        if unplaced:
            partition = unplaced[0].partition
            name = f"{owned.topic(partition)}-{partition.partition}" if partition in owned else partition
            with lock:
                lossy.add([partition])
                notes.append(
                    f"partition {name} may have lost acknowledged records, because files are missing "
                    f"or damaged; those from {journal.path} are kept in {_set_aside(fs, journal.data_dir, unplaced)}"
                )

    def restore(partition: PartitionId) -> None:
        if contents.damage:  # recovery truncates the entries that follow a lost one
            report(absent_entries(fs, directories[partition], entries[partition]))
        was_missing = (partition, entries[partition][0].generation) in missing_logs
        place(fs, directories[partition], entries[partition], report, was_missing)

    if parallel_map(restore, [partition for partition in entries if partition in directories], threads):
        notes.append(f"replayed {len(pending) + len(contents.entries)} entries of the append journal")
    missing = [partition for partition in entries if partition in owned and partition not in directories]
    for partition in missing:
        report(entries[partition])
    journal.write_pending([entry for partition in missing for entry in entries[partition]])
    if contents.damage and fs.exists(journal.path):
        notes.append(f"the damaged journal is kept as {move_to_set_aside(fs, journal.data_dir, JOURNAL_FILE)}")
    journal.remove()
    return notes


def newest_entries(entries: Iterable[JournalEntry]) -> dict[PartitionId, list[JournalEntry]]:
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


def _set_aside(fs: FileSystem, data_dir: str, entries: Sequence[JournalEntry]) -> str:
    """Store one partition's entries as segment files. The name depends on the content, so a retry adds no copy."""
    digest = hashlib.blake2b(b"".join(entry.data for entry in entries), digest_size=6).hexdigest()
    topic_id, number = entries[0].partition
    directory = f"{data_dir}/{SET_ASIDE_DIRECTORY}/journal~{topic_id}-{number}.{digest}"
    fs.make_dirs(directory)
    for entry in entries:
        write_durably(fs, stem_of(directory, parse_header(entry.data).base_offset) + LOG_SUFFIX, entry.data)
    return directory
