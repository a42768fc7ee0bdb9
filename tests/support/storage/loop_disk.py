"""A private ext4 or XFS disk on a loop device, which a test can fill, make read-only, freeze or power off."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

FILE_SYSTEMS = {"ext4": ("-F", "-m", "0", "-O", "has_journal"), "xfs": ("-f",)}
"""The options for each one's mkfs. XFS needs at least 300 MiB."""
_SHUTDOWN = 0x8004587D
"""Both `EXT4_IOC_SHUTDOWN` and `XFS_IOC_GOINGDOWN`, which also have the same flags."""
_FIFREEZE, _FITHAW = 0xC0045877, 0xC0045878
_FLUSH, _NO_LOG_FLUSH = 0, 2


def require_privileges(*programs: str) -> None:
    """Skip the test unless FLYQ_TEST_PRIVILEGED=1, the user is root and `programs` are installed."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1":
        pytest.skip("mounts loop devices: set FLYQ_TEST_PRIVILEGED=1 to allow that")
    if os.geteuid() != 0:
        pytest.skip("mounting a disk needs root")
    for program in programs:
        if shutil.which(program) is None:
            pytest.skip(f"this machine has no {program}")


class LoopDisk:
    """A disk image that is mounted at `directory` between `mount` and `unmount`."""

    def __init__(self, parent: Path, mib: int, *mkfs_options: str, file_system: str = "ext4") -> None:
        self.file_system = file_system
        self.image = parent / "disk.img"
        self.directory = parent / "disk"
        self.directory.mkdir()
        with self.image.open("wb") as file:
            file.truncate(mib << 20)
        _run(f"mkfs.{file_system}", "-q", *FILE_SYSTEMS[file_system], *mkfs_options, str(self.image))

    def mount(self) -> None:
        """Mount the image on a new loop device, since another program's mount namespace may still hold the old one."""
        try:
            if _run("losetup", "--associated", str(self.image)):
                # The old device writes its cached blocks when it is released, which would corrupt a shared image.
                copy = self.image.with_suffix(".new")
                _run("cp", "--sparse=always", str(self.image), str(copy))
                copy.replace(self.image)
            device = _run("losetup", "--find", "--show", str(self.image)).strip()
            # XFS would refuse the image while the old device is still mounted.
            options = ("-o", "nouuid") if self.file_system == "xfs" else ()
            try:
                _run("mount", *options, device, str(self.directory))
            finally:
                _run("losetup", "--detach", device)  # Takes effect once the device is unused.
        except subprocess.CalledProcessError as error:
            pytest.skip(f"this machine cannot mount a loop device: {error.stderr.strip()}")

    @property
    def is_mounted(self) -> bool:
        return self._is_inaccessible() or os.path.ismount(self.directory)

    def _is_inaccessible(self) -> bool:
        """Return whether even the root directory fails, as on XFS after a shutdown."""
        try:
            self.directory.lstat()
        except OSError as error:
            return error.errno == errno.EIO
        return False

    def remount(self, options: str) -> None:
        """Change the mount options while the disk is in use."""
        subprocess.run(["mount", "-o", f"remount,{options}", str(self.directory)], check=True)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Block every change to the file system, as `fsfreeze` does."""
        if not self.is_mounted:  # The call would freeze the parent file system.
            raise OSError(f"{self.directory} is not mounted")
        fd = os.open(self.directory, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, _FIFREEZE, 0)
            try:
                yield
            finally:
                fcntl.ioctl(fd, _FITHAW, 0)
        finally:
            os.close(fd)

    def unmount(self) -> None:
        """Unmount the disk if it is mounted."""
        if self.is_mounted:
            self._shut_down(_FLUSH)  # Stop writes from processes that still hold the mount.
            if subprocess.run(["umount", str(self.directory)], capture_output=True, check=False).returncode:
                # It is still in use. A mount that remained would fail the next run of pytest, which removes it.
                _run("umount", "--lazy", str(self.directory))

    def cut_power(self) -> None:
        """Simulate a power failure: writes stop, and unflushed data is gone after the next mount."""
        self._shut_down(_NO_LOG_FLUSH)

    def _shut_down(self, flags: int) -> None:
        if self._is_inaccessible():
            return
        if not self.is_mounted:  # The call would shut down the parent file system.
            raise OSError(f"{self.directory} is not mounted")
        fd = os.open(self.directory, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, _SHUTDOWN, struct.pack("I", flags))
        finally:
            os.close(fd)


def _run(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout
