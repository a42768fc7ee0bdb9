"""The contract of every `FileSystem` implementation, tested on the real disk and the simulated one."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import NamedTuple

import pytest

from flyq.host.filesystem import FileSystem, write_durably
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import DataFolderLocked
from tests.support.sim_filesystem import SimFileSystem


class Place(NamedTuple):
    """A filesystem and an empty directory on it."""

    fs: FileSystem
    root: str


@pytest.fixture(params=["os", "sim"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Place:
    if request.param == "os":
        return Place(OsFileSystem(), str(tmp_path))
    fs = SimFileSystem(seed=1)
    fs.make_dirs("/data")
    return Place(fs, "/data")


def put(place: Place, name: str, data: bytes) -> str:
    """Create a file and return its path."""
    path = f"{place.root}/{name}"
    file = place.fs.open_append(path)
    assert file.append([data]) == len(data)
    file.close()
    return path


def test_appends_are_sequential_and_reads_are_positional(place: Place) -> None:
    file = place.fs.open_append(f"{place.root}/a")
    assert file.size() == 0
    assert file.append([b"one", bytearray(b"two"), memoryview(b"three")]) == 11
    assert file.append([b"!"]) == 1
    assert file.size() == 12
    assert file.pread(5, 3) == bytearray(b"twoth")
    assert file.pread(100, 6) == bytearray(b"three!")  # short only at the end
    assert file.pread(10, 12) == bytearray()
    assert file.pread(10, 99) == bytearray()
    file.sync()
    file.close()


def test_many_buffers_are_one_append(place: Place) -> None:
    file = place.fs.open_append(f"{place.root}/a")
    parts = [bytes([i % 256]) * 3 for i in range(3000)]  # more than one writev takes
    assert file.append(parts) == 9000
    assert file.pread(9000, 0) == b"".join(parts)
    file.close()


def test_cached_reads_return_the_same_bytes_or_nothing(place: Place) -> None:
    put(place, "a", b"0123456789")
    file = place.fs.open_read(f"{place.root}/a")
    assert file.pread_cached(4, 2) in (bytearray(b"2345"), None)
    assert file.pread_cached(100, 8) in (bytearray(b"89"), None)
    file.close()


def test_a_reopened_file_is_appended_to(place: Place) -> None:
    path = put(place, "a", b"abc")
    file = place.fs.open_append(path)
    file.append([b"def"])
    file.close()
    assert place.fs.read_bytes(path) == b"abcdef"
    assert place.fs.file_size(path) == 6


def test_truncation_moves_the_place_of_the_next_append(place: Place) -> None:
    path = put(place, "a", b"abcdef")
    file = place.fs.open_append(path)
    file.truncate(2)
    assert file.size() == 2
    file.append([b"X"])
    assert file.pread(10, 0) == bytearray(b"abX")
    file.truncate(5)  # longer: zeros
    assert file.pread(10, 0) == bytearray(b"abX\0\0")
    file.close()


def test_exclusive_opening_needs_a_free_name(place: Place) -> None:
    path = f"{place.root}/a"
    place.fs.open_append(path, exclusive=True).close()
    with pytest.raises(FileExistsError):
        place.fs.open_append(path, exclusive=True)
    place.fs.open_append(path).close()


def test_a_file_opened_for_reading_takes_no_writes(place: Place) -> None:
    path = put(place, "a", b"abc")
    file = place.fs.open_read(path)
    with pytest.raises(OSError):
        file.append([b"x"])
    with pytest.raises(OSError):
        file.truncate(0)
    file.close()
    assert place.fs.read_bytes(path) == b"abc"


def test_a_closed_file_refuses_everything_and_closes_again(place: Place) -> None:
    file = place.fs.open_append(f"{place.root}/a")
    file.close()
    file.close()
    for use in (file.size, file.sync, lambda: file.append([b"x"]), lambda: file.pread(1, 0)):
        with pytest.raises(OSError) as caught:
            use()
        assert caught.value.errno == errno.EBADF


def test_the_error_names_the_missing_path(place: Place) -> None:
    nothing = f"{place.root}/nothing"
    for use in (
        lambda: place.fs.open_read(nothing),
        lambda: place.fs.map_read(nothing),
        lambda: place.fs.read_bytes(nothing),
        lambda: place.fs.file_size(nothing),
        lambda: place.fs.list_dir(nothing),
        lambda: place.fs.sync_dir(nothing),
        lambda: place.fs.sync_all(nothing),
        lambda: place.fs.open_append(f"{nothing}/deeper"),
        lambda: place.fs.rename(nothing, f"{place.root}/other"),
        lambda: place.fs.lock_directory(nothing),
    ):
        with pytest.raises(FileNotFoundError):
            use()
    assert not place.fs.exists(nothing)
    assert not place.fs.is_dir(nothing)


def test_removing_a_missing_path_succeeds(place: Place) -> None:
    place.fs.unlink(f"{place.root}/nothing")
    place.fs.unlink(f"{place.root}/no/folder")
    place.fs.remove_tree(f"{place.root}/nothing")
    assert not place.fs.exists(f"{place.root}/no"), "nothing was made for it either"


def test_reading_a_whole_file_is_bounded(place: Place) -> None:
    path = put(place, "a", b"x" * 100)
    assert place.fs.read_bytes(path, limit=100) == b"x" * 100
    with pytest.raises(OSError) as caught:
        place.fs.read_bytes(path, limit=99)
    assert caught.value.errno == errno.EFBIG


def test_directories_are_made_with_their_parents_and_listed_in_order(place: Place) -> None:
    deep = f"{place.root}/x/y/z"
    place.fs.make_dirs(deep)
    place.fs.make_dirs(deep)
    assert place.fs.is_dir(deep)
    put(place, "b", b"")
    put(place, "a", b"")
    assert place.fs.list_dir(place.root) == ["a", "b", "x"]
    assert place.fs.exists(f"{place.root}/a")
    assert not place.fs.is_dir(f"{place.root}/a")
    with pytest.raises(OSError):
        place.fs.make_dirs(f"{place.root}/a")


def test_rename_replaces_a_file(place: Place) -> None:
    old, new = put(place, "old", b"old"), put(place, "new", b"new")
    place.fs.rename(new, old)
    assert place.fs.read_bytes(old) == b"new"
    assert place.fs.list_dir(place.root) == ["old"]


def test_rename_moves_a_directory_with_its_contents(place: Place) -> None:
    place.fs.make_dirs(f"{place.root}/t-0")
    place.fs.make_dirs(f"{place.root}/aside")
    put(place, "t-0/a", b"1")
    place.fs.rename(f"{place.root}/t-0", f"{place.root}/aside/t-0")
    assert place.fs.read_bytes(f"{place.root}/aside/t-0/a") == b"1"
    assert place.fs.list_dir(place.root) == ["aside"]


def test_rename_never_replaces_the_wrong_kind(place: Place) -> None:
    file = put(place, "file", b"1")
    for directory in ("empty", "full"):
        place.fs.make_dirs(f"{place.root}/{directory}")
    put(place, "full/a", b"")
    with pytest.raises(IsADirectoryError):
        place.fs.rename(file, f"{place.root}/empty")
    with pytest.raises(NotADirectoryError):
        place.fs.rename(f"{place.root}/empty", file)
    with pytest.raises(OSError) as caught:
        place.fs.rename(f"{place.root}/empty", f"{place.root}/full")
    assert caught.value.errno in (errno.ENOTEMPTY, errno.EEXIST)


def test_an_open_file_outlives_its_name(place: Place) -> None:
    path = put(place, "a", b"abc")
    reader, map_ = place.fs.open_read(path), place.fs.map_read(path)
    place.fs.rename(path, path + ".deleted")
    place.fs.unlink(path + ".deleted")
    put(place, "a", b"another file")
    assert reader.pread(10, 0) == bytearray(b"abc")
    assert bytes(map_.view()) == b"abc"
    map_.close()
    reader.close()


def test_a_removed_tree_is_gone(place: Place) -> None:
    place.fs.make_dirs(f"{place.root}/t/u")
    put(place, "t/a", b"1")
    put(place, "t/u/b", b"1")
    place.fs.remove_tree(f"{place.root}/t")
    assert place.fs.list_dir(place.root) == []


def test_maps_show_the_file_and_an_empty_file_maps_to_nothing(place: Place) -> None:
    map_ = place.fs.map_read(put(place, "a", b"0123"))
    assert bytes(map_.view()[1:3]) == b"12"
    assert map_.view().readonly
    map_.close()
    map_.close()
    empty = place.fs.map_read(put(place, "e", b""))
    assert bytes(empty.view()) == b""
    empty.close()


def test_durable_writing_replaces_and_leaves_nothing_behind(place: Place) -> None:
    path = f"{place.root}/state"
    put(place, "state.tmp", b"left over by a crash")
    for data in (b"one", b"", b"three"):
        write_durably(place.fs, path, data)
        assert place.fs.read_bytes(path) == data
    assert place.fs.list_dir(place.root) == ["state"]


def test_syncing_directories_and_everything_works(place: Place) -> None:
    put(place, "a", b"1")
    place.fs.sync_dir(place.root)
    place.fs.sync_all(place.root)
    assert place.fs.read_bytes(f"{place.root}/a") == b"1"


def test_disk_usage_is_plausible(place: Place) -> None:
    usage = place.fs.disk_usage(place.root)
    assert 0 <= usage.free <= usage.total
    assert usage.total > 0


def test_times_of_files(place: Place) -> None:
    path = put(place, "a", b"1")
    times = place.fs.file_times(path)
    assert times.modified_ms == -1 or times.modified_ms > 1_600_000_000_000
    assert times.created_ms == -1 or times.created_ms <= times.modified_ms + 1000
    with pytest.raises(FileNotFoundError):
        place.fs.file_times(f"{place.root}/none")


def test_a_directory_is_locked_once(place: Place) -> None:
    lock = place.fs.lock_directory(place.root)
    with pytest.raises(DataFolderLocked, match=place.root):
        place.fs.lock_directory(place.root)
    lock.release()
    lock.release()
    again = place.fs.lock_directory(place.root)
    again.release()


def test_the_boot_identity_stays_within_one_boot(place: Place) -> None:
    first = place.fs.boot_identity(place.root)
    assert first
    assert place.fs.boot_identity(place.root) == first


def test_reserved_bytes_use_disk_space(place: Place) -> None:
    path = f"{place.root}/reserved"
    place.fs.reserve(path, 100_000)
    assert place.fs.file_size(path) == 100_000
    place.fs.reserve(path, 150_000)
    assert place.fs.file_size(path) == 150_000, "what is there already counts"
    place.fs.unlink(path)
