"""Adds a backup to a directory and removes expired ones, without harm from concurrent runs. All I/O is blocking.

A run reads the latest manifest, writes data files with new random names, lists the directory, and commits by replacing
the manifest if it is unchanged. It then removes only unused files from that listing. Any other run that wrote such a
file had read an older manifest, so it can never commit. A later run uses only the files that the new manifest keeps,
and files that are not in the listing. Removal is therefore safe however long it is delayed.

The manifest names the backups that are kept. A name that is missing from a listing can thus only delay a removal, and
an expired manifest that a delayed run writes again is not a backup.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from flyq.client.backup.directory import MANIFEST, BackupDirectory, earlier_id, manifest_name
from flyq.client.backup.manifest import DATA_FILE, KeptBackup, Manifest, encode_manifest
from flyq.client.backup.retention import Retention
from flyq.model.errors import CorruptState, DataFolderLocked, FlyqError, StorageFailed


class History:
    """The backups in a directory, as seen by one run. Methods raise `FlyqError` or `OSError`."""

    def __init__(self, directory: BackupDirectory) -> None:
        self._directory, self._storage = directory, directory.storage
        self.latest, self._version = directory.read_latest()
        self.sizes = self._storage.listing()
        """The size of each file when the run began."""
        self._may_have_committed = False
        if self.latest is None and any(map(earlier_id, self.sizes)):
            self._require_unchanged()
            raise CorruptState(
                f"{self._storage.path_of(MANIFEST)} is missing, but earlier backups exist; use a new location"
            )

    def commit(self, manifest: Manifest, retention: Retention, *, hold_previous: bool) -> dict[str, int]:
        """Make `manifest` the latest backup, and set its history. Return the listing to pass to `prune`."""
        previous, now_ms = self.latest, manifest.created_ms
        self._require_unchanged()
        manifest.history = []
        if previous is not None:
            replaced = KeptBackup(previous.backup_id, max(now_ms, previous.created_ms), hold_previous)
            manifest.history = retention.kept([replaced, *self._earlier(previous, now_ms)], now_ms)
            if replaced in manifest.history:
                data = encode_manifest(replace(previous, history=None))
                self._storage.replace(manifest_name(previous.backup_id), data)
        listing = self._storage.listing()
        for file in manifest.files():
            if problem := self._directory.size_problem(file, listing):
                self._require_unchanged()
                raise StorageFailed(f"{problem}; no backup was added")
        self._may_have_committed = True
        self._storage.replace_if_unchanged(MANIFEST, encode_manifest(manifest), self._version)
        # Read the outcome: if a response was lost, the repeated request fails although the first one succeeded.
        latest, _ = self._directory.read_latest()
        if latest is None or manifest.backup_id not in (latest.backup_id, *(b.backup_id for b in latest.history or ())):
            raise self._conflict()
        return listing

    def prune(self, latest: Manifest | None, listing: dict[str, int]) -> None:
        """Remove the files in `listing` that no backup uses. Removes nothing if a manifest cannot be read."""
        used = {file.name for file in latest.files()} if latest else set()
        for backup_id in self._directory.earlier_ids(latest):
            used.add(manifest_name(backup_id))
            if (manifest := self._directory.read_earlier(backup_id)) is not None:
                used.update(file.name for file in manifest.files())
        unused = [name for name, size in listing.items() if name not in used and size >= 0]
        self._storage.remove_all(filter(earlier_id, unused))
        self._storage.remove_all(name for name in unused if re.match(DATA_FILE, name))

    def remove_leftovers(self) -> None:
        """Free the space of failed runs, as far as that is safe without a commit. A later `prune` removes the rest."""
        try:
            if self._storage.has_lock:
                self.prune(self._directory.read_latest()[0], self._storage.listing())
            elif not self._may_have_committed:
                self._storage.remove_all(self._directory.created)
        except (FlyqError, OSError):
            return  # do not hide the error of the run; `prune` reports a lasting problem

    def _earlier(self, previous: Manifest, now_ms: int) -> list[KeptBackup]:
        if previous.history is None:  # FlyQ 0.2 kept a manifest only if the cluster had lost records
            return [KeptBackup(backup_id, now_ms, held=True) for backup_id in self._directory.earlier_ids(previous)]
        return [backup for backup in previous.history if self._exists(manifest_name(backup.backup_id))]

    def _exists(self, name: str) -> bool:
        """Users remove a backup by deleting its manifest. A listing may be incomplete, so check the file too."""
        try:
            return name in self.sizes or self._storage.size(name) >= 0
        except FileNotFoundError:
            return False

    def _require_unchanged(self) -> None:
        if self._directory.read_latest()[1] != self._version:
            raise self._conflict()

    def _conflict(self) -> DataFolderLocked:
        return DataFolderLocked(f"another backup to {self._storage.path} finished first; this one was discarded")
