"""Decides which data files a backup merges. No I/O.

A run adds a file to each partition that has new records, and every manifest lists all of its backup's files. Without
merging, the manifests would therefore grow with the square of the number of runs. But a merge has a cost too: it stores
the records again, and the earlier backups keep the original files. So files are merged once listing them separately has
cost as much as copying them. Tiny files are merged within a few runs, and large ones late or never.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from typing import TypeVar

from flyq.backup.manifest import DataFile, PartitionBackup
from flyq.model.limits import KIB, MIB

Key = TypeVar("Key")

MAX_MERGED_BYTES = 8 * MIB
"""A merged file is in memory until it is written."""
_LISTING_COST = KIB
"""What a file costs one backup, in bytes: about 160 in the manifest, plus the work of checking and restoring it."""
_FILES_PER_RUN = 1000
_FILES_PER_PARTITION = 4
"""A run adds about one small file to a partition, which takes at most two reads to merge. The rest clears a backlog."""


def plan_merges(partitions: Mapping[Key, PartitionBackup]) -> list[tuple[Key, list[DataFile]]]:
    """Return groups of consecutive files that should each become one file, with the key of their partition.

    The number of files is limited, so that a long history without merges does not delay one backup by hours.
    """
    groups = [(key, group) for key, partition in partitions.items() for group in _groups(partition)]
    planned, remaining = [], _FILES_PER_RUN + _FILES_PER_PARTITION * len(partitions)
    for key, group in sorted(groups, key=lambda item: len(item[1]), reverse=True):
        if min(len(group), remaining) < 2:
            break
        planned.append((key, group[:remaining]))
        remaining -= len(group)
    return planned


def _groups(partition: PartitionBackup) -> Iterator[list[DataFile]]:
    def can_merge(file: DataFile) -> bool:
        # Deleted records must not move to a new file, or they might never leave the backups.
        return file.size <= MAX_MERGED_BYTES // 2 and file.base_offset >= partition.start_offset

    for is_mergeable, files in groupby(partition.files, can_merge):
        if is_mergeable:
            yield from _split(_worth_merging(list(files)))


def _worth_merging(files: list[DataFile]) -> list[DataFile]:
    """Return the longest tail of `files` whose size is at most what listing all but its first file has cost."""
    start, size, cost = len(files), 0, 0
    for position in reversed(range(len(files))):
        size += files[position].size
        if size <= cost:
            start = position
        cost += files[position].listings * _LISTING_COST
    return files[start:]


def _split(files: Iterable[DataFile]) -> Iterator[list[DataFile]]:
    group: list[DataFile] = []
    size = 0
    for file in files:
        if size + file.size > MAX_MERGED_BYTES:
            yield group
            group, size = [], 0
        group.append(file)
        size += file.size
    if group:
        yield group
