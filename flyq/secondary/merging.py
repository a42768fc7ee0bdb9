"""Selects a partition's adjacent secondary index files and merges them in bounded memory.

Merging speeds up lookups but costs writes. A run of adjacent files is merged when it has enough files and the largest
holds at most half of the run's bytes, so each byte is rewritten about log2(size) times.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from flyq.model.limits import MIB
from flyq.secondary.file_writer import PartSummary
from flyq.secondary.index_file import IndexFile
from flyq.secondary.part import MAX_SPAN

SMALL_MERGE_BYTES = 4 * MIB
MIN_SMALL_MERGE_FILES = 3
"""The minimum number of files in a merge whose total size is below `SMALL_MERGE_BYTES`."""
MIN_LARGE_MERGE_FILES = 9
"""The minimum number of files in a larger merge, whose total size must be below `MAX_MERGED_BYTES`."""
MAX_MERGED_BYTES = 128 * MIB
MAX_MERGE_FILES = 16
"""A merge keeps all its files mapped, and each map holds a descriptor."""


def runs_of_files(parts: Iterable[object]) -> list[list[IndexFile]]:
    """Return the runs of two or more contiguous files among the `parts` of an index. Parts in memory are skipped.

    A run is omitted if it spans more than `MAX_SPAN` offsets, which is the most that one file can cover.
    """
    runs: list[list[IndexFile]] = [[]]
    for part in parts:
        if not isinstance(part, IndexFile):
            continue
        if runs[-1] and runs[-1][-1].next_offset != part.base:
            runs.append([])
        runs[-1].append(part)
    return [run for run in runs if len(run) > 1 and run[-1].next_offset - run[0].base <= MAX_SPAN]


def merged_summary(field: str, files: Sequence[IndexFile]) -> PartSummary:
    """Return the offset range, last leader epoch and statistics of the file that merging `files` will produce."""
    footers = [file.footer for file in files]
    return PartSummary(
        field,
        footers[0].base,
        footers[-1].next_offset,
        footers[-1].epoch,
        sum(footer.records for footer in footers),
        sum(footer.terms for footer in footers),
        sum(footer.failures for footer in footers),
    )


def files_to_merge(sizes: Sequence[int]) -> tuple[int, int] | None:
    """Given the sizes of contiguous files, return the range [first, end) to merge, or None if no merge is needed."""
    for min_files, max_bytes in ((MIN_SMALL_MERGE_FILES, SMALL_MERGE_BYTES), (MIN_LARGE_MERGE_FILES, MAX_MERGED_BYTES)):
        found = _longest_run(sizes, min_files, max_bytes)
        if found is not None:
            return found
    return None


def _longest_run(sizes: Sequence[int], min_files: int, max_bytes: int) -> tuple[int, int] | None:
    """Return the longest run worth merging that totals less than `max_bytes`, preferring the oldest."""
    best: tuple[int, int] | None = None
    first = total = 0
    for end, size in enumerate(sizes, 1):
        total += size
        while (total >= max_bytes and first < end) or end - first > MAX_MERGE_FILES:
            total -= sizes[first]
            first += 1
        count = end - first
        if count < min_files or (best is not None and count <= best[1] - best[0]):
            continue
        if 2 * max(sizes[first:end]) <= total:
            best = (first, end)
    return best
