"""Describes the backups in a directory, and finds topics in them. All I/O is blocking."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace

from flyq.backup.directory import MANIFEST, BackupDirectory, manifest_name
from flyq.backup.info import BackupInfo
from flyq.backup.manifest import KeptBackup, Manifest
from flyq.backup.storage import Entry
from flyq.model.errors import CorruptState, FlyqError, StorageFailed, UnknownTopic, UnsupportedVersion, UsageError
from flyq.model.nearest import did_you_mean


def describe(manifest: Manifest) -> BackupInfo:
    size, topics = sum(file.size for file in manifest.files()), tuple(manifest.partitions)
    cluster_id = manifest.metadata.cluster_id
    return BackupInfo(
        manifest.backup_id, cluster_id, manifest.created_ms, size, topics, unconfirmed=bool(manifest.guest)
    )


def list_backups(directory: BackupDirectory, on_error: Callable[[FlyqError], None]) -> Iterator[BackupInfo]:
    """Yield the backups, newest first. `on_error` receives the error of each manifest that cannot be read."""
    latest = None
    try:
        latest = directory.read_manifest()
        yield describe(latest)
    except (CorruptState, UnsupportedVersion) as error:
        on_error(error)
    history = {backup.backup_id: backup for backup in latest.history or ()} if latest else {}
    ids = directory.earlier_ids(latest)
    found = _describe_earlier(directory, ids, history)
    for backup_id in filter(found.__contains__, ids):
        if isinstance(result := found[backup_id], FlyqError):
            on_error(result)
        elif kept := history.get(backup_id):
            yield replace(result, held=kept.is_sole_copy, unconfirmed=bool(kept.guest))
        else:
            yield replace(result, held=True)


def _describe_earlier(
    directory: BackupDirectory, ids: list[str], history: dict[str, KeptBackup]
) -> dict[str, BackupInfo | FlyqError]:
    """Describe the backups that still exist. Of the unchanged manifests with the same topics, only one is read."""
    found: dict[str, BackupInfo | FlyqError] = {}
    listed: dict[str, Entry] = {}
    with contextlib.suppress(StorageFailed, OSError):  # the caller may be allowed only to read
        listed = directory.control_files() if ids else {}

    def read(backup_id: str) -> None:
        try:
            if manifest := directory.read_earlier(backup_id):
                found[backup_id] = describe(manifest)
        except (CorruptState, UnsupportedVersion) as error:
            found[backup_id] = type(error)(error.message, error.details)  # a traceback would keep the file in memory

    summaries = {
        key: backup.summary
        for key, backup in history.items()
        if backup.summary and (entry := listed.get(manifest_name(key))) and entry.etag == backup.summary.etag
    }
    examples = {summary.names_hash: key for key, summary in reversed(summaries.items())}
    directory.for_each_earlier(examples.values(), read, listed)
    for key, summary in summaries.items():
        if isinstance(example := found.get(examples[summary.names_hash]), BackupInfo):
            found[key] = replace(example, backup_id=key, created_ms=summary.created_ms, size_bytes=summary.size_bytes)
    directory.for_each_earlier([key for key in ids if key not in found], read, listed)
    return found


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
