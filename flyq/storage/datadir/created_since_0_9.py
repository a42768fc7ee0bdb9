"""The file that shows that 0.9 or later created the cluster, which therefore needs no rollback to an earlier release.

It decides the default of `broker.auto_demote` (B14), the form of producer ids, and whether a restore may raise the
feature level (M20); docs/reference/file-formats.md lists the effects. It is a file, because an entry in the
configuration or the metadata would prevent a rollback to 0.8.0.
"""

from __future__ import annotations

from flyq.host.filesystem import FileSystem, write_durably
from flyq.storage.datadir.directory import translate_os_errors

CREATED_SINCE_0_9_FILE = "auto-demote"
"""Named after its first effect. Released versions read this name."""
_LEVEL_OF_0_9 = 13


def is_created_since_0_9(fs: FileSystem, data_dir: str) -> bool:
    return fs.exists(f"{data_dir}/{CREATED_SINCE_0_9_FILE}")


def mark_created_since_0_9(fs: FileSystem, data_dir: str) -> None:
    """Create the empty file durably. Raises `OSError`."""
    write_durably(fs, f"{data_dir}/{CREATED_SINCE_0_9_FILE}", b"")


def excludes_earlier_releases(offered_level: int) -> bool:
    """Whether a new broker starts at a level that releases before 0.9 lack."""
    return offered_level >= _LEVEL_OF_0_9


def mark_new_standalone(fs: FileSystem, data_dir: str, offered_level: int) -> None:
    """Create the file if a new standalone broker's level excludes earlier releases. Raises `FlyqError`."""
    if excludes_earlier_releases(offered_level):
        with translate_os_errors(f"writing {CREATED_SINCE_0_9_FILE}", data_dir):
            mark_created_since_0_9(fs, data_dir)
