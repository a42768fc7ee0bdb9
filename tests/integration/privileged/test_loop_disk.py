"""The disks that tests mount do not outlive them."""

import os
from pathlib import Path

import pytest

from tests.support.storage.loop_disk import FILE_SYSTEMS, LoopDisk, require_privileges

pytestmark = pytest.mark.privileged


def test_a_disk_that_is_in_use_is_unmounted(tmp_path):
    require_privileges("mkfs.ext4", "losetup")
    disk = LoopDisk(tmp_path, 8)
    disk.mount()
    with (disk.directory / "file").open("wb"):
        disk.unmount()
        assert not os.path.ismount(disk.directory)


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_a_power_cut_keeps_only_flushed_data(tmp_path, file_system):
    require_privileges(f"mkfs.{file_system}", "losetup", "mount", "umount")
    disk = LoopDisk(tmp_path, 320, file_system=file_system)
    path = disk.directory / "file"
    disk.mount()
    try:
        with path.open("wb", buffering=0) as file:
            file.write(b"flushed")
            os.fsync(file.fileno())
            file.write(b" and lost")
        disk.cut_power()
        assert disk.is_mounted
        disk.unmount()
        assert str(disk.directory) not in Path("/proc/self/mounts").read_text()
        disk.mount()
        assert path.read_bytes().rstrip(b"\0") == b"flushed"
    finally:
        disk.unmount()
