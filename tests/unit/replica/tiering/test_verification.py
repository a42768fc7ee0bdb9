"""When a leader compares a remote log with the store, and what it reports (U14)."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from flyq.host.remote_store.object_store import ObjectStore
from flyq.model.errors import NotAvailable, NotLeader, NotReady
from flyq.model.remote_log import RemoteLog, RemoteObject, object_name
from flyq.remote.checked_store import CheckedStore
from flyq.replica.tiering.verification import FIRST_RETRY_SECONDS, INTERVAL_SECONDS, Verifier
from tests.support.storage.remote_objects import MemoryBackend, encoded, stored_batch

PARTITION = "orders-0"


class World:
    """A remote log with two objects, whose leader has opened it."""

    def __init__(self):
        self.backend, self.log = MemoryBackend(), RemoteLog("p", 0, 0)
        self.objects = self.backend.objects
        self.objects["markers/id"] = b"id"
        for base in (0, 1):
            made = encoded([stored_batch(base)], 1)
            row = RemoteObject(base, made.next_offset, 0, 0, made.size, made.index_size, base)
            self.objects[object_name("p", row)], self.log = bytes(made.data), self.log.with_object(row, (), False)
        self.rows, self.assigned = list(self.log.objects()), SimpleNamespace(leader_epoch=0)
        self.store = CheckedStore(ObjectStore("memory", self.backend), lambda: "id")
        image = SimpleNamespace(remote_log=lambda _: self.log, partition=lambda _: self.assigned, partition_name=str)
        partition = Mock(topic="orders", leader_epoch=0, local_start_offset=0, log_end_offset=2)
        self.verifier = Verifier(self.store, None, lambda: image, AsyncMock(), Mock(get=lambda _: partition))

    @property
    def verified(self):
        return self.verifier._verified(PARTITION, self.log)

    def seconds_until_due(self):
        return self.verified.due_at - asyncio.get_running_loop().time()

    def lose(self, number):
        del self.objects[object_name("p", self.rows[number])]

    def damage(self, number):
        name = object_name("p", self.rows[number])
        self.objects[name] = bytes(len(self.objects[name]))

    def add_object_beyond_end(self):
        self.objects[object_name("p", RemoteObject(5, 9, 0, 0, 1, 1, 7))] = b"xx"

    async def compare_in_turn(self):
        await self.verifier._compare_in_turn(PARTITION, self.verified, asyncio.Semaphore())


@pytest.fixture
def world():
    return World()


def about(seconds):
    return pytest.approx(seconds, abs=2)


async def test_the_delay_doubles_up_to_ten_minutes_and_a_clean_result_resets_it(world):
    delays = []
    for soon in (*[True] * 9, False, True):
        world.verified.schedule(soon=soon)
        delays.append(world.seconds_until_due())
    assert delays == about([5, 10, 20, 40, 80, 160, 320, 600, 600, INTERVAL_SECONDS, 5])


@pytest.mark.parametrize(
    ("is_lost", "is_beyond_end", "seconds"),
    [
        (False, False, INTERVAL_SECONDS),
        (False, True, INTERVAL_SECONDS),
        (True, False, FIRST_RETRY_SECONDS),
        (True, True, FIRST_RETRY_SECONDS),
    ],
)
async def test_only_a_loss_is_a_problem_and_is_compared_again_soon(world, is_lost, is_beyond_end, seconds):
    if is_lost:
        world.lose(0)
    if is_beyond_end:
        world.add_object_beyond_end()
    await world.verifier.verify(PARTITION, -1)
    assert world.seconds_until_due() == about(seconds)
    assert (len(world.verifier.problems()), len(world.verifier.notices())) == (is_lost, is_beyond_end)


async def test_reading_contents_changes_the_schedule_only_with_a_fault(world):
    assert not world.verifier.faults(PARTITION)
    await world.verifier.verify(PARTITION, 0)
    assert world.verified.due_at == 0
    world.damage(0)
    await world.verifier.verify(PARTITION, 0)
    assert world.seconds_until_due() == about(FIRST_RETRY_SECONDS)
    assert len(world.verifier.faults(PARTITION)) == 1


@pytest.mark.parametrize(("start", "first_offset"), [(1, 1), (2, -1)])
async def test_a_comparison_tells_where_contents_begin_only_if_there_are_objects(world, start, first_offset):
    world.log = world.log.with_start(start)
    assert (await world.verifier.verify(PARTITION, -1)).next_offset == first_offset


@pytest.mark.parametrize(("lost", "still_suspected"), [([], []), ([0], [0]), ([1], [0, 1])])
async def test_suspected_objects_are_read_from_the_newest_until_one_is_still_lost(world, lost, still_suspected):
    world.verified.findings.suspected.update(world.rows)
    for number in lost:
        world.damage(number)
    await world.verifier.verify(PARTITION, -1)
    assert sorted(row.base for row in world.verified.findings.suspected) == still_suspected


async def test_the_findings_of_an_earlier_remote_log_are_dropped(world):
    world.lose(0)
    await world.verifier.verify(PARTITION, -1)
    assert world.verifier.lost_objects(PARTITION)
    world.log = replace(world.log, prefix="new")
    assert not world.verifier.lost_objects(PARTITION)


def test_a_partition_without_a_remote_log_is_not_ready(world):
    world.log = None
    with pytest.raises(NotReady, match="orders is not tiered"):
        world.verifier._state_of(PARTITION)


@pytest.mark.parametrize(
    "change",
    [{"log": None}, {"log": RemoteLog("new", 0, 0)}, {"assigned": None}, {"assigned": SimpleNamespace(leader_epoch=1)}],
)
def test_a_comparison_ends_when_its_log_or_its_leader_changes(world, change):
    state = world.verifier._state_of(PARTITION)
    assert state().remote is world.log
    vars(world).update(change)
    with pytest.raises(NotLeader):
        state()


@pytest.mark.parametrize("change", [{"log": None}, {"assigned": None}])
async def test_a_partition_that_has_left_the_metadata_is_not_due(world, change):
    vars(world).update(change)
    assert world.verifier._due(PARTITION) is None


async def test_nothing_is_due_while_the_store_fails(world):
    world.store.problem = "unreachable"
    assert world.verifier._due(PARTITION) is None


@pytest.mark.parametrize(("epoch", "has_objects", "is_due"), [(0, False, False), (0, True, True), (1, False, True)])
async def test_a_new_leader_compares_at_once_unless_its_prefix_is_new(world, epoch, has_objects, is_due):
    world.assigned.leader_epoch = epoch
    if not has_objects:
        world.log = RemoteLog("p", 0, 0)
    assert (world.verifier._due(PARTITION) is not None) == is_due


async def test_a_compared_log_is_due_again_with_the_next_leader_epoch(world):
    world.verifier._due(PARTITION).schedule(soon=False)
    assert world.verifier._due(PARTITION) is None
    world.assigned.leader_epoch += 1
    assert world.verifier._due(PARTITION) is world.verified


async def test_the_third_failure_is_reported_unless_the_store_has_its_own_problem(world):
    world.verifier.verify = AsyncMock(side_effect=NotAvailable("may not list"))
    reported = []
    for _ in range(3):
        await world.compare_in_turn()
        reported.append(world.verifier.notices())
    assert reported == [[], [], ["1 partition(s) cannot be compared with the remote store: may not list"]]
    world.store.problem = "unreachable"
    assert not world.verifier.notices()
    await world.compare_in_turn()
    world.store.problem = ""
    assert not world.verifier.notices()


async def test_only_led_partitions_are_remembered_and_each_has_one_comparison_at_a_time(world, monkeypatch):
    sleep, started = asyncio.sleep, []

    async def compare(partition, *_):
        started.append(partition)
        if partition == "slow":
            await asyncio.Event().wait()

    async def pause(_):
        await sleep(0)

    monkeypatch.setattr(asyncio, "sleep", pause)
    world.verifier._compare_in_turn = compare
    world.verifier._due("compared").schedule(soon=False)
    kept = ["compared", "quick", "slow"]
    with pytest.raises(asyncio.CancelledError):
        await world.verifier.run(Mock(side_effect=[[*kept, "moved"], kept, ["compared"], asyncio.CancelledError]))
    assert sorted(started) == ["moved", "quick", "quick", "slow"]
    assert list(world.verifier._logs) == ["compared"]
