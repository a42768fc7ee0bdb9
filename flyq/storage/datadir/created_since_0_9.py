"""The file that shows that 0.9 or later created the cluster, which therefore needs no rollback to an earlier release.

It decides the default of `broker.auto_demote` (B14), the form of producer ids, and whether a restore may raise the
feature level (M20); docs/reference/file-formats.md lists the effects. It is a file, because an entry in the
configuration or the metadata would prevent a rollback to 0.8.0.
"""

from __future__ import annotations

from flyq.host.filesystem import FileSystem, write_durably

CREATED_SINCE_0_9_FILE = "auto-demote"
"""Named after its first effect. Released versions read this name."""


def is_created_since_0_9(fs: FileSystem, data_dir: str) -> bool:
    return fs.exists(f"{data_dir}/{CREATED_SINCE_0_9_FILE}")


def mark_created_since_0_9(fs: FileSystem, data_dir: str) -> None:
    """Create the empty file durably. Raises `OSError`."""
    write_durably(fs, f"{data_dir}/{CREATED_SINCE_0_9_FILE}", b"")
