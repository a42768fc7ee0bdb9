"""Emptying a broker's data folder of what FlyQ wrote, and of nothing else."""

from __future__ import annotations

from flyq.host.filesystem import FileSystem
from flyq.model.errors import ReadOnlyFolder, UsageError
from flyq.storage.datadir.directory_names import PARTITION_NAME, TEMPORARY_NAME
from flyq.storage.datadir.metadata_index import ACCEPT_OLDER_FILE, METADATA_INDEX_FILE
from flyq.storage.datadir.quarantine import QUARANTINE

MARK = "flyq.meta"
LOCK = ".lock"
_BEFORE_THE_MARK = {LOCK, "raft"}
"""What a start that broke off early may leave."""
_FILES = {LOCK, MARK, "ballast", "checkpoint", "clean-shutdown", "damaged", "incarnation", "lossy", "manifest"}
_FILES |= {"manifest.rebuild", "scrubbed", "standalone", "unflushed", ACCEPT_OLDER_FILE, METADATA_INDEX_FILE}
_FOLDERS = frozenset(("audit", "raft", "set-aside", QUARANTINE))
_PARTITION_META = "partition.meta"
_SHOWN = 5


def entries_to_remove(fs: FileSystem, folder: str) -> list[str]:
    """What FlyQ wrote in a data folder, but for the lock; empty when there is no folder.

    Raises `UsageError` for a folder that holds anything else, naming it, because a wrong path must not cost anybody
    files.
    """
    if not fs.exists(folder):
        return []
    if not fs.is_dir(folder):
        raise UsageError(f"{folder} is not a folder")
    names = sorted(fs.list_dir(folder))
    if MARK not in names and not set(names) <= _BEFORE_THE_MARK:
        raise UsageError(f"{folder} is not empty and is no FlyQ data folder (it has no {MARK}); it was left alone")
    foreign = [name for name in names if not _is_ours(fs, folder, name)]
    if foreign:
        more = f" and {len(foreign) - _SHOWN} more" if len(foreign) > _SHOWN else ""
        raise UsageError(
            f"{folder} holds what FlyQ did not write: {', '.join(foreign[:_SHOWN])}{more}; it was left alone, move "
            "that away first"
        )
    return [name for name in names if name != LOCK]


def empty_data_folder(fs: FileSystem, folder: str) -> None:
    """Remove what FlyQ wrote in a data folder that no broker has open; fine when there is none.

    Raises as `entries_to_remove`, `DataFolderLocked` when a broker runs on it, `ReadOnlyFolder`.
    """
    if not entries_to_remove(fs, folder) and not fs.exists(folder):
        return
    try:
        lock = fs.lock_folder(folder)
        try:
            for name in entries_to_remove(fs, folder):  # as it is now that nobody else writes
                if name != MARK:
                    _remove(fs, f"{folder}/{name}")
            fs.unlink(f"{folder}/{MARK}")  # last: until then the folder is known as what it is
        finally:
            lock.release()
    except OSError as error:
        raise ReadOnlyFolder(f"{folder} cannot be emptied: {error.strerror or error}") from None


def _is_ours(fs: FileSystem, folder: str, name: str) -> bool:
    path = f"{folder}/{name}"
    if not fs.is_dir(path):
        return name.removesuffix(".tmp") in _FILES
    if name in _FOLDERS or TEMPORARY_NAME.match(name):
        return True
    if not PARTITION_NAME.match(name):
        return False
    held = fs.list_dir(path)
    return not held or _PARTITION_META in held or any(file.endswith(".log") for file in held)


def _remove(fs: FileSystem, path: str) -> None:
    if fs.is_dir(path):
        fs.remove_tree(path)
    else:
        fs.unlink(path)
