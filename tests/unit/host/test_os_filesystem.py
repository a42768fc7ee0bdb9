"""Behavior specific to the real filesystem. The conformance suite covers the rest."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from flyq.host import os_filesystem
from flyq.host.filesystem import write_durably
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import DataFolderLocked

_HOLD_LOCK = """
import sys
from flyq.host.os_filesystem import OsFileSystem
lock = OsFileSystem().lock_directory(sys.argv[1])
print("locked", flush=True)
sys.stdin.readline()
"""


def test_the_lock_names_its_holder_and_ends_with_the_process(tmp_path: Path) -> None:
    fs = OsFileSystem()
    holder = subprocess.Popen(
        [sys.executable, "-c", _HOLD_LOCK, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    try:
        assert holder.stdout is not None and holder.stdout.readline() == "locked\n"
        with pytest.raises(DataFolderLocked, match=f"pid {holder.pid}"):
            fs.lock_directory(str(tmp_path))
    finally:
        holder.kill()  # no release: the kernel does it
        holder.communicate()
    fs.lock_directory(str(tmp_path)).release()


@pytest.mark.parametrize("call", ["ftruncate", "pwrite"])
def test_the_lock_works_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    fs = OsFileSystem()
    with monkeypatch.context() as patch:
        patch.setattr(os, call, Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        lock = fs.lock_directory(str(tmp_path))
    with pytest.raises(DataFolderLocked, match="pid unknown"):
        fs.lock_directory(str(tmp_path))
    lock.release()
    fs.lock_directory(str(tmp_path)).release()


def test_a_locking_error_is_not_blamed_on_another_broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flock = Mock(side_effect=OSError(errno.ENOLCK, "No locks available"))
    monkeypatch.setattr("fcntl.flock", flock)
    with pytest.raises(OSError, match="No locks available"):
        OsFileSystem().lock_directory(str(tmp_path))
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(flock.call_args.args[0])


def test_reads_are_completed_when_the_kernel_returns_less(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "f"
    path.write_bytes(bytes(range(100)))
    file = OsFileSystem().open_read(str(path))
    real = os.preadv
    monkeypatch.setattr(os, "preadv", lambda fd, buffers, at, flags=0: real(fd, [buffers[0][:7]], at, flags))
    assert file.pread(50, 10) == bytearray(range(10, 60))
    file.close()


def test_a_dropped_file_gives_its_descriptor_back(tmp_path: Path) -> None:
    fs = OsFileSystem()
    before = len(os.listdir("/proc/self/fd"))
    for i in range(50):
        fs.open_append(str(tmp_path / str(i)))
    assert len(os.listdir("/proc/self/fd")) == before


def test_a_view_outlives_its_map(tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.write_bytes(b"0123456789")
    map_ = OsFileSystem().map_read(str(path))
    part = map_.view()[2:5]
    map_.close()
    assert bytes(part) == b"234"


def test_durable_writing_syncs_the_file_before_the_name_and_the_directory_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    for name in ("writev", "replace", "fsync"):
        monkeypatch.setattr(os, name, _recording(name, steps, getattr(os, name)))
    monkeypatch.setattr(os_filesystem, "_DATASYNC", _recording("fdatasync", steps, os.fdatasync))
    write_durably(OsFileSystem(), str(tmp_path / "state"), b"data")
    assert steps == ["writev", "fdatasync", "replace", "fsync"]


def _recording(name: str, steps: list[str], real: object) -> object:
    def call(*args: object) -> object:
        steps.append(name)
        return real(*args)  # type: ignore[operator]

    return call


def test_new_directories_are_made_durable_in_their_parents(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fs = OsFileSystem()
    synced: list[str] = []
    monkeypatch.setattr(OsFileSystem, "sync_dir", lambda self, path: synced.append(path))
    fs.make_dirs(str(tmp_path / "a" / "b"))
    assert synced == [str(tmp_path), str(tmp_path / "a")]
    fs.make_dirs(str(tmp_path / "a" / "b"))
    assert len(synced) == 2


def test_a_failing_sync_of_everything_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Libc:
        @staticmethod
        def syncfs(fd: int) -> int:
            return -1

    monkeypatch.setattr(os_filesystem, "_libc", Libc)
    with pytest.raises(OSError):
        OsFileSystem().sync_all(str(tmp_path))


def test_the_boot_identity_holds_boot_and_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """B3: another boot or another mount of the directory is another identity."""
    fs = OsFileSystem()
    boot, mount = fs.boot_identity(str(tmp_path)).split(":")
    assert boot == Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    assert mount
    if os.path.ismount("/proc"):
        assert fs.boot_identity("/proc").split(":")[1] != mount
    monkeypatch.setattr(os_filesystem, "_unique_mount_id", lambda path: None)  # a kernel before 6.8
    older = fs.boot_identity(str(tmp_path))
    assert older.split(":")[1].isdigit()
    assert older == fs.boot_identity(str(tmp_path))
