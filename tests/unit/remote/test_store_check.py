"""A comparison reports what is lost, and nothing that is in flight (U14)."""

import pytest

from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable
from flyq.model.errors import NotAvailable
from flyq.model.messages.remote import MAX_FAULTS, MISSING
from flyq.model.remote_log import RemoteLog, RemoteObject, object_name
from flyq.records.object_format import DamagedObject
from flyq.remote import store_check
from flyq.remote.checked_store import CheckedStore
from flyq.remote.findings import Findings, describe
from flyq.remote.reader import checked_index
from flyq.remote.store_check import LeaderState, StoreCheck
from tests.support.storage.remote_objects import MemoryBackend, encoded, stored_batch


class World:
    """Each object has two offsets. `committed` replaces `log` at the next barrier."""

    def __init__(self, count):
        self.backend, self.findings = MemoryBackend(), Findings("p")
        self.objects = self.backend.objects
        self.objects.update({"markers/id": b"id", "p/notes.txt": b""})
        self.log, self.log_end, self.committed, self.names = RemoteLog("p", 0, 0), 0, None, []
        for _ in range(count):
            self.upload()
        self.check = StoreCheck(CheckedStore(ObjectStore("memory", self.backend), lambda: "id"), self.barrier)

    def upload(self, *, is_recorded=True):
        made = encoded([stored_batch(self.log.end), stored_batch(self.log.end + 1)], 1)
        row = RemoteObject(self.log.end, made.next_offset, 0, 0, made.size, made.index_size, len(self.names))
        self.names.append(object_name("p", row))
        self.objects[self.names[-1]], self.log_end = bytes(made.data), row.end
        if is_recorded:
            self.log = self.log.with_object(row, (), False)

    async def barrier(self):
        self.log = self.committed or self.log

    def state(self):
        return LeaderState(self.log, 4, self.log_end)

    def around_listing(self, before=lambda: None, after=lambda: None):
        pages = self.backend.pages

        async def changed(prefix):
            before()
            async for page in pages(prefix):
                after()
                yield page

        self.backend.pages = changed

    def faults(self):
        return [(it.kind, it.from_offset, it.to_offset, it.objects) for it in self.findings.faults(self.log, "memory")]

    async def compare(self):
        await self.check.compare_listing(self.state, self.findings)
        return self.faults()

    async def read(self):
        for row in self.log.objects():
            await self.check.verify_contents(self.state, self.findings, row)
        return self.faults()


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(store_check, "REQUESTS_PER_SECOND", 10**9)
    return World(5)


async def test_missing_objects_are_reported_until_they_are_back_or_deleted(world):
    assert await world.compare() == await world.read() == []
    lost = {name: world.objects.pop(name) for name in (*world.names[:2], world.names[4])}
    assert await world.compare() == await world.read() == [("missing", 0, 4, 2), ("missing", 8, 10, 1)]
    assert [row.base for row in world.findings.listed_lost] == [8]  # the others have no local records
    [text] = describe("t-0", world.findings.faults(world.log, "memory"), [MISSING])
    assert text.startswith("3 object(s) of t-0") and f"0 to 3, 8 to 9, starting with memory/{world.names[0]}" in text
    world.log = world.log.with_start(4)
    assert world.faults() == [("missing", 8, 10, 1)]
    world.objects.update(lost)
    assert await world.compare() == []


async def test_uploads_in_flight_are_not_reported(world):
    world.upload(is_recorded=False)
    assert await world.compare() == []
    world.around_listing(before=world.upload, after=world.upload)
    assert await world.compare() == []


@pytest.mark.parametrize("check", [World.compare, World.read])
async def test_a_removal_is_not_reported_even_before_this_broker_knows_of_its_deletion(world, check):
    world.committed = world.log.with_start(4)
    del world.objects[world.names[0]], world.objects[world.names[1]]
    assert await check(world) == [] and world.log.start == 4


