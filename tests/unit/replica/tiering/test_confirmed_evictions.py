"""A leader verifies its objects (U14), evicts records only once it has confirmed theirs (U15), and repairs (U18)."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable
from flyq.model.errors import NotAvailable, NotLeader, NotReady
from flyq.model.messages.remote import DAMAGED, MISSING
from flyq.model.remote_log import RemoteLog, RemoteObject, object_name
from flyq.remote import checked_store
from flyq.remote.checked_store import CheckedStore
from flyq.remote.eviction import Evictable, Eviction, Reason, StoreStatus
from flyq.remote.findings import UNREADABLE_AFTER
from flyq.remote.store_check import LeaderState
from flyq.replica.tiering import driver as tiering
from flyq.replica.tiering import verification
from flyq.replica.tiering.leader import RepairJob
from flyq.replica.tiering.verification import Verifier
from tests.support.storage.remote_objects import MemoryBackend, encoded, stored_batch
from tests.support.waiting import until

DAMAGE = {
    "missing": lambda data: None,
    "shorter": lambda data: data[:-1],
    "longer": lambda data: data + b"?",
    "another object": lambda data: bytes(encoded([stored_batch(8), stored_batch(9)], 1).data),
    "block": lambda data: data[:70] + b"?" + data[71:],
}


class World:
    """Three objects of two blocks each, which a leader is about to evict."""

    def __init__(self):
        self.backend, self.log = MemoryBackend(), RemoteLog("p", 0, 0)
        self.objects = self.backend.objects
        self.objects["markers/id"] = b"id"
        for base in (0, 2, 4):
            made = encoded([stored_batch(base), stored_batch(base + 1)], 1)
            row = RemoteObject(base, made.next_offset, 0, 0, made.size, made.index_size, base)
            self.objects[object_name("p", row)], self.log = bytes(made.data), self.log.with_object(row, (), False)
        self.rows, self.barrier = list(self.log.objects()), AsyncMock()
        self.store = CheckedStore(ObjectStore("memory", self.backend), lambda: "id")
        image = SimpleNamespace(remote_log=lambda _: self.log, partition_name=str)
        self.verifier = Verifier(self.store, None, lambda: image, self.barrier, Mock())
        self.verifier._state_of = lambda *_: lambda: LeaderState(self.log, 0, 6)

    def damage(self, kind):
        """Damage the second object, and return a function that repairs it."""
        original = self.objects.pop(name := object_name("p", self.rows[1]))
        if (data := DAMAGE[kind](original)) is not None:
            self.objects[name] = data
        return lambda: self.objects.update({name: original})

    async def confirm(self):
        return await self.verifier.confirm("partition", "p", self.rows)

    async def is_intact(self):
        return await self.verifier.is_intact("partition", "p", self.rows[1])

    def lost(self):
        return sorted(row.base for row in self.verifier.lost_objects("partition"))

    def blocks_read(self):
        return sum(name.startswith("p/") and position < self.rows[0].size for name, position in self.backend.gets)

    async def check(self, error=None):
        self.backend.error = error
        with pytest.raises(StoreUnavailable):
            await self.store.check(0)


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(checked_store, "OUTAGE_SECONDS", 0)
    return World()


@pytest.mark.parametrize("kind", DAMAGE)
async def test_an_index_shows_any_loss_but_a_damaged_block(world, kind):
    world.damage(kind)
    is_visible = kind != "block"
    assert await world.confirm() != is_visible and world.blocks_read() == 0
    assert world.lost() == [2] * is_visible


@pytest.mark.parametrize("kind", DAMAGE)
async def test_a_loss_ends_only_when_the_whole_object_is_read(world, kind):
    repair, verified = world.damage(kind), world.verifier._verified("partition", world.log)
    assert not await world.is_intact()
    await world.confirm()
    assert world.lost() == [2]
    repair()
    verified.due_at = 99
    assert await world.is_intact() and not world.lost() and verified.due_at == 0


@pytest.mark.parametrize("kind", DAMAGE)
async def test_a_comparison_notices_an_object_that_has_returned(world, kind):
    repair, verified = world.damage(kind), world.verifier._verified("partition", world.log)
    await world.is_intact()
    await world.verifier._compare(world.verifier._state_of(), verified)
    assert world.lost() == [2]
    repair()
    await world.verifier._compare(world.verifier._state_of(), verified)
    assert not world.lost()


@pytest.mark.parametrize("kind", DAMAGE)
async def test_a_request_for_contents_finds_any_loss(world, kind):
    world.damage(kind)
    response = await world.verifier.verify("partition", 0)
    assert [(it.kind, it.from_offset, it.to_offset) for it in response.faults] == [(DAMAGED, 2, 4)]


async def test_offsets_whose_objects_are_unknown_are_reported_only_as_missing(world):
    world.log = world.log.with_object(RemoteObject(6, 9, 0, 0, 0, 0, 0), (), False)
    response = await world.verifier.verify("partition", 0)
    assert [(it.kind, it.from_offset, it.to_offset) for it in response.faults] == [(MISSING, 6, 9)]


@pytest.mark.parametrize(("seconds", "objects", "next_offset"), [(0, 1, 4), (3600, 2, -1)])
async def test_a_request_for_contents_reads_one_object_and_more_while_it_has_time(
    world, monkeypatch, seconds, objects, next_offset
):
    monkeypatch.setattr(verification, "_READ_SECONDS", seconds)
    response = await world.verifier.verify("partition", 2)
    assert (response.objects, response.next_offset, world.blocks_read()) == (objects, next_offset, 2 * objects)


async def test_a_deleted_object_is_not_lost(world):
    world.damage("missing")
    world.log = world.log.with_start(4)
    assert await world.is_intact() and not world.lost()


async def test_only_a_loss_asks_for_a_comparison(world):
    (verified := world.verifier._verified("partition", world.log)).due_at = 99
    assert await world.confirm() and verified.due_at == 99
    world.damage("missing")
    assert not await world.confirm() and verified.due_at == 0


async def test_the_objects_of_an_earlier_remote_log_confirm_nothing(world):
    partition = Mock(leader_epoch=1)
    image = Mock(remote_log=lambda _: world.log, partition=lambda _: partition)
    verifier = Verifier(world.store, None, lambda: image, world.barrier, Mock(get=lambda _: partition))
    assert await verifier.confirm("partition", "p", world.rows)
    with pytest.raises(NotLeader):
        await verifier.confirm("partition", "earlier", world.rows)


async def test_a_loss_that_could_not_be_confirmed_still_counts(world):
    world.damage("missing")
    world.barrier.side_effect = NotAvailable("no controller")
    with pytest.raises(NotAvailable):
        await world.confirm()
    assert world.lost() == [2]


async def test_a_failed_request_does_not_hide_a_damaged_block(world):
    world.damage("block")
    get = world.backend.get

    async def fail_other_blocks(name, position, length):
        if 0 < position < world.rows[0].size:
            raise ConnectionResetError
        return await get(name, position, length)

    world.backend.get = fail_other_blocks
    assert not await world.is_intact() and world.lost() == [2]


async def fail_to_confirm(world, times):
    for _ in range(times):
        with pytest.raises(StoreUnavailable):
            await world.confirm()


async def test_an_object_that_stays_unreadable_counts_as_lost_until_it_is_read(world):
    world.backend.unreadable.add(object_name("p", world.rows[1]))
    (verified := world.verifier._verified("partition", world.log)).due_at = 99
    await fail_to_confirm(world, UNREADABLE_AFTER - 1)
    assert not world.lost() and verified.due_at == 99
    await fail_to_confirm(world, 1)
    assert world.lost() == [2] and verified.due_at == 0 and not await world.is_intact()
    assert not (await world.verifier.verify("partition", -1)).faults and world.lost() == [2]
    assert verified.due_at < asyncio.get_running_loop().time() + verification.INTERVAL_SECONDS / 2
    world.backend.unreadable.clear()
    assert await world.confirm() and world.lost() == [2], "its blocks may still be unreadable"
    await world.verifier.verify("partition", -1)
    assert not world.lost()


async def test_only_failures_in_a_row_make_an_object_unreadable(world):
    for _ in range(2):
        world.backend.unreadable.add(object_name("p", world.rows[1]))
        await fail_to_confirm(world, UNREADABLE_AFTER - 1)
        world.backend.unreadable.clear()
        assert await world.confirm() and not world.lost()


async def test_an_outage_makes_no_object_unreadable(world):
    for _ in range(UNREADABLE_AFTER):
        world.backend.error = None
        await world.store.check(0)
        world.backend.error = ConnectionResetError()
        await fail_to_confirm(world, 1)
    assert not world.lost()


async def test_an_unreadable_object_without_local_records_is_not_followed_up(world):
    world.backend.unreadable.add(object_name("p", world.rows[1]))
    await fail_to_confirm(world, UNREADABLE_AFTER)
    world.verifier._state_of = lambda *_: lambda: LeaderState(world.log, 4, 6)
    await world.verifier.verify("partition", -1)
    await fail_to_confirm(world, UNREADABLE_AFTER)
    assert not world.lost()


async def test_a_store_that_has_lacked_the_marker_is_not_unreachable_until_it_has_had_it_again(world):
    del world.objects["markers/id"]
    for error in (None, ConnectionRefusedError()):
        await world.check(error)
        assert world.store.status is StoreStatus.FAILING
    world.objects["markers/id"], world.backend.error = b"id", None
    await world.store.check(0)
    assert world.store.status is StoreStatus.AVAILABLE
    await world.check(ConnectionRefusedError())
    assert world.store.status is StoreStatus.UNREACHABLE


def test_an_outage_begins_once_checks_have_failed_for_a_while():
    store, error, found = CheckedStore(None, str), StoreUnavailable("refused"), []
    for sent_at, result in enumerate((error, error, error, None, error)):
        store._note(result, sent_at, sent_at + 0.5)
        found.append((store.is_unreachable, store._checked_at))
    assert found == [(False, 0.5), (False, 1.5), (True, 2.5), (False, 3), (False, 4.5)]


async def test_comparisons_and_reads_both_report_lost_objects(world):
    world.verifier._verified("partition", world.log).findings.listed_lost = {world.rows[0]}
    world.verifier._reader = Mock(damaged_rows=lambda prefix: world.rows[2:])
    assert world.lost() == [0, 4]
    await world.is_intact()
    world.verifier._reader.forget_damage.assert_called_once_with("p", world.rows[1])
    world.log = None
    assert world.lost() == []


def driver(*due):
    """Return a `Tiering`, and a partition that has the first of the decisions `due` until it is applied."""
    store = Mock(is_unreachable=False, replace=AsyncMock())
    verifier = Mock(confirm=AsyncMock(), is_intact=AsyncMock())
    context = Mock(run_maintenance=AsyncMock(side_effect=lambda read: read()))
    made = tiering.Tiering(context, Mock(runner=AsyncMock()), Mock(), store, Mock(), Mock(), 1, verifier)
    decisions = [*due, Eviction(Reason.NOT_DUE)]
    leader = Mock(next_eviction=lambda *_: decisions[0], not_rebuildable=set())
    leader.evict.side_effect = lambda *_: decisions.pop(0)
    led = tiering._LedPartition(Mock(topic="orders"), leader)
    made._led[led.partition.id] = led
    return made, led


DUE = Eviction(Reason.LOW_DISK, "p", 2, ["row"])


async def test_an_eviction_without_rows_needs_no_store():
    made, led = driver(DUE._replace(rows=()))
    await made._evict_all(led)
    assert led.leader.evict.call_count == 1 and not made._verifier.confirm.called


async def test_only_a_confirmed_eviction_is_applied_and_repeated_failures_are_reported(monkeypatch):
    reported = []
    made, led = driver(DUE)
    made._verifier.confirm.side_effect = [False, *[StoreUnavailable("refused")] * 3, True]
    monkeypatch.setattr(asyncio, "sleep", AsyncMock(side_effect=lambda _: reported.append(made.eviction_problems())))
    await made._evict_all(led)
    assert (made._verifier.confirm.call_count, led.leader.evict.call_count) == (5, 1)
    assert reported == [{}, {}, {}, {led.partition.id: "refused"}] and not made.eviction_problems()


@pytest.mark.parametrize("change", ["outage", "leader"])
async def test_a_confirmation_that_hangs_is_given_up_once_it_is_of_no_use(monkeypatch, change):
    monkeypatch.setattr(tiering, "_CONFIRM_AGAIN_SECONDS", 0)
    ended = []
    made, led = driver()

    async def confirm(*_):
        made._store.is_unreachable, led.leader.is_current = change == "outage", change != "leader"
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(change)

    made._verifier.confirm = confirm
    assert not await asyncio.wait_for(made._confirm(led, DUE), 5) and ended == [change]


async def test_a_partition_whose_evictions_fail_leaves_a_low_disk_to_the_others():
    made, failing = driver()
    made._led["other"] = other = tiering._LedPartition(Mock(), Mock())
    for timestamp, (key, led) in enumerate(made._led.items()):
        led.leader.evictable.return_value = [Evictable(timestamp, key, [1], 5, 10)]
    offsets = []
    for shortfalls, failing.eviction_failures in (({1: 1}, 0), ({1: 1}, 1), ({}, 1)):
        await made.free_space(shortfalls)
        offsets.append((failing.leader.low_disk_offset, other.leader.low_disk_offset))
    assert offsets == [(5, 0), (5, 5), (0, 0)]


ROW = RemoteObject(2, 4, 0, 0, 1, 1, 1)


@pytest.mark.parametrize(
    ("is_intact", "rebuilt", "is_replaced"),
    [([True], Mock(), False), ([False], None, False), ([False, True], Mock(), True)],
)
async def test_only_a_lost_object_that_could_be_rebuilt_is_replaced(is_intact, rebuilt, is_replaced):
    made, led = driver()
    made._verifier.is_intact.side_effect = is_intact
    await made._repair(led, RepairJob("p", ROW, lambda: rebuilt))
    assert made._store.replace.called == made._on_abandoned.called == is_replaced
    assert (ROW in led.leader.not_rebuildable) == (rebuilt is None)


@pytest.mark.parametrize(
    ("remote", "removals"),
    [
        (None, [("p", None)]),
        (RemoteLog("q", 0, 9), [("p", None)]),
        (RemoteLog("p", 3, 9), []),
        (RemoteLog("p", 4, 9), [("p", 4)]),
    ],
)
def test_an_upload_whose_records_were_deleted_meanwhile_is_removed(remote, removals):
    made, led = driver()
    led.leader.remote = remote
    made._report_if_deleted(led, "p", ROW)
    assert [call.args for call in made._on_abandoned.mock_calls] == removals


async def test_a_slow_confirmation_is_awaited(monkeypatch):
    async def confirm(*_):
        for _ in range(20):
            await asyncio.sleep(0)
        return True

    monkeypatch.setattr(tiering, "_CONFIRM_AGAIN_SECONDS", 0)
    made, led = driver()
    made._verifier.confirm = confirm
    assert await made._confirm(led, DUE)


async def test_a_repair_that_the_store_ignores_is_reported_and_repeated(monkeypatch):
    reported = []
    made, led = driver()
    led.leader.next_repair.side_effect = [RepairJob("p", ROW, Mock())] * 2 + [None]
    made._verifier.is_intact.side_effect = [False, False, False, True]
    monkeypatch.setattr(
        asyncio, "sleep", AsyncMock(side_effect=lambda _: reported.extend(made.upload_problems().values()))
    )
    await made._repair_all(led)
    assert (
        len(reported) == 1 and "is still missing, damaged or unreadable" in reported[0] and not made.upload_problems()
    )


async def test_waiting_confirmations_start_no_tasks_and_skip_deleted_objects(world):
    await world.store.check()
    world.backend.running.clear()
    before = len(asyncio.all_tasks())
    waiting = asyncio.gather(*(world.verifier.confirm(number, "p", world.rows) for number in range(200)))
    await until(lambda: len(world.backend.gets) > 1)
    assert len(asyncio.all_tasks()) - before < 300
    world.log = replace(world.log, start=4)
    world.backend.running.set()
    assert all(await waiting)
    assert sum(name == object_name("p", world.rows[0]) for name, _ in world.backend.gets) < 50


@pytest.mark.parametrize("is_current", [False, True])
def test_only_a_current_leader_reports_its_failed_evictions(is_current):
    made, led = driver()
    led.eviction_failures, led.leader.is_current = 3, is_current
    assert bool(made.eviction_problems()) == is_current


def restoring(*, is_disk_low=True, is_led=True):
    made, led = driver()
    made._is_disk_low, made._visit = lambda _: is_disk_low, Mock()
    made._current = lambda _: led if is_led else None
    return made, led


@pytest.mark.parametrize(
    ("state", "is_refused"), [({}, True), ({"is_disk_low": False}, False), ({"is_led": False}, False)]
)
async def test_a_restore_waits_for_a_remote_log_only_at_a_leader_with_a_low_disk(state, is_refused):
    made, led = restoring(**state)
    led.leader.remote = None
    with pytest.raises(NotReady) if is_refused else nullcontext():
        await made.wait_for_uploads(led.partition.id)


@pytest.mark.parametrize(("work", "reason"), [("upload", "uploads are behind"), ("eviction", "has yet to confirm")])
async def test_a_restore_on_a_low_disk_waits_for_running_work_and_is_refused_if_that_lasts(monkeypatch, work, reason):
    made, led = restoring()
    setattr(led, work, running := asyncio.get_running_loop().create_future())
    running.add_done_callback(lambda _: setattr(led, work, None))
    with monkeypatch.context() as patch:
        patch.setattr(tiering, "_RESTORE_WAIT_SECONDS", 0)
        with pytest.raises(NotReady, match=reason):
            await made.wait_for_uploads(led.partition.id)
    asyncio.get_running_loop().call_soon(running.set_result, None)
    await made.wait_for_uploads(led.partition.id)
    assert running.done()
