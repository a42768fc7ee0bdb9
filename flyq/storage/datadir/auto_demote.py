"""The `auto-demote` file: the cluster was created with `broker.auto_demote` on by default (B14).

The default is not in the configuration file or the metadata, where it would prevent a rollback to 0.8.0.
The file also shows a restore that 0.9 or later created the cluster (M20).
"""

from __future__ import annotations

from flyq.host.filesystem import FileSystem, write_durably

AUTO_DEMOTE_FILE = "auto-demote"


def has_auto_demote(fs: FileSystem, data_dir: str) -> bool:
    return fs.exists(f"{data_dir}/{AUTO_DEMOTE_FILE}")


def write_auto_demote(fs: FileSystem, data_dir: str) -> None:
    """Create the empty file durably. Raises `OSError`."""
    write_durably(fs, f"{data_dir}/{AUTO_DEMOTE_FILE}", b"")
