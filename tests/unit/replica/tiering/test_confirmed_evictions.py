"""U15: a leader evicts records only once the store has just confirmed their objects."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable
from flyq.model.errors import NotAvailable
from flyq.model.messages.remote import BEYOND_END, MISSING, RemoteFault
from flyq.model.remote_log import RemoteLog, RemoteObject, object_name
from flyq.remote import checked_store
from flyq.remote.checked_store import CheckedStore
from flyq.remote.planner import Eviction
from flyq.replica.tiering import driver as tiering
from flyq.replica.tiering.verification import Verifier
from tests.support.storage.remote_objects import MemoryBackend, encoded, stored_batch
from tests.support.waiting import until

DAMAGE = {
    "missing": lambda data: None,
    "shorter": lambda data: data[:-1],
    "another object": lambda data: bytes(encoded([stored_batch(8), stored_batch(9)], 1).data),
    "block": lambda data: data[:70] + b"?" + data[71:],
}


class World:
    """Three objects of two blocks each, which a leader is about to evict."""

    def __init__(self):
        self.backend, self.log, self.intact = MemoryBackend(), RemoteLog("p", 0, 0), set()
        self.objects = self.backend.objects
        self.objects["markers/id"] = b"id"
        for base in (0, 2, 4):
            made = encoded([stored_batch(base), stored_batch(base + 1)], 1)
            row = RemoteObject(base, made.next_offset, 0, 0, made.size, made.index_size, base)
            self.objects[object_name("p", row)], self.log = bytes(made.data), self.log.with_object(row, (), False)
        self.rows, self.barrier = list(self.log.objects()), AsyncMock()
        self.store = CheckedStore(ObjectStore("memory", self.backend), lambda: "id")
        image = SimpleNamespace(remote_log=lambda _: self.log)
        self.verifier = Verifier(self.store, None, lambda: image, self.barrier, Mock())
        self.verifier._state_of = lambda _: lambda: (self.log, 6)

    def damage(self, kind):
        """Damage the second object, and return a function that repairs it."""
        original = self.objects.pop(name := object_name("p", self.rows[1]))
        if (data := DAMAGE[kind](original)) is not None:
            self.objects[name] = data
        return lambda: self.objects.update({name: original})

    async def confirm(self, *, inherited=False, urgent=False, prefix="p"):
        self.backend.gets.clear()
        eviction = Eviction(prefix, 6, self.rows, self.rows * inherited, urgent)
        return await self.verifier.confirm("partition", eviction, self.intact)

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


@pytest.mark.parametrize("urgent", [False, True])
@pytest.mark.parametrize("kind", DAMAGE)
@pytest.mark.parametrize("inherited", [False, True])
async def test_a_loss_is_found_before_the_eviction_and_a_repair_ends_it(world, inherited, kind, urgent):
    repair, is_visible = world.damage(kind), inherited or kind != "block"
    assert await world.confirm(inherited=inherited, urgent=urgent) != is_visible
    assert world.verifier.lost_ranges("partition") == [(2, 4)] * is_visible
    repair()
    assert await world.confirm(inherited=inherited) and not world.verifier.lost_ranges("partition")


async def test_only_inherited_objects_are_read_whole_and_only_once(world):
    assert await world.confirm() and world.blocks_read() == 0
    assert await world.confirm(inherited=True) and world.blocks_read() == 6
    assert await world.confirm(inherited=True) and world.blocks_read() == 0
    world.damage("missing")
    assert not await world.confirm(inherited=True)


async def test_only_a_loss_asks_for_a_comparison(world):
    (verified := world.verifier._verified("partition", world.log)).due_at = 99
    assert await world.confirm() and verified.due_at == 99
    world.damage("missing")
    assert not await world.confirm() and verified.due_at == 0


async def test_the_objects_of_an_earlier_remote_log_confirm_nothing(world):
    assert not await world.confirm(prefix="earlier")


async def test_only_an_urgent_eviction_trusts_a_store_that_is_out(world):
    await world.check(ConnectionRefusedError())
    with pytest.raises(StoreUnavailable):
        await world.confirm()
    assert await world.confirm(urgent=True, inherited=True)


async def test_a_loss_that_could_not_be_confirmed_still_counts_in_an_outage(world):
    world.damage("block")
    world.barrier.side_effect = NotAvailable("no controller")
    with pytest.raises(NotAvailable):
        await world.confirm(inherited=True)
    await world.check(ConnectionRefusedError())
    assert not await world.confirm(urgent=True)


async def test_a_failed_request_does_not_hide_a_damaged_block(world):
    world.damage("block")
    get = world.backend.get

    async def fail_other_blocks(name, position, length):
        if 0 < position < world.rows[0].size:
            raise ConnectionResetError
        return await get(name, position, length)

    world.backend.get = fail_other_blocks
    with pytest.raises(StoreUnavailable):
        await world.confirm(inherited=True)
    assert world.verifier.lost_ranges("partition") == [(2, 4)]


async def test_a_store_that_has_lacked_the_marker_is_not_out_until_it_has_had_it_again(world):
    del world.objects["markers/id"]
    for error in (None, ConnectionRefusedError()):
        await world.check(error)
        with pytest.raises(StoreUnavailable):
            await world.confirm(urgent=True)
    world.objects["markers/id"], world.backend.error = b"id", None
    await world.store.check(0)
    assert not world.store.is_out
    await world.check(ConnectionRefusedError())
    assert world.store.is_out


def test_an_outage_begins_once_checks_have_failed_for_a_while():
    store, error, found = CheckedStore(None, str), StoreUnavailable("refused"), []
    for sent_at, result in enumerate((error, error, error, None, error)):
        store._note(result, sent_at, sent_at + 0.5)
        found.append((store.is_out, store._checked_at))
    assert found == [(False, 0.5), (False, 1.5), (True, 2.5), (False, 3), (False, 4.5)]


def test_comparisons_and_reads_both_report_lost_objects(world):
    faults = [RemoteFault(MISSING, 0, 2, 1, "name"), RemoteFault(BEYOND_END, 6, 8, 1, "name")]
    world.verifier._verified("partition", world.log).findings.listed = faults
    world.verifier._reader = Mock(damaged_rows=lambda prefix: world.rows[2:])
    assert world.verifier.lost_ranges("partition") == [(0, 2), (4, 6)]
    world.log = None
    assert world.verifier.lost_ranges("partition") == []


def driver(*due, problem="", is_out=False):
    """Return a `Tiering`, and a partition whose decisions are `due` and then none."""
    store, verifier = SimpleNamespace(problem=problem, is_out=is_out), Mock(confirm=AsyncMock())
    made = tiering.Tiering(Mock(), Mock(runner=AsyncMock()), Mock(), store, Mock(), Mock(), 1, verifier)
    led = tiering._Led(Mock(), Mock(next_eviction=Mock(side_effect=[*due, None])))
    made._led[led.partition.id] = led
    return made, led


@pytest.mark.parametrize(
    ("problem", "is_out", "rows", "urgent", "starts"),
    [
        ("", False, ["row"], False, True),
        ("down", True, ["row"], True, True),
        ("down", False, [], False, True),
        ("down", True, ["row"], False, False),
        ("no marker", False, ["row"], True, False),
    ],
)
def test_no_confirmation_is_attempted_that_must_fail(problem, is_out, rows, urgent, starts):
    made, led = driver(Eviction("p", 2, rows, [], urgent), problem=problem, is_out=is_out)
    assert (made._next_eviction(led) is not None) == starts
    assert made._next_eviction(led) is None


async def test_only_a_confirmed_eviction_is_applied_and_repeated_failures_are_reported(monkeypatch):
    attempts, reported = [Eviction("p", offset, ["row"], [], False) for offset in range(5)], []
    made, led = driver(*attempts)
    made._verifier.confirm.side_effect = [False, *[StoreUnavailable("refused")] * 3, True]
    monkeypatch.setattr(asyncio, "sleep", AsyncMock(side_effect=lambda _: reported.append(made.eviction_problems())))
    await made._evict_all(led)
    assert [call.args[0] for call in led.leader.evict.call_args_list] == attempts[-1:]
    assert reported == [{}, {}, {}, {led.partition.id: "refused"}] and not made.eviction_problems()


@pytest.mark.parametrize("change", ["outage", "leader"])
async def test_a_confirmation_that_hangs_is_given_up_once_it_is_of_no_use(monkeypatch, change):
    monkeypatch.setattr(tiering, "_CONFIRM_AGAIN_SECONDS", 0)
    due, ended = Eviction("p", 2, ["row"], ["row"], True), []
    made, led = driver(*[due] * (2 if change == "outage" else 1))

    async def confirm(*_):
        if made._store.is_out:
            return True
        made._store.is_out, led.leader.is_current = change == "outage", change != "leader"
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(change)

    made._verifier.confirm = confirm
    await asyncio.wait_for(made._evict_all(led), 5)
    assert ended == [change] and led.leader.evict.call_count == (change == "outage")


async def test_a_confirmation_that_is_given_up_keeps_the_damage_that_it_has_seen(world):
    world.damage("block")
    get = world.backend.get

    async def hold_other_blocks(name, position, length):
        if 0 < position < world.rows[0].size:
            await asyncio.Event().wait()
        return await get(name, position, length)

    world.backend.get = hold_other_blocks
    confirmation = asyncio.create_task(world.confirm(inherited=True))
    await until(lambda: world.blocks_read() == 3)
    confirmation.cancel()
    await world.check(ConnectionRefusedError())
    assert not await world.confirm(urgent=True)


async def test_a_damaged_object_is_read_whole_again_if_the_findings_are_gone(world):
    world.damage("block")
    assert not await world.confirm(inherited=True)
    world.verifier._logs.clear()
    assert not await world.confirm(inherited=True)


@pytest.mark.parametrize("inherited", [False, True])
async def test_waiting_confirmations_start_no_tasks_and_skip_deleted_objects(world, inherited):
    await world.store.check()
    world.backend.running.clear()
    eviction, before = Eviction("p", 6, world.rows, world.rows * inherited, False), len(asyncio.all_tasks())
    waiting = asyncio.gather(*(world.verifier.confirm(number, eviction, set()) for number in range(200)))
    await until(lambda: len(world.backend.gets) > 1)
    assert len(asyncio.all_tasks()) - before < 300
    world.log = replace(world.log, start=4)
    world.backend.running.set()
    assert all(await waiting)
    assert sum(name == object_name("p", world.rows[0]) for name, _ in world.backend.gets) < 50
