"""Finds the newest complete backup before one that has damaged or missing files. All I/O is blocking."""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections.abc import Iterable, Sequence

from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import DataFile, Manifest
from flyq.model.errors import CorruptState, FlyqError, StorageFailed, UnsupportedVersion
from flyq.model.inputs.times import format_time_ms


def fallback_advice(
    directory: BackupDirectory, damaged: Manifest, bad_files: Iterable[str], topics: Sequence[str] | None = None
) -> str:
    """Return the end of an error message, which names the backup to use instead. It is empty if none is found."""
    try:
        found = _Search(directory, bad_files, topics).newest_before(damaged)
    except (FlyqError, OSError):
        return ""  # do not hide the damage
    if found is None:
        return ""
    return (
        f"; the newest complete backup before it is of {format_time_ms(found.created_ms)}: "
        f"select it with --backup {found.backup_id}"
    )


class _Search:
    """A backup is complete if each file of `topics` has the right size, and is not known to be damaged."""

    def __init__(self, directory: BackupDirectory, bad_files: Iterable[str], topics: Sequence[str] | None) -> None:
        self._directory, self._bad_files = directory, set(bad_files)
        self._topics = None if topics is None else list(topics)

    def newest_before(self, damaged: Manifest) -> Manifest | None:
        latest = damaged if damaged.history is not None else self._directory.read_manifest()
        ids, position, listing = self._candidates(latest, damaged.backup_id), 0, {}
        with contextlib.suppress(StorageFailed, OSError):  # the caller may be allowed only to read
            listing = self._directory.listing(latest) if ids else {}
        while position < len(ids):
            manifest = self._read(ids[position])
            position += 1
            if manifest is not None:
                if not (bad := self._bad_names(list(manifest.files(self._topics)), listing)):
                    return manifest
                position = self._first_without(bad, ids, position)
        return None

    def _candidates(self, latest: Manifest, backup_id: str) -> list[str]:
        """Return the older backups, without those of another cluster whose takeover is unconfirmed."""
        ids = [latest.backup_id, *self._directory.earlier_ids(latest)]
        guests = {latest.backup_id: latest.guest} | {backup.backup_id: backup.guest for backup in latest.history or ()}
        older = ids[ids.index(backup_id) + 1 :] if backup_id in ids else []
        return [key for key in older if guests.get(key, 0) in (0, guests.get(backup_id))]

    def _bad_names(self, files: list[DataFile], listing: dict[str, int]) -> set[str]:
        known = self._bad_files.intersection(file.name for file in files)
        return known or set(self._directory.size_problems(files, listing))

    def _first_without(self, names: set[str], ids: list[str], start: int) -> int:
        """The backups that use a file are consecutive, so a binary search can skip them."""

        def may_be_complete(backup_id: str) -> bool:
            manifest = self._read(backup_id)
            return manifest is None or names.isdisjoint(file.name for file in manifest.files())

        return bisect_left(ids, True, start, key=may_be_complete)

    def _read(self, backup_id: str) -> Manifest | None:
        """Return None if the manifest is unreadable, or lacks one of the topics."""
        try:
            manifest = self._directory.read_earlier(backup_id)
        except (CorruptState, UnsupportedVersion):
            return None
        return manifest if manifest and manifest.partitions.keys() >= set(self._topics or ()) else None
