"""Operations on many files overlap their requests, within limits, and report each problem at its own file."""

import threading
from unittest.mock import Mock

import obstore
import pytest
from fastcrc.crc32 import iscsi as crc32c
from obstore.store import MemoryStore

from flyq.backup import read_ahead
from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import DataFile
from flyq.backup.object_storage import ObjectStorage
from flyq.backup.storage import MAX_REQUESTS
from flyq.model.errors import CorruptState, StorageFailed
from flyq.model.limits import MIB
from flyq.records.builder import hole_batch


@pytest.fixture
def directory():
    return BackupDirectory(ObjectStorage("s3://bucket/flyq", MemoryStore()))


def batches(start, end):
    return b"".join(hole_batch(offset, offset, 0) for offset in range(start, end))


def write(directory, count):
    files = []
    for base in range(0, 5 * count, 5):
        data = batches(base, base + 5)
        directory.storage.replace(f"file-{base}", data)
        files.append(DataFile(f"file-{base}", base, base + 5, 0, 0, len(data), crc32c(data)))
    return files


def require_overlap(monkeypatch, name):
    """Let no request of this kind finish until `MAX_REQUESTS` are in flight."""
    barrier, send = threading.Barrier(MAX_REQUESTS, timeout=60), getattr(obstore, name)

    def together(*args, **kwargs):
        barrier.wait()
        return send(*args, **kwargs)

    monkeypatch.setattr(obstore, name, together)


def test_deletions_overlap(directory, monkeypatch):
    files = write(directory, 2 * MAX_REQUESTS)
    require_overlap(monkeypatch, "delete")
    directory.storage.remove_all(["missing", *(file.name for file in files[1:])])
    assert list(directory.storage.listing()) == [files[0].name]


def test_a_refused_deletion_stops_the_rest(directory, monkeypatch):
    monkeypatch.setattr(obstore, "delete", delete := Mock(side_effect=PermissionError))
    with pytest.raises(StorageFailed):
        directory.storage.remove_all(map(str, range(1000)))
    assert delete.call_count <= MAX_REQUESTS


def test_reads_overlap_and_need_no_request_for_sizes(directory, monkeypatch):
    files = write(directory, 2 * MAX_REQUESTS)
    require_overlap(monkeypatch, "get_range")
    monkeypatch.setattr(obstore, "head", Mock(side_effect=AssertionError))
    assert directory.problems(files, Mock()) == {}
    assert b"".join(chunk.data for chunk in directory.read_files(files)) == batches(0, 5 * len(files))


def test_verifying_needs_no_permission_to_list(directory, monkeypatch):
    monkeypatch.setattr(obstore, "list_with_delimiter", Mock(side_effect=PermissionError))
    assert directory.problems(write(directory, MAX_REQUESTS + 1), Mock()) == {}


@pytest.mark.parametrize(("part", "chunk"), [(17, 100), (100, 100), (150, 200), (MIB, 100), (100, MIB)])
@pytest.mark.parametrize("damage", ["missing", "truncated", "offsets", "checksum"])
def test_a_problem_is_reported_at_its_file(directory, monkeypatch, part, chunk, damage):
    monkeypatch.setattr(read_ahead, "_PART_BYTES", part)
    monkeypatch.setattr("flyq.backup.directory.CHUNK_BYTES", chunk)
    files, data = write(directory, 3), batches(5, 10)
    if damage == "missing":
        directory.storage.remove_all(["file-5"])
    else:
        wrong = {"truncated": data[:131], "offsets": batches(0, 5), "checksum": data[:-1] + bytes([data[-1] ^ 1])}
        directory.storage.replace("file-5", wrong[damage])
    progress, chunks = [], []
    assert list(directory.problems(files, progress.append)) == ["file-5"]
    assert sum(progress) == 3 * len(data)
    with pytest.raises(CorruptState, match=r"file-5 is (missing|damaged)"):
        chunks.extend(directory.read_files(files))
    assert 5 <= chunks[-1].next_offset < 10
    assert b"".join(chunk.data for chunk in chunks) == batches(0, chunks[-1].next_offset)


def test_readers_share_the_budget_and_never_wait_for_it(directory, monkeypatch):
    files = write(directory, 10)
    size = files[0].size
    for name in ("_MIN_BUDGET", "_MAX_BUDGET"):
        monkeypatch.setattr(read_ahead, name, 3 * size)
    directory = BackupDirectory(directory.storage)
    first, second = directory.read_files(files), directory.read_files(files)
    next(first)
    for _ in second:
        assert 3 * size <= directory._budget._reserved <= 4 * size
    first.close()
    assert directory._budget._reserved == 0


def test_the_budget_grows_only_while_requests_are_quick():
    budget = read_ahead.ReadBudget()
    for seconds, limit in ((10, 12 * MIB), (0.1, 64 * MIB), (10, 12 * MIB)):
        for _ in range(20):
            budget.completed(4 * MIB, seconds)
        assert budget.reserve(limit, force=False)
        assert not budget.reserve(1, force=False)
        budget.release(limit)


def test_small_files_of_many_readers_do_not_exhaust_file_descriptors():
    budget = read_ahead.ReadBudget()
    assert sum(budget.reserve(100, force=False) for _ in range(1024)) == 3 * MAX_REQUESTS
    budget.release(100)
    assert budget.reserve(100, force=False)
    assert budget.reserve(100, force=True)
