"""Flushing and boot identity on macOS, with mocked system calls, and the handling of a failed flush."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from flyq.host import os_filesystem
from flyq.host.filesystem import write_durably
from flyq.host.os_filesystem import OsFileSystem, write_private

F_FULLFSYNC = 51


@pytest.fixture
def macos(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Mock:
    system = Mock(libc=SimpleNamespace())
    monkeypatch.setattr(os_filesystem, "_FULLFSYNC", F_FULLFSYNC)
    monkeypatch.setattr(os_filesystem, "_BOOT_ID_PATH", str(tmp_path / "missing"))
    monkeypatch.setattr(os_filesystem, "_libc", lambda: system.libc)
    monkeypatch.setattr(os_filesystem, "_DATASYNC", system.fsync)
    monkeypatch.setattr(os, "fsync", system.fsync)
    monkeypatch.setattr(os, "sync", system.sync)
    monkeypatch.setattr(fcntl, "fcntl", system.fcntl)
    return system


def test_files_and_directories_get_a_full_fsync(macos: Mock, tmp_path: Path) -> None:
    write_durably(OsFileSystem(), str(tmp_path / "state"), b"x")
    write_private(str(tmp_path / "key"), b"x")
    assert [call.args[1] for call in macos.fcntl.mock_calls] == [F_FULLFSYNC] * 3


def test_only_an_unsupported_full_fsync_falls_back(macos: Mock, tmp_path: Path) -> None:
    macos.fcntl.side_effect = [OSError(errno.EIO, "I/O error"), OSError(errno.ENOTSUP, "not supported")]
    with pytest.raises(OSError, match="I/O error"):
        OsFileSystem().sync_dir(str(tmp_path))
    macos.fsync.assert_not_called()
    OsFileSystem().sync_dir(str(tmp_path))
    macos.fsync.assert_called_once()


def test_without_syncfs_each_file_is_synced(macos: Mock, tmp_path: Path) -> None:
    (tmp_path / "orders-0").mkdir()
    (tmp_path / "orders-0" / "0.log").touch()
    OsFileSystem().write_back(str(tmp_path))
    OsFileSystem().sync_all(str(tmp_path))
    assert [call[0] for call in macos.mock_calls] == ["fsync", "fsync", "fcntl"]
    macos.fsync.side_effect = OSError(errno.EIO, "I/O error")
    with pytest.raises(OSError, match="I/O error"):
        OsFileSystem().sync_all(str(tmp_path))


def test_the_boot_identity_is_the_boot_session(macos: Mock, tmp_path: Path) -> None:
    def sysctlbyname(name: bytes, buffer: Any, *rest: object) -> int:
        buffer.value = {b"kern.bootsessionuuid": b"1234-ABCD"}[name]
        return 0

    macos.libc.sysctlbyname = sysctlbyname
    assert OsFileSystem().boot_identity(str(tmp_path)).startswith("1234-ABCD:")


def test_an_unknown_boot_never_matches(macos: Mock, tmp_path: Path) -> None:
    assert OsFileSystem().boot_identity(str(tmp_path)) != OsFileSystem().boot_identity(str(tmp_path))


@pytest.mark.skipif(not hasattr(os, "posix_fadvise"), reason="needs posix_fadvise")
def test_a_failed_flush_drops_the_cached_pages(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(os_filesystem, "_DATASYNC", Mock(side_effect=OSError(errno.EIO, "I/O error")))
    monkeypatch.setattr(os, "posix_fadvise", advise := Mock())
    with pytest.raises(OSError, match="I/O error"):
        OsFileSystem().open_append(str(tmp_path / "0.log")).sync()
    assert advise.call_args.args[1:] == (0, 0, os.POSIX_FADV_DONTNEED)
