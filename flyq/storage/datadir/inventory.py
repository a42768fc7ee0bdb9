"""Identifies the partition directories on disk and moves those of other clusters to `set-aside/`."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, ForeignFolder
from flyq.model.ids import PartitionId
from flyq.storage.datadir.directory import (
    check_directory_meta,
    move_to_set_aside,
    partition_directories,
    write_directory_meta,
)
from flyq.storage.datadir.manifest import REBUILD_FILE, Manifest
from flyq.storage.files.directory_names import qualified_name
from flyq.storage.files.identity import PartitionIdentity, read_identity


class SetAsideDirectory(NamedTuple):
    """A directory that was moved to `set-aside/`, with the reason and its new path."""

    directory: str
    reason: str
    moved_to: str


class Inventory(NamedTuple):
    """The paths and identities of this cluster's partition directories, and the directories that were set aside."""

    directories: dict[PartitionId, str]
    identities: list[PartitionIdentity]
    set_aside: list[SetAsideDirectory]


def scan_partition_directories(fs: FileSystem, data_dir: str, cluster_id: str) -> Inventory:
    """Identify every partition directory. Raises `OSError`, or `CorruptState` if two have the same id.

    A directory is moved to `set-aside/` if its `partition.meta` is unreadable, names another cluster, or does not match
    the directory's name (B1).
    """
    inventory = Inventory({}, [], [])
    for name in partition_directories(fs, data_dir):
        directory = f"{data_dir}/{name}"
        try:
            identity = _validate_identity(read_identity(fs, directory), name, cluster_id)
        except ForeignFolder as error:
            moved_to = move_to_set_aside(fs, data_dir, name)
            inventory.set_aside.append(SetAsideDirectory(directory, error.message, moved_to))
            continue
        if other := inventory.directories.get(identity.partition_id):
            raise CorruptState(
                f"{other} and {directory} both have partition id {identity.partition_id}: move the one that should not "
                "be served out of the data directory, and keep it"
            )
        inventory.directories[identity.partition_id] = directory
        inventory.identities.append(identity)
    return inventory


def cluster_identities(fs: FileSystem, data_dir: str, cluster_id: str) -> list[PartitionIdentity]:
    """Return the identities of this cluster's partition directories. Read-only. Raises `OSError`."""
    found = []
    for name in partition_directories(fs, data_dir):
        try:
            found.append(_validate_identity(read_identity(fs, f"{data_dir}/{name}"), name, cluster_id))
        except ForeignFolder:
            continue
    return found


def _validate_identity(identity: PartitionIdentity, name: str, cluster_id: str) -> PartitionIdentity:
    if identity.cluster_id != cluster_id:
        raise ForeignFolder(f"{name} belongs to cluster {identity.cluster_id}, not to {cluster_id}")
    if name not in (identity.directory_name, qualified_name(identity)):
        raise ForeignFolder(
            f"{name} contains the partition.meta of {identity.directory_name}: the directory was copied or renamed"
        )
    return identity


def open_manifest(
    fs: FileSystem, data_dir: str, cluster_id: str, broker_id: int, note: Callable[[str], None]
) -> Manifest:
    """Load the manifest, create an empty one in a new data directory, or rebuild it at an operator's request.

    The manifest lists the partitions that the data directory should contain. A rebuild is reported through `note`.
    Raises `CorruptState`, `OSError`, or `ForeignFolder` if the directory belongs to another cluster or broker.
    """
    if not check_directory_meta(fs, data_dir, cluster_id, broker_id):
        manifest = Manifest.create(fs, data_dir, {})
        write_directory_meta(fs, data_dir, cluster_id, broker_id)
        return manifest
    request = f"{data_dir}/{REBUILD_FILE}"
    if not fs.exists(request):
        return Manifest.load(fs, data_dir)
    found = cluster_identities(fs, data_dir, cluster_id)
    manifest = Manifest.create(fs, data_dir, {i.partition_id: i.topic for i in found})
    fs.unlink(request)
    fs.sync_dir(data_dir)
    note(f"the manifest was rebuilt from {len(found)} partition directories, as requested by {request}")
    return manifest
