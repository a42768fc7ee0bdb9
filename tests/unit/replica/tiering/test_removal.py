"""Only deleted objects and outdated descriptions are removed, and only from the cluster's own store (U1, U9, U16)."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable
from flyq.metadata.commands.remote_commands import DropRemoteLog
from flyq.model.ids import PartitionId
from flyq.model.remote_description import DescribedTopic, Description, decode_description, description_names
from flyq.model.remote_log import RemoteLog, RemoteObject, object_name
from flyq.remote.checked_store import CheckedStore
from flyq.replica.tiering import removal
from flyq.replica.tiering.descriptions import _store_description
from tests.support.storage.remote_objects import MemoryBackend

LIVE, RETIRED = PartitionId(1, 0), PartitionId(2, 0)


def files_of(prefix):
    """Return two objects of ten offsets each, and a description."""
    rows = [RemoteObject(base, base + 10, 0, 0, 1, 1, 1) for base in (0, 10)]
    return [*(object_name(prefix, row) for row in rows), description_names(prefix)[0]]


class World:
    """The log below `live` starts at offset 10, and that below `retired` is retired."""

    def __init__(self, *, is_controller=True):
        self.backend = MemoryBackend()
        self.objects = self.backend.objects
        self.objects.update(dict.fromkeys([*files_of("live"), *files_of("retired")], b""), **{"markers/id": b"id"})
        self.remote = Mock(logs={LIVE: RemoteLog("live", 10, 20)}, retired={RETIRED: "retired"})
        self.store = CheckedStore(ObjectStore("memory", self.backend), lambda: "id")
        self.propose, self.obstacle = AsyncMock(), AsyncMock(return_value="")
        image = Mock(remote=self.remote)
        self.remover = removal.Remover(self.store, lambda: image, self.propose, lambda: is_controller, self.obstacle)

    def files(self, prefix):
        return [name for name in self.objects if name.startswith(prefix)]


@pytest.mark.parametrize("is_controller", [False, True])
async def test_a_leader_removes_deleted_objects_and_the_controller_retired_ones(is_controller):
    world = World(is_controller=is_controller)
    assert await world.remover._poll([LIVE, RETIRED]) == ""
    assert world.files("live") == files_of("live")[1:]
    assert world.files("retired") == ([] if is_controller else files_of("retired"))
    assert [call.args[0] for call in world.propose.mock_calls] == [DropRemoteLog(*RETIRED, "retired")] * is_controller


@pytest.mark.parametrize(("start", "kept"), [(10, 2), (None, 0)])
async def test_a_removal_is_repeated_for_a_late_upload_until_it_succeeds(start, kept):
    world = World(is_controller=False)
    world.remover.abandoned("live", start)
    world.backend.remove = AsyncMock(wraps=world.backend.remove, side_effect=PermissionError("denied"))
    assert "denied" in await world.remover._poll([])
    world.backend.remove.side_effect = None
    assert await world.remover._poll([]) == "" and len(world.files("live")) == kept
    assert not world.remover._abandoned


@pytest.mark.parametrize("obstacle", ["", "a copied disk"])
async def test_an_obstacle_prevents_all_removals(monkeypatch, obstacle):
    monkeypatch.setattr(removal, "_POLL_SECONDS", 0)
    world = World()
    world.obstacle.side_effect = [obstacle, asyncio.CancelledError]
    with pytest.raises(asyncio.CancelledError):
        await world.remover.run(lambda: [LIVE])
    assert bool(world.files("retired")) == bool(world.remover.problem) == bool(obstacle)


@pytest.mark.parametrize("marker", [None, b"xy"])
async def test_nothing_is_removed_from_a_store_without_the_marker(marker):
    world = World()
    del world.objects["markers/id"]
    if marker:
        world.objects["markers/id"] = marker
    assert "may not be the cluster's remote store" in await world.remover._poll([LIVE])
    assert len(world.files("live")) == len(world.files("retired")) == 3 and not world.propose.called


@pytest.mark.parametrize(("error", "text"), [(None, "still has objects"), (PermissionError("denied"), "denied")])
async def test_a_retired_log_is_kept_until_its_objects_are_gone(error, text):
    world = World()
    world.backend.remove = AsyncMock(side_effect=error)
    assert text in await world.remover._poll([])
    assert not world.propose.called


@pytest.mark.parametrize(("start", "listings"), [(0, 0), (5, 1), (10, 2)])
async def test_a_prefix_is_listed_only_after_a_deletion_and_again_after_a_removal(start, listings):
    world = World(is_controller=False)
    world.remote.logs[LIVE] = RemoteLog("live", start, 20)
    world.backend.pages = Mock(side_effect=world.backend.pages)
    for _ in range(2):
        await world.remover._poll([LIVE])
    assert world.backend.pages.call_count == listings


@pytest.mark.parametrize("is_outage", [False, True])
async def test_only_an_outage_keeps_the_other_prefixes_from_their_turn(monkeypatch, is_outage):
    monkeypatch.setattr(removal, "_PREFIXES_AT_ONCE", 1)
    world = World()
    world.store.problem = "unreachable" * is_outage
    world.store.remove_deleted = AsyncMock(side_effect=StoreUnavailable("failed"))
    assert await world.remover._poll([LIVE]) == "failed"
    assert world.store.remove_deleted.call_count == (1 if is_outage else 2)


async def test_a_missing_directory_does_not_confirm_a_removal():
    world = World()
    world.backend.remove = AsyncMock(side_effect=FileNotFoundError("not mounted"))
    assert "not mounted" in await world.remover._poll([]) and not world.propose.called


async def test_the_first_description_needs_only_a_write_and_a_later_one_first_removes_its_file():
    store = Mock(wraps=ObjectStore("memory", MemoryBackend()), url="memory")
    requests = []
    for leader_epoch in (1, 2):
        description = Description(leader_epoch, 0, DescribedTopic(f"t{leader_epoch}", 0, 1, 1, 1, {}, {}, False))
        await _store_description(store, "p", description, is_first=leader_epoch == 1)
        requests.append([call[0] for call in store.method_calls])
        store.reset_mock()
    assert requests == [["put"], ["size", "get", "size", "remove", "put"]]


async def test_a_check_of_the_marker_is_shared_only_while_it_is_recent():
    world = World()
    world.backend.running.clear()
    asyncio.get_running_loop().call_later(0, world.backend.running.set)
    await asyncio.gather(world.store.check(60), world.store.check(60))
    assert len(world.backend.gets) == 1
    await world.store.check(0)
    assert len(world.backend.gets) == 2
    with pytest.raises(StoreUnavailable, match=r"no storage\.remote_url"):
        await CheckedStore(None, str).check()


@pytest.mark.parametrize(
    ("written", "kept"),
    [
        ([(1, "a")], [1]),
        ([(1, "a"), (2, "a")], [1]),
        ([(2, "a"), (1, "b")], [2]),
        ([(1, "a"), (2, "b"), (3, "c")], [2, 3]),
        ([(1, "a"), (2, "b"), (3, "c"), (4, "d")], [3, 4]),
    ],
)
async def test_only_a_newer_and_different_description_replaces_the_older_one(written, kept):
    backend = MemoryBackend()
    for leader_epoch, name in written:
        description = Description(leader_epoch, 0, DescribedTopic(name, 0, 1, 1, 1, {}, {}, False))
        await _store_description(ObjectStore("memory", backend), "p", description, is_first=False)
    assert sorted(decode_description(data, name).leader_epoch for name, data in backend.objects.items()) == kept
