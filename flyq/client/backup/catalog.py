"""Describes the backups in a directory, and finds topics in them. All I/O is blocking."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from flyq.client.backup.directory import MANIFEST, BackupDirectory, manifest_name
from flyq.client.backup.info import BackupInfo
from flyq.client.backup.manifest import KeptBackup, Manifest
from flyq.model.errors import CorruptState, FlyqError, UnknownTopic, UnsupportedVersion, UsageError
from flyq.model.nearest import did_you_mean


def describe(manifest: Manifest, *, is_sole_copy: bool = False) -> BackupInfo:
    size, topics = sum(file.size for file in manifest.files()), tuple(manifest.partitions)
    cluster_id = manifest.metadata.cluster_id
    return BackupInfo(
        manifest.backup_id,
        cluster_id,
        manifest.created_ms,
        size,
        topics,
        is_sole_copy,
        unconfirmed=bool(manifest.guest),
    )


def list_backups(directory: BackupDirectory, on_error: Callable[[FlyqError], None]) -> Iterator[BackupInfo]:
    """Yield the backups, newest first. `on_error` receives the error of each manifest that cannot be read."""
    latest = None
    try:
        latest = directory.read_manifest()
        yield describe(latest)
    except (CorruptState, UnsupportedVersion) as error:
        on_error(error)
    history = latest.history if latest else None
    ordinary = {backup.backup_id for backup in history or () if not backup.is_sole_copy}
    for backup_id in directory.earlier_ids(latest):
        try:
            if (manifest := directory.read_earlier(backup_id)) is not None:
                manifest.guest = _guest(manifest, history)
                yield describe(manifest, is_sole_copy=backup_id not in ordinary)
        except (CorruptState, UnsupportedVersion) as error:
            on_error(error)


def update_guest(directory: BackupDirectory, manifest: Manifest) -> None:
    """Take an earlier backup's `guest` from the latest manifest, if that is readable."""
    with contextlib.suppress(CorruptState, UnsupportedVersion):
        manifest.guest = _guest(manifest, directory.read_manifest().history)


def _guest(manifest: Manifest, history: list[KeptBackup] | None) -> int:
    """A takeover changes only the history, not the earlier manifests."""
    return next((backup.guest for backup in history or () if backup.backup_id == manifest.backup_id), manifest.guest)


def default_backup(directory: BackupDirectory) -> tuple[Manifest, list[str]]:
    """Return the owner's last backup, and warnings if another may be wanted. Raises as `read_manifest` does."""
    latest = directory.read_manifest()
    if not latest.guest:
        return latest, _restart_warnings(latest)
    newer = (
        f"the latest backup is from cluster {latest.metadata.cluster_id}, whose takeover is unconfirmed; unless that "
        f"was a rehearsal, restore it with --backup {latest.backup_id}"
    )
    for backup in latest.history or ():
        if not backup.guest and (manifest := directory.read_earlier(backup.backup_id)):
            return manifest, [f"using the older backup {manifest.backup_id}: {newer}", *_restart_warnings(latest)]
    raise UsageError(newer)


def _restart_warnings(latest: Manifest) -> list[str]:
    marked = [backup.backup_id for backup in latest.history or () if backup.before_restart and not backup.guest]
    return [
        f"the cluster may have been restarted or copied after backup {backup_id}; if a copy of its disks has used "
        "this location, pass --backup with an earlier backup"
        for backup_id in marked[:1]
    ]


def missing_topic(directory: BackupDirectory, manifest: Manifest, name: str) -> UnknownTopic:
    """Return the error for a topic that `manifest` lacks. It names the newest backup with it, the owner's first."""
    backups = enumerate(list_backups(directory, lambda error: None))
    for rank, backup in sorted(backups, key=lambda item: item[1].unconfirmed):
        if name in backup.topics:
            where = manifest_name(backup.backup_id) if rank else MANIFEST
            return UnknownTopic(
                f"this backup has no topic {name!r}, but backup {backup.backup_id} ({where}) has it; "
                f"select that one with --backup {backup.backup_id}"
            )
    return UnknownTopic(f"the backup has no topic {name!r}{did_you_mean(name, manifest.partitions)}")