@pytest.mark.parametrize("check", [World.compare, World.read])
@pytest.mark.parametrize("is_missing", [True, False])
async def test_nothing_is_reported_without_current_metadata(world, check, is_missing):
    async def fail():
        raise NotAvailable("no controller")

    world.objects[world.names[0]] = b""
    if is_missing:
        del world.objects[world.names[0]]
    world.check._barrier = fail
    with pytest.raises(NotAvailable):
        await check(world)
    assert world.faults() == []


async def test_an_intact_store_and_lost_rows_need_no_barrier(world):
    world.log = world.log.with_object(RemoteObject(10, 12, 0, 0, 0, 0, 0), (), False)
    world.check._barrier = None
    assert await world.compare() == []


async def test_a_later_leaders_upload_is_not_beyond_the_end(world):
    earlier = world.log
    world.upload()
    world.committed, world.log, world.log_end = world.log, earlier, earlier.end
    assert await world.compare() == []


async def test_a_deleted_object_is_not_counted(world):
    world.committed = world.log.with_start(2)
    del world.objects[world.names[0]], world.objects[world.names[1]]
    assert await world.compare() == [("missing", 2, 4, 1)]


@pytest.mark.parametrize("offsets", [{"base": -1}, {"end": 3}])
def test_an_index_must_have_the_offsets_of_its_row(world, offsets):
    row = world.log.object_at(0)
    index = world.objects[world.names[0]][row.size :]
    assert checked_index(index, row)
    with pytest.raises(DamagedObject):
        checked_index(index, row._replace(**offsets))


async def test_a_lost_mount_is_not_reported_as_missing_objects(world):
    world.around_listing(before=world.objects.clear)
    with pytest.raises(StoreUnavailable):
        await world.compare()
    assert world.faults() == []


async def test_objects_that_are_listed_late_are_not_reported(world):
    objects = dict(world.objects)
    world.around_listing(before=world.objects.clear, after=lambda: world.objects.update(objects))
    assert await world.compare() == []


async def test_an_object_beyond_the_end_stays_reported_while_it_exists(world):
    world.upload(is_recorded=False)
    world.log_end -= 1
    assert await world.compare() == [("beyond-end", 10, 12, 1)]
    world.upload()
    assert await world.compare() == [("beyond-end", 10, 12, 1)]
    del world.objects[world.names[5]]
    assert await world.compare() == []


@pytest.mark.parametrize("change", [lambda data: data[:-1], lambda data: b"", lambda data: data + b"?"])
@pytest.mark.parametrize("is_read_first", [False, True])
async def test_a_listing_shows_a_wrong_size(world, change, is_read_first):
    original = world.objects[name := world.names[2]]
    world.objects[name] = change(original)
    if is_read_first:
        assert await world.read() == [("damaged", 4, 6, 1)]
    assert await world.compare() == await world.read() == [("damaged", 4, 6, 1)]
    world.objects[name] = original
    world.around_listing(
        before=lambda: world.objects.update({name: b""}), after=lambda: world.objects.update({name: original})
    )
    assert await world.compare() == [] and not world.findings.listed_lost


async def test_only_the_contents_show_a_damaged_block(world):
    original = world.objects[name := world.names[2]]
    world.objects[name] = original[:70] + b"?" + original[71:]
    assert await world.compare() == []
    assert await world.read() == await world.compare() == [("damaged", 4, 6, 1)]
    world.objects[name] = original
    assert await world.read() == []


async def test_many_gaps_cost_few_requests_and_faults(world):
    for _ in range(295):
        world.upload()
    for name in world.names[::2]:
        del world.objects[name]
    faults = await world.compare()
    assert (len(faults), sum(it[3] for it in faults), faults[-1][2]) == (MAX_FAULTS, 150, 598)
    assert len(world.backend.gets + world.backend.sized) < 12


async def test_requests_are_spaced(world, monkeypatch):
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)

    monkeypatch.setattr(store_check, "REQUESTS_PER_SECOND", 1 / 1000)
    monkeypatch.setattr(store_check.asyncio, "sleep", sleep)
    del world.objects[world.names[0]]
    await world.compare()
    assert [round(seconds, -3) for seconds in pauses] == [0, 1000, 2000]
