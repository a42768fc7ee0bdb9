"""Which objects a broker removes from the remote store, and when it removes none (U9)."""

from unittest.mock import Mock

import pytest

from flyq.broker.tiered_storage import TieredStorage
from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.commands.remote_commands import HoldRemoteRemovals, RecordRemoteStore
from flyq.model.messages.backup import Lineage
from flyq.model.remote_log import RemoteObject, object_name
from flyq.remote.checked_store import deleted_objects
from flyq.storage.datadir.copy_guard import ACCEPT_COPY_FILE
from tests.support.metadata.cluster import MetadataCluster


@pytest.mark.parametrize(("start", "count"), [(9, 0), (10, 1), (19, 1), (None, 2)])
def test_only_objects_that_end_at_the_start_or_below_are_removed(start, count):
    objects = [object_name("p", RemoteObject(base, base + 10, 0, 0, 1, 1, 1)) for base in (0, 10)]
    assert deleted_objects("p", [*objects, "p/notes.txt", f"other{objects[0]}"], start) == objects[:count]


@pytest.fixture
def cluster():
    made = MetadataCluster()
    made.do(RecordRemoteStore("a" * 32))
    made.create(remote_storage_enable="true")
    made.proposed.clear()
    return made


async def tiered_storage(cluster, directory, copies):
    """Return the component without its background loops."""
    resources = Mock(fs=OsFileSystem(), settings=Mock(data_dir=str(directory)))
    control_plane = Mock(machine=cluster.machine, consensus=Mock(propose=cluster.propose))
    storage = TieredStorage(resources, Lineage("id", "place", ["start"], copies), control_plane, Mock())
    await storage.stop()
    return storage


async def test_a_copied_disk_holds_all_removals_until_it_is_accepted(cluster, tmp_path):
    storage = await tiered_storage(cluster, tmp_path, copies=1)
    for _ in range(2):
        assert "may be a copy" in await storage._removal_obstacle()
    assert cluster.proposed == [HoldRemoteRemovals(True)]
    (tmp_path / ACCEPT_COPY_FILE).touch()
    assert await storage._removal_obstacle() == ""
    assert not cluster.image.remote.holds_removals


async def test_another_brokers_hold_stops_the_removals_of_an_original_disk(cluster, tmp_path):
    storage = await tiered_storage(cluster, tmp_path, copies=0)
    assert await storage._removal_obstacle() == ""
    cluster.do(HoldRemoteRemovals(True))
    assert "another broker's data directory" in await storage._removal_obstacle()
