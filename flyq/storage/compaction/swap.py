"""Atomically replaces segments with their compacted version (S8).

The new files are durable under `.swap` names before the log's state file records the swap as pending. From then on the
swap is always completed, by recovery if necessary. Every step is idempotent.
"""

from __future__ import annotations

from collections.abc import Iterable

from flyq.host.filesystem import FileSystem, write_new
from flyq.records.header import CONTROL
from flyq.storage.producers.snapshot import drop_snapshots_between
from flyq.storage.segment.index_format import OFFSETS, TIMES
from flyq.storage.segment.scan import ATTRIBUTES, BASE_OFFSET, LAST_OFFSET_DELTA, RECORD_COUNT, Damage, scan
from flyq.storage.segment.segment import LOG_SUFFIX, SEGMENT_SUFFIXES, stem_of

SWAP_SUFFIX = ".swap"
_DIGITS = 20


def write_indexes(fs: FileSystem, stem: str, files: tuple[bytes, bytes]) -> None:
    """Write the offset and time indexes under `.swap` names. The caller syncs the directory. Raises `OSError`."""
    for kind, data in zip((OFFSETS, TIMES), files, strict=True):
        write_new(fs, stem + kind.suffix + SWAP_SUFFIX, data)


def drop_swap_files(fs: FileSystem, stem: str) -> None:
    """Delete the files of an abandoned swap. Raises `OSError`."""
    for suffix in SEGMENT_SUFFIXES:
        fs.unlink(stem + suffix + SWAP_SUFFIX)


def complete_swap(fs: FileSystem, directory: str, base: int, end: int) -> None:
    """Complete a swap durably. Raises `OSError`.

    Renames the `.swap` files, then deletes the segments and producer snapshots strictly between `base` and `end`.
    """
    stem = stem_of(directory, base)
    if fs.exists(stem + LOG_SUFFIX + SWAP_SUFFIX):
        # Rename the log file last. Once its `.swap` name is gone, the indexes are known to have been renamed too.
        for suffix in reversed(SEGMENT_SUFFIXES):
            if fs.exists(stem + suffix + SWAP_SUFFIX):
                fs.rename(stem + suffix + SWAP_SUFFIX, stem + suffix)
        fs.sync_dir(directory)
    for name in fs.list_dir(directory):
        if name.endswith(SEGMENT_SUFFIXES) and base < _offset_of(name) < end:
            fs.unlink(f"{directory}/{name}")
    drop_snapshots_between(fs, directory, base, end)
    fs.sync_dir(directory)


def compacted_end(fs: FileSystem, directory: str, bases: Iterable[int]) -> int:
    """Infer the end of the compacted range from the sealed segments, when the log's state file is lost.

    Returns the offset after the last batch that has fewer records than offsets and is not a transaction marker. The
    true end may be higher, because compaction does not remove records from every batch.

    The rest of a corrupt segment is skipped; a later read of the log reports the corruption. Raises `OSError`.
    """
    end = 0
    for base in bases:
        file = fs.open_read(stem_of(directory, base) + LOG_SUFFIX)
        try:
            for _, fields, _ in scan(file, 0, file.size(), base, verify=False):
                if fields[RECORD_COUNT] <= fields[LAST_OFFSET_DELTA] and not fields[ATTRIBUTES] & CONTROL:
                    end = fields[BASE_OFFSET] + fields[LAST_OFFSET_DELTA] + 1
        except Damage:
            continue
        finally:
            file.close()
    return end


def _offset_of(name: str) -> int:
    """Return the offset at the start of a file name, or -1 if there is none."""
    stem = name.partition(".")[0]
    return int(stem) if len(stem) == _DIGITS and stem.isascii() and stem.isdigit() else -1
