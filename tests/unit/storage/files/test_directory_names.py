"""Every directory name fits the file system and identifies one partition."""

from pathlib import Path

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import CorruptState
from flyq.model.limits import MAX_PARTITIONS_PER_TOPIC, MAX_TOPIC_NAME
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.datadir.directory import purge_removed
from flyq.storage.datadir.inventory import scan_partition_directories
from flyq.storage.files.directory_names import NAME_MAX, TEMPORARY_NAME, choose_names, removed_name, with_suffix
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log
from flyq.storage.manager import LogManager
from tests.support.clock import ManualClock


@pytest.mark.parametrize("partition", [0, MAX_PARTITIONS_PER_TOPIC - 1])
def test_the_longest_name_with_the_largest_numbers(tmp_path: Path, partition: int) -> None:
    identity = PartitionIdentity("c", 2**63 - 1, "x" * MAX_TOPIC_NAME, partition)
    manager = LogManager(OsFileSystem(), str(tmp_path), "c", ManualClock(), FileCache())
    manager.lock()
    name = Path(manager.create(identity, TopicConfig()).directory).name
    assert TEMPORARY_NAME.match(removed_name(name, identity.topic_id))
    assert len(with_suffix(name, ".100000")) <= NAME_MAX
    assert manager.set_aside(identity.partition_id)
    manager.create(identity, TopicConfig())
    manager.remove(identity.partition_id)
    manager.close_all(clean=True)
    assert not list(tmp_path.glob("x*"))


def test_names_that_differ_only_in_case() -> None:
    lower, upper = PartitionIdentity("c", 1, "a", 0), PartitionIdentity("c", 2, "A", 0)
    assert choose_names([lower, upper], []) == ["a-0", "A~2-0"]
    assert choose_names([upper, lower], ["a-0"]) == ["A~2-0", "a-0"]
    assert choose_names([upper], ["A~2-0"]) == ["A~2-0"]


def test_two_directories_with_one_id_are_refused(tmp_path: Path) -> None:
    for topic in "ab":
        identity = PartitionIdentity("c", 1, topic, 0)
        Log.create(OsFileSystem(), f"{tmp_path}/{topic}-0", identity, TopicConfig(), ManualClock()).close(clean=True)
    with pytest.raises(CorruptState, match="both have partition id 1/0"):
        scan_partition_directories(OsFileSystem(), str(tmp_path), "c")


def test_a_copy_named_new_is_not_purged(tmp_path: Path) -> None:
    segment = tmp_path / "orders-0.new" / f"{0:020}.log"
    segment.parent.mkdir()
    segment.write_bytes(b"records")
    purge_removed(OsFileSystem(), str(tmp_path))
    assert segment.exists()
