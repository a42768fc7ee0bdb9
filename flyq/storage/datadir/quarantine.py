"""`quarantine/<n>/<name>`: holds partition directories that the cluster metadata does not account for.

They keep their names so that an operator can move them back. The broker never opens or deletes them.
"""

from __future__ import annotations

from flyq.host.filesystem import FileSystem

QUARANTINE = "quarantine"


def new_quarantine_directory(fs: FileSystem, data_dir: str) -> str:
    """Return the path of an empty numbered directory in `quarantine/`, creating it if needed. Raises `OSError`."""
    number = 1
    while fs.exists(path := f"{data_dir}/{QUARANTINE}/{number}") and (not fs.is_dir(path) or fs.list_dir(path)):
        number += 1
    fs.make_dirs(path)
    return path


def list_quarantined(fs: FileSystem, data_dir: str) -> list[str]:
    """Return the quarantined directories, relative to `data_dir`. Raises `OSError`."""

    def subdirectories(parent: str) -> list[str]:
        paths = [f"{parent}/{name}" for name in fs.list_dir(f"{data_dir}/{parent}")]
        return [path for path in paths if fs.is_dir(f"{data_dir}/{path}")]

    if not fs.is_dir(f"{data_dir}/{QUARANTINE}"):
        return []
    return [path for numbered in subdirectories(QUARANTINE) for path in subdirectories(numbered)]
