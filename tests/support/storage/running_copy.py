"""Copies a directory that a running broker writes to."""

from __future__ import annotations

import shutil
from pathlib import Path


def copy_running(source: Path, destination: Path, *omitted: str) -> None:
    """Copy everything but temporary files, which a broker's threads can rename after they were listed."""
    shutil.copytree(source, destination, ignore=shutil.ignore_patterns("*.tmp", *omitted))
