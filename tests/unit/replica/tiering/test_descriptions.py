"""When a leader writes the description of a topic to the remote store (U16)."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.host.remote_store.object_store import ObjectStore
from flyq.host.remote_store.transfer_window import SMALL_BYTES
from flyq.model.ids import PartitionId
from flyq.model.remote_description import DescribedTopic, Description, decode_description, encode_description
from flyq.model.remote_log import RemoteLog
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE, RESTORED_FROM
from flyq.remote.checked_store import CheckedStore
from flyq.replica.tiering import descriptions
from flyq.replica.tiering.descriptions import Describer
from tests.support.storage.remote_objects import MemoryBackend

FIRST, SECOND = PartitionId(1, 0), PartitionId(1, 1)
MARKER = "markers/id"


class World:
    """A topic with two tiered partitions, whose remote logs `p` and `q` were opened by their present leader."""

    def __init__(self):
        self.backend = MemoryBackend()
        self.objects = self.backend.objects
        self.objects[MARKER] = b"id"
        self.logs = {FIRST: RemoteLog("p", 0, 0), SECOND: RemoteLog("q", 0, 0)}
        self.states = {partition: SimpleNamespace(leader_epoch=0) for partition in self.logs}
        self.topic = SimpleNamespace(name="orders", created_ms=1, partitions=[0, 1], replication_factor=1, configs={})
        self.image = SimpleNamespace(
            remote_log=self.logs.get,
            partition=self.states.get,
            topics_by_id={1: self.topic},
            assignable_brokers=[1],
            configs={},
            index=5,
        )
        self.store, self.on_abandoned = CheckedStore(ObjectStore("memory", self.backend), lambda: "id"), Mock()
        self.describer = Describer(self.store, lambda: self.image, {}, self.on_abandoned)

    async def poll(self, led=(FIRST,)):
        self.backend.gets.clear()
        self.backend.sized.clear()
        self.image.index += 1
        return await self.describer._poll(led)

    def stored(self):
        """Return the descriptions in the store, the oldest first."""
        found = [decode_description(data, name) for name, data in self.objects.items() if name != MARKER]
        return sorted(found, key=lambda description: description.order)

    def has_read_descriptions(self):
        return bool(self.backend.sized)

    def after_each_put(self, action):
        put = self.backend.put

        async def put_and_act(name, data):
            await put(name, data)
            action()

        self.backend.put = put_and_act


@pytest.fixture
def world():
    return World()


async def test_a_description_is_written_once_and_again_after_a_change(world):
    assert await world.poll() == "" and not world.has_read_descriptions()
    for _ in range(2):
        assert await world.poll() == "" and not world.backend.gets
    world.topic.configs = {"retention_ms": "5"}
    await world.poll()
    assert [it.topic.configs for it in world.stored()] == [{}, {"retention_ms": "5"}]
    assert not world.on_abandoned.called


async def test_a_later_leader_looks_for_an_earlier_description(world):
    world.states[FIRST].leader_epoch = 1
    await world.poll()
    assert world.has_read_descriptions() and [it.leader_epoch for it in world.stored()] == [1]


async def test_the_marks_of_a_restore_are_not_described_as_settings(world):
    world.topic.configs = {RESTORED_FROM: "backup", RESTORE_INCOMPLETE: "true", "retention_ms": "5"}
    await world.poll()
    [description] = world.stored()
    assert description.topic.configs == {"retention_ms": "5"} and description.topic.incomplete


async def test_the_partitions_of_a_topic_share_its_description(world):
    (_, _, first), (_, _, second) = await world.describer._due([FIRST, SECOND])
    assert first.topic is second.topic


@pytest.mark.parametrize("lacking", ["logs", "states"])
async def test_a_partition_that_has_left_the_metadata_is_skipped(world, lacking):
    del getattr(world, lacking)[FIRST]
    await world.poll([FIRST, SECOND])
    assert sorted(world.objects) == [MARKER, "q/topic-a"]


@pytest.mark.parametrize("successor", [None, RemoteLog("new", 0, 0)])
async def test_a_log_that_ends_during_the_write_is_reported_and_not_written_again(world, successor):
    [due] = await world.describer._due([FIRST])
    world.after_each_put(lambda: world.logs.update({FIRST: successor}))
    await world.describer._write(*due)
    world.on_abandoned.assert_called_once_with("p", None)
    del world.objects["p/topic-a"]
    assert await world.describer._write(*due) == "" and not world.stored()


async def test_a_failed_write_is_repeated(world):
    put, world.backend.put = world.backend.put, AsyncMock(side_effect=PermissionError("read-only"))
    assert "read-only" in await world.poll()
    world.backend.put = put
    assert await world.poll() == "" and len(world.stored()) == 1


async def test_a_write_does_not_count_if_the_marker_is_lost_meanwhile(world):
    world.after_each_put(world.objects.clear)
    await world.poll()
    assert world.store.problem
    assert len(await world.describer._due([FIRST])) == 1


async def test_a_failing_store_gets_no_request(world):
    world.store.problem = "unreachable"
    assert await world.poll() == "" and not world.backend.gets and not world.stored()


async def test_a_recent_check_of_the_marker_does_not_permit_a_write(world):
    await world.store.check()
    del world.objects[MARKER]
    await world.poll()
    assert not world.objects


@pytest.mark.parametrize("padding", [0, SMALL_BYTES])
async def test_a_description_is_read_with_its_exact_length(world, padding):
    configs = {f"key{number}": "x" * (padding // 100) for number in range(100)}
    description = Description(0, 0, DescribedTopic("t", 0, 1, 1, 1, configs, {}))
    world.objects["p/topic-a"] = encode_description(description)
    world.backend.get = get = AsyncMock(wraps=world.backend.get)
    assert await descriptions._read(ObjectStore("memory", world.backend), "p/topic-a") == description
    get.assert_called_once_with("p/topic-a", 0, len(world.objects["p/topic-a"]))


async def test_a_damaged_description_is_removed(world):
    world.objects["p/topic-a"] = b"flyq-topic"
    assert await descriptions._read(ObjectStore("memory", world.backend), "p/topic-a") is None
    assert list(world.objects) == [MARKER]


@pytest.mark.parametrize(("store_problem", "warnings"), [("", 1), ("unreachable", 0)])
async def test_a_lasting_problem_slows_the_polls_and_is_logged_once(
    world, monkeypatch, caplog, store_problem, warnings
):
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())
    world.store.problem = store_problem
    world.describer._poll = AsyncMock(side_effect=["", "read-only", "read-only", "", asyncio.CancelledError])
    with pytest.raises(asyncio.CancelledError):
        await world.describer.run(list)
    assert [call.args[0] for call in sleep.mock_calls] == [1, 1, 8, 8, 1]
    assert len(caplog.messages) == warnings
