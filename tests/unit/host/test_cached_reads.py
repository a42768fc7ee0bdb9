"""Reads from the page cache, through Python's own call and through the C library."""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flyq.host import cached_reads
from flyq.host.os_filesystem import OsFile

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="preadv2 needs Linux")

DATA = bytes(range(100))
LIBC = ctypes.CDLL(None, use_errno=True)


@pytest.fixture
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("cached") / "f"  # `tmp_path` is on tmpfs, which refuses RWF_NOWAIT
    path.write_bytes(DATA)
    file = OsFile(str(path), os.O_RDWR)
    yield file
    file.close()
    path.unlink()


@pytest.fixture(params=["selected", "libc"])
def real_call(request, file, monkeypatch):
    if request.param == "libc":
        monkeypatch.setattr(cached_reads, "read", cached_reads.through_libc(LIBC))
    try:
        cached_reads.read(file._fd, bytearray(1), 0)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        pytest.skip("the temporary directory's file system does not support RWF_NOWAIT")


def fake_libc(monkeypatch, count, code=0):
    def preadv2(*_):
        ctypes.set_errno(code)
        return count

    monkeypatch.setattr(cached_reads, "read", cached_reads.through_libc(SimpleNamespace(preadv2=preadv2)))


@pytest.mark.parametrize(("length", "offset"), [(100, 0), (7, 13), (50, 90), (5, 100), (5, 200), (0, 3)])
def test_cached_bytes_are_read_without_a_thread(real_call, file, length, offset):
    assert file.pread_cached(length, offset) == DATA[offset : offset + length]


@pytest.mark.parametrize("offset", [2**31, 2**32 + 1])
def test_offsets_have_64_bits(real_call, file, offset):
    file.write_at(offset, b"far")
    assert file.pread_cached(10, offset) == b"far"


def test_an_error_names_the_file(real_call, file):
    file.close()
    with pytest.raises(OSError, match="Bad file descriptor") as caught:
        file.pread_cached(10, 0)
    assert caught.value.filename == file.path


def test_the_call_does_not_wait(real_call):
    """Without the flag, this read would block. A regular file cannot be kept out of the page cache reliably."""
    with open(os.eventfd(0), "rb") as never_readable, pytest.raises(BlockingIOError):
        cached_reads.read(never_readable.fileno(), bytearray(8), -1)


@pytest.mark.parametrize("name", ["EAGAIN", "EINTR", "EOPNOTSUPP", "ENOSYS", "EPERM"])
def test_a_refused_read_is_left_to_a_thread(file, monkeypatch, name):
    fake_libc(monkeypatch, -1, getattr(errno, name))
    assert file.pread_cached(10, 0) is None


@pytest.mark.parametrize("count", [4, 0])  # Linux 5.9 and 5.10 can return 0 before the end of the file
def test_a_short_read_is_not_the_end_of_the_file(file, monkeypatch, count):
    fake_libc(monkeypatch, count)
    assert file.pread_cached(10, 0) is None


def test_a_disk_error_is_raised(file, monkeypatch):
    fake_libc(monkeypatch, -1, errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        file.pread_cached(10, 0)


def test_glibc_is_called_by_the_name_with_64_bit_offsets():
    libc = SimpleNamespace(preadv2=Mock(return_value=32), preadv64v2=Mock(return_value=64))
    assert cached_reads.through_libc(libc)(0, bytearray(64), 0) == 64


def test_without_the_call_every_read_is_left_to_a_thread(file, monkeypatch):
    monkeypatch.setattr(cached_reads, "read", cached_reads.through_libc(SimpleNamespace()))
    assert file.pread_cached(10, 0) is None
    assert file.pread(200, 90) == DATA[90:]
