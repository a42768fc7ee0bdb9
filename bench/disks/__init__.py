"""Disks that behave like those of most users: a file system with a journal, or flushes that take milliseconds.

See "Other disks" in bench/README.md.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.options import Options
from bench.systems.programs import Unavailable, built, need_program, run

EXT4 = "ext4"
XFS = "xfs"
FLUSH_2_MS = "2ms"
FLUSH_8_MS = "8ms"

_FLUSH_DELAYS_US = {FLUSH_2_MS: 2000, FLUSH_8_MS: 8000}
_MKFS = {
    # By default, the kernel would initialize the inode tables in the background, during the runs.
    EXT4: ("mkfs.ext4", "e2fsprogs", ("-E", "lazy_itable_init=0,lazy_journal_init=0")),
    XFS: ("mkfs.xfs", "xfsprogs", ()),
}
"""The program that creates each file system, its Debian package and its options."""
_IMAGE_BYTES = 8 << 30
"""The image is sparse. With this size, a broker has far more free space than its disk reserve."""


def check_available(disk: str) -> None:
    """Raise `Unavailable` unless `on_disk` can provide the disk."""
    if disk in _FLUSH_DELAYS_US:
        _slow_flush_library()
    elif disk:
        if os.geteuid() != 0 or os.environ.get("FLYQ_TEST_PRIVILEGED") != "1":
            raise Unavailable(f"the rows on {disk} mount a loop device; run them as root, with FLYQ_TEST_PRIVILEGED=1")
        program, package, _ = _MKFS[disk]
        need_program(program, package)


@contextmanager
def on_disk(disk: str, options: Options) -> Iterator[Options]:
    """Yield the options of FlyQ brokers that use the disk. Raises `Unavailable`."""
    check_available(disk)
    if not disk:
        yield options
    elif disk in _FLUSH_DELAYS_US:
        variables = {"LD_PRELOAD": _slow_flush_library(), "BENCH_FLUSH_DELAY_US": str(_FLUSH_DELAYS_US[disk])}
        yield options._replace(environment=(*options.environment, *variables.items()))
    else:
        with _new_file_system(disk, options.directory) as directory:
            yield options._replace(directory=directory)


def _slow_flush_library() -> str:
    command = need_program("cc", "gcc"), "-O2", "-shared", "-fPIC", "-o", "slow_flush.so", "slow_flush.c"
    return str(built("slow-flush", Path(__file__).parent / "library", command) / "slow_flush.so")


@contextmanager
def _new_file_system(kind: str, parent: Path) -> Iterator[Path]:
    """Mount a new file system whose image is in `parent`, and yield its root."""
    program, _, mkfs_options = _MKFS[kind]
    with tempfile.TemporaryDirectory(prefix=f"{kind}-", dir=parent) as name:
        directory = Path(name).resolve()
        image = directory / "image"
        root = directory / "root"
        root.mkdir()
        with image.open("wb") as file:
            file.truncate(_IMAGE_BYTES)
        run([program, "-q", *mkfs_options, str(image)], directory)
        # With direct I/O, the image's pages are not cached and written back a second time.
        device = run(["losetup", "--find", "--show", "--direct-io=on", str(image)], directory).strip()
        try:
            run(["mount", device, str(root)], directory)
        finally:
            run(["losetup", "--detach", device], directory)  # takes effect once the device is unused
        try:
            yield root
        finally:
            run(["umount", "--lazy", str(root)], directory)
