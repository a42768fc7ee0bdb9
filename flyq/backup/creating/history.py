"""Adds a backup to a directory and removes expired ones, without harm from concurrent runs. All I/O is blocking.

A run reads the latest manifest, writes data files with new random names, lists the directory, and commits by replacing
the manifest if it is unchanged. It then removes only unused files from that listing. Any other run that wrote such a
file had read an older manifest, so it can never commit. A later run uses only the files that the new manifest keeps,
and files that were written after the commit. Removal is therefore safe however long it is delayed.

The manifest names the backups that are kept. A name that is missing from a listing can thus only delay a removal, and
an expired manifest that a delayed run writes again is not a backup.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Iterator
from itertools import takewhile

from msgspec.structs import replace

from flyq.backup.creating.checkpoint import CHECKPOINT_FILE
from flyq.backup.directory import MANIFEST, MAX_MANIFEST_BYTES, BackupDirectory, earlier_id, manifest_name
from flyq.backup.manifest import DATA_FILE, KeptBackup, Manifest, encode_manifest
from flyq.backup.retention import Retention
from flyq.model.errors import CorruptState, DataFolderLocked, FlyqError, StorageFailed, UnsupportedVersion

_UNTIL_TAKEOVER = 2**47
"""A `protected_until_ms` that is never reached: only a takeover ends the protection."""


class History:
    """The backups in a directory, as seen by one run. Methods raise `FlyqError` or `OSError`."""

    def __init__(self, directory: BackupDirectory) -> None:
        self._directory, self._storage = directory, directory.storage
        self.latest, self._version = directory.read_latest()
        self.sizes = {name: entry.size for name, entry in directory.control_files().items()}
        """The size of each manifest and checkpoint when the run began."""
        self.expired: list[KeptBackup] = []
        """The backups that `select` did not keep."""
        self.guest = 0
        """The `Manifest.guest` of the new backup. Only backups with the same number can expire."""
        self.take_over = False
        """Whether all earlier backups become the owner's."""
        self.may_be_copy = False
        """Whether this cluster may be a copy of the one whose backups it continues. Those are then protected."""
        self.demoted: dict[str, int] = {}
        """The new `guest` number of each backup that turned out to be, or may be, a copy's."""
        self.protected: list[KeptBackup] = []
        """The backups that `select` kept only because they are protected."""
        self._may_have_committed = False
        if self.latest is None and any(map(earlier_id, self.sizes)):
            self.require_unchanged()
            raise CorruptState(
                f"{self._storage.path_of(MANIFEST)} is missing, but earlier backups exist; use a new location"
            )

    def guests(self) -> set[int]:
        """Return the `guest` numbers of all backups."""
        if self.latest is None:
            return set()
        return {self.latest.guest, *(b.guest for b in self.latest.history or () if self._exists(b))}

    def last_backups(self) -> Iterator[Manifest]:
        """Yield each cluster's last readable backup and those marked `before_restart`, with that cluster's history."""
        if self.latest is None:
            return
        yield self.latest
        seen, history = {self.latest.guest}, self.latest.history or []
        for rank, backup in enumerate(history, 1):
            is_wanted = backup.before_restart or backup.guest not in seen
            with contextlib.suppress(CorruptState, UnsupportedVersion):
                if is_wanted and (found := self._directory.read_earlier(backup.backup_id)):
                    seen.add(backup.guest)
                    own = [earlier for earlier in history[rank:] if earlier.guest == backup.guest]
                    yield replace(found, guest=backup.guest, history=own)

    def after(self, backup: Manifest) -> dict[str, int]:
        """Return the `guest` number of each newer backup, by its ID."""
        assert self.latest is not None
        guests = [
            (self.latest.backup_id, self.latest.guest),
            *((b.backup_id, b.guest) for b in self.latest.history or ()),
        ]
        return dict(takewhile(lambda item: item[0] != backup.backup_id, guests))

    def select(
        self, retention: Retention, now_ms: int, *, previous_is_sole_copy: bool
    ) -> tuple[list[KeptBackup], set[str]]:
        """Return the backups before a new one, newest first, and the IDs of those to keep. Changes no file."""
        if self.latest is None:
            return [], set()
        replaced = KeptBackup(self.latest.backup_id, max(now_ms, self.latest.created_ms), previous_is_sole_copy)
        replaced.guest = self.latest.guest
        earlier = [replace(backup, pinned=False) for backup in (replaced, *self._earlier(self.latest, now_ms))]
        for backup in earlier:
            backup.guest = 0 if self.take_over else self.demoted.get(backup.backup_id, backup.guest)
            if self.take_over:
                backup.before_restart, backup.protected_until_ms = False, 0
        present = [earlier[0], *filter(self._exists, earlier[1:])]
        own = [backup for backup in present if backup.guest == self.guest]
        kept = {backup.backup_id for backup in retention.kept(own, now_ms)}
        if own:
            own[0].before_restart = self.may_be_copy
        for backup in own:
            if self.may_be_copy or backup.protected_until_ms:
                backup.protected_until_ms = _UNTIL_TAKEOVER
        self.protected = [backup for backup in own if backup.protected_until_ms and backup.backup_id not in kept]
        kept |= {backup.backup_id for backup in present if backup.guest != self.guest or backup.protected_until_ms}
        self.expired = [backup for backup in present if backup.backup_id not in kept]
        return earlier, kept

    def commit(
        self,
        manifest: Manifest,
        retention: Retention,
        *,
        previous_is_sole_copy: bool,
        listing: dict[str, int] | None = None,
    ) -> dict[str, int]:
        """Make `manifest` the latest backup, and set its history. Return the listing to pass to `prune`.

        A `listing` from after the run wrote its last file saves making another.
        """
        previous, now_ms = self.latest, manifest.created_ms
        self.require_unchanged()
        earlier, kept = self.select(retention, now_ms, previous_is_sole_copy=previous_is_sole_copy)
        manifest.guest = self.guest
        manifest.history = list(self._with_files(manifest, earlier, kept))
        if previous is not None and previous.backup_id in kept:
            name = manifest_name(previous.backup_id)
            if etag := self._storage.replace(name, encode_manifest(replace(previous, history=None))):
                manifest.history[0].summary = previous.summary(etag)
        data = encode_manifest(manifest)
        if len(data) > MAX_MANIFEST_BYTES:
            raise StorageFailed(f"the manifest would exceed {MAX_MANIFEST_BYTES} bytes; no backup was added")
        if listing is None:
            listing = self._directory.listing(previous)
        if problems := self._directory.size_problems(manifest.files(), listing):
            self.require_unchanged()
            raise StorageFailed(f"{min(problems.values())}; no backup was added")
        self._may_have_committed = True
        self._storage.replace_if_unchanged(MANIFEST, data, self._version)
        # Read the outcome: if a response was lost, the repeated request fails although the first one succeeded.
        latest, version = self._directory.read_latest()
        if latest is None or manifest.backup_id not in (latest.backup_id, *(b.backup_id for b in latest.history or ())):
            if version == self._version:
                raise StorageFailed(
                    f"{self._storage.path}: the store refused a conditional write of the manifest, or returned an "
                    "outdated one, although no other backup was added"
                )
            raise self._conflict()
        return listing

    def prune(self, latest: Manifest | None, listing: dict[str, int]) -> None:
        """Remove the files in `listing` that no backup uses. Removes nothing if a backup's files are not known."""
        used: set[str] = set()
        if latest is not None:
            used.update(file.name for file in latest.files())
            earlier = self._earlier(latest, 0)
            present = {b.backup_id for b in earlier if manifest_name(b.backup_id) in listing or self._exists(b)}
            for backup in self._with_files(latest, earlier, present):
                used.add(manifest_name(backup.backup_id))
                used.update(self._file_names(backup.backup_id) if backup.files is None else backup.files)
        unused = [name for name, size in listing.items() if name not in used and size >= 0]
        self._storage.remove_all(filter(earlier_id, unused))
        self._storage.remove_all(
            name for name in unused if re.match(DATA_FILE, name) or CHECKPOINT_FILE.fullmatch(name)
        )

    def remove_leftovers(self) -> None:
        """Free the space of failed runs, as far as that is safe without a commit. A later `prune` removes the rest."""
        created = self._directory.created
        try:
            if self._storage.has_lock:
                self.prune(self._directory.read_latest()[0], self._storage.listing())
            elif not self._may_have_committed and not any(map(CHECKPOINT_FILE.fullmatch, created)):
                self._storage.remove_all(created)
            else:  # another run may use the files of a checkpoint, until the manifest changes
                latest, version = self._directory.read_latest()
                if latest is not None and version != self._version:
                    self.prune(latest, dict.fromkeys(created, 0))
        except (FlyqError, OSError):
            return  # do not hide the error of the run; `prune` reports a lasting problem

    def _with_files(self, latest: Manifest, earlier: list[KeptBackup], kept: Collection[str]) -> Iterator[KeptBackup]:
        """Yield the `kept` backups, each with the files that no newer one uses, unless its manifest is unreadable.

        The backups that use a file are consecutive. So a removed backup can pass files on only to the next older one
        that is kept, and only that manifest must be read.
        """
        used, inherits = {file.name for file in latest.files()}, False
        for backup in earlier:
            files = backup.files
            if backup.backup_id not in kept:
                inherits |= files != []
                continue
            if files is None or inherits:
                try:
                    files = sorted(self._file_names(backup.backup_id) - used)
                except (CorruptState, UnsupportedVersion):
                    files = None
            inherits = False
            used.update(files or ())
            yield replace(backup, files=files)

    def _file_names(self, backup_id: str) -> set[str]:
        manifest = self.latest
        if manifest is None or manifest.backup_id != backup_id:
            manifest = self._directory.read_manifest(manifest_name(backup_id))
        return {file.name for file in manifest.files()}

    def _earlier(self, previous: Manifest, now_ms: int) -> list[KeptBackup]:
        if previous.history is None:  # FlyQ 0.2 kept a manifest only if the cluster had lost records
            return [
                KeptBackup(backup_id, now_ms, is_sole_copy=True) for backup_id in self._directory.earlier_ids(previous)
            ]
        return previous.history

    def _exists(self, backup: KeptBackup) -> bool:
        """Users remove a backup by deleting its manifest. A listing may be incomplete, so check the file too."""
        name = manifest_name(backup.backup_id)
        try:
            return name in self.sizes or self._storage.size(name) >= 0
        except FileNotFoundError:
            return False

    def require_unchanged(self) -> None:
        """Raise `DataFolderLocked` if another run has added a backup."""
        if self._directory.read_latest()[1] != self._version:
            raise self._conflict()

    def _conflict(self) -> DataFolderLocked:
        return DataFolderLocked(f"another backup to {self._storage.path} finished first; this one was discarded")
