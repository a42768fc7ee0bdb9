"""Counts the bytes that are read from real files."""

from __future__ import annotations

import pytest

from flyq.host.os_filesystem import OsFile


def count_reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gets the size of each read of a segment. Everything is cached, on any file system."""
    sizes: list[int] = []
    pread = OsFile.pread

    def counted(file: OsFile, length: int, offset: int) -> bytearray:
        data = pread(file, length, offset)
        if file.path.endswith(".log"):
            sizes.append(len(data))
        return data

    for name in ("pread", "pread_cached"):
        monkeypatch.setattr(OsFile, name, counted)
    return sizes
