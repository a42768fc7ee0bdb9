"""The disks that tests mount do not outlive them."""

import os

import pytest

from tests.support.storage.loop_disk import LoopDisk, require_privileges

pytestmark = pytest.mark.privileged


def test_a_disk_that_is_in_use_is_unmounted(tmp_path):
    require_privileges("mkfs.ext4", "losetup")
    disk = LoopDisk(tmp_path, 8)
    disk.mount()
    with (disk.directory / "file").open("wb"):
        disk.unmount()
        assert not os.path.ismount(disk.directory)
