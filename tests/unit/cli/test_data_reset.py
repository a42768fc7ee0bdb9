"""`flyq dev --reset` empties data directories and nothing else."""

from __future__ import annotations

from pathlib import Path

import pytest

from flyq.broker.monitoring.groups.usage import RETIRED_GROUPS_FILE
from flyq.broker.retention_files import OFFSETS_RETENTION_FILE, PEER_RETENTION_FILE, RETENTION_DEFAULTS_FILE
from flyq.cli import dev
from flyq.cli.dev import LOCK, META_FILE, empty_data_directory
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import DataFolderLocked, UsageError
from flyq.raft.store.store import STANDALONE_FILE
from flyq.storage.datadir import disk_reserve as disk_reserve
from flyq.storage.datadir.checkpoint import CHECKPOINT_FILE
from flyq.storage.datadir.copy_guard import ACCEPT_COPY_FILE, ACCEPTED_LINEAGE_FILE
from flyq.storage.datadir.directory import DIRECTORY_META
from flyq.storage.datadir.incarnation import CLEAN_FILE, INCARNATION_FILE
from flyq.storage.datadir.lineage import LINEAGE_FILE
from flyq.storage.datadir.manifest import MANIFEST_FILE, REBUILD_FILE
from flyq.storage.datadir.markers import DAMAGED_FILE, LOSSY_FILE, UNFLUSHED_FILE
from flyq.storage.datadir.metadata_index import ACCEPT_OLDER_FILE, METADATA_INDEX_FILE
from flyq.storage.datadir.scrub_times import SCRUB_FILE
from flyq.storage.journal.file import JOURNAL_FILE, PENDING_FILE


def test_a_data_directory_is_emptied(tmp_path: Path) -> None:
    (tmp_path / DIRECTORY_META).write_text("x")
    (tmp_path / "orders-0").mkdir()
    (tmp_path / "orders-0" / "partition.meta").write_text("x")
    (tmp_path / "orders-1.7.removed").mkdir()
    (tmp_path / "checkpoint.tmp").write_text("x")
    (tmp_path / "manifest").write_text("x")
    empty_data_directory(OsFileSystem(), str(tmp_path))
    assert [path.name for path in tmp_path.iterdir()] == [LOCK]


def test_other_directories_are_left_alone(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("ten years")
    with pytest.raises(UsageError, match="is not a FlyQ data directory"):
        empty_data_directory(OsFileSystem(), str(tmp_path))
    assert (tmp_path / "thesis.txt").read_text() == "ten years"
    with pytest.raises(UsageError, match="is not a directory"):
        empty_data_directory(OsFileSystem(), str(tmp_path / "thesis.txt"))


def test_unknown_entries_are_named_and_nothing_is_removed(tmp_path: Path) -> None:
    (tmp_path / META_FILE).write_text("x")
    (tmp_path / "orders-0").mkdir()
    (tmp_path / "orders-0" / "partition.meta").write_text("x")
    (tmp_path / "thesis.txt").write_text("ten years")
    (tmp_path / "photos-2024").mkdir()
    (tmp_path / "photos-2024" / "sea.jpg").write_text("x")
    (tmp_path / "manifest").mkdir()
    with pytest.raises(UsageError, match=r"did not write: manifest, photos-2024, thesis\.txt; nothing was deleted"):
        empty_data_directory(OsFileSystem(), str(tmp_path))
    assert (tmp_path / "orders-0" / "partition.meta").exists()
    assert (tmp_path / "thesis.txt").read_text() == "ten years"


def test_names_are_those_of_the_storage() -> None:
    written = {disk_reserve.RESERVE_FILE, CHECKPOINT_FILE, CLEAN_FILE, INCARNATION_FILE, MANIFEST_FILE, REBUILD_FILE}
    written |= {UNFLUSHED_FILE, LOSSY_FILE, DAMAGED_FILE, DIRECTORY_META, LOCK, SCRUB_FILE}
    written |= {ACCEPT_OLDER_FILE, METADATA_INDEX_FILE, STANDALONE_FILE, RETENTION_DEFAULTS_FILE, LINEAGE_FILE}
    written |= {JOURNAL_FILE, PENDING_FILE, RETIRED_GROUPS_FILE}
    written |= {"auto-demote"}  # of 0.9.0 to 0.11.0
    written |= {ACCEPT_COPY_FILE, ACCEPTED_LINEAGE_FILE, OFFSETS_RETENTION_FILE, PEER_RETENTION_FILE}
    assert written == dev._FILES


def test_a_missing_directory_is_fine(tmp_path: Path) -> None:
    empty_data_directory(OsFileSystem(), str(tmp_path / "new"))
    empty_data_directory(OsFileSystem(), str(tmp_path))
    (tmp_path / "raft").mkdir()
    empty_data_directory(OsFileSystem(), str(tmp_path))
    assert not (tmp_path / "raft").exists()


def test_a_running_broker_keeps_its_data(tmp_path: Path) -> None:
    (tmp_path / META_FILE).write_text("x")
    lock = OsFileSystem().lock_directory(str(tmp_path))
    with pytest.raises(DataFolderLocked):
        empty_data_directory(OsFileSystem(), str(tmp_path))
    lock.release()
    assert (tmp_path / META_FILE).exists()
