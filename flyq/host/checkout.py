"""Detects that a compiled module in a checkout is older than its source, whose edits it would hide."""

from __future__ import annotations

import os
from importlib.machinery import EXTENSION_SUFFIXES
from zlib import crc32

_ROOT = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))


def require_current_build(root: str = _ROOT) -> None:
    """Raise `ImportError` if the accelerator was built in `root` from other source. A wheel has no such record."""
    record = os.path.join(root, "flyq", f"_accelerator{EXTENSION_SUFFIXES[0]}.sources")
    for checksum, path in map(str.split, _read(record).decode().splitlines()):
        if crc32(_read(os.path.join(root, path))) != int(checksum):
            raise ImportError(
                f"{path} has changed since it was compiled; run tools/build_accelerator.py, or set FLYQ_NO_EXTENSIONS=1"
            )


def _read(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except FileNotFoundError:
        return b""
