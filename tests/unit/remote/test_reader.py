"""Reads of remote logs through the cache (U1, U10, U11)."""

import asyncio
from types import SimpleNamespace

import pytest

from flyq.host.remote_store.object_store import ObjectStore
from flyq.model.errors import CorruptLog, NotAvailable
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB
from flyq.model.remote_log import RemoteLog, RemoteObject, object_name
from flyq.remote import cache
from flyq.remote.cache import Download
from flyq.remote.reader import MAX_BLOCKS_AHEAD, RemoteReader, Source
from tests.support.storage.remote_objects import MemoryBackend, encoded, stored_batch
from tests.support.waiting import until

BLOCK_BYTES = 8 * KIB
CHARGE = 16 * KIB
"""A little more than a block takes in the cache."""


class World:
    """Each block holds two batches of one record."""

    def __init__(self):
        self.backend, self.logs = MemoryBackend(), {}
        self.backend.objects["markers/id"] = b"id"
        self.image = SimpleNamespace(
            remote=SimpleNamespace(store_id="id"), partition_name=str, remote_log=self.logs.get
        )
        self.reader = RemoteReader(ObjectStore("memory", self.backend), 64 * CHARGE)

    def add(self, objects=1, blocks=4):
        key, log = PartitionId(1, len(self.logs)), RemoteLog(f"p{len(self.logs)}", 0, 0)
        for number in range(objects):
            made = encoded([stored_batch(log.end + n, size=4000) for n in range(2 * blocks)], BLOCK_BYTES)
            row = RemoteObject(log.end, made.next_offset, made.max_timestamp, 0, made.size, made.index_size, number)
            self.backend.objects[object_name(log.prefix, row)] = bytes(made.data)
            log = log.with_object(row, made.epochs, False)
        self.logs[key] = log
        return Source(self.image, key, log)

    def attempt(self, source, offset, max_bytes=BLOCK_BYTES):
        return self.reader.read(source, offset, max_bytes, source.log.end)

    async def read(self, source, offset, max_bytes=BLOCK_BYTES):
        """Return the next offset."""
        while isinstance(found := self.attempt(source, offset, max_bytes), Download):
            await found.wait()
        assert bytes(found[1]) == b"".join(stored_batch(n, size=4000) for n in range(offset, found[2]))
        return found[2]


@pytest.fixture
async def world():
    world = World()
    yield world
    world.reader.close()


@pytest.mark.parametrize("max_bytes", [1, BLOCK_BYTES])
async def test_more_partitions_than_fit_download_each_block_once(world, monkeypatch, max_bytes):
    monkeypatch.setattr(cache, "HOLD_SECONDS", 600)
    monkeypatch.setattr(cache, "RETRY_SECONDS", 600)
    world.reader.blocks.limit = 8 * CHARGE
    offsets = {world.add(blocks=3)._replace(image=None): 0 for _ in range(30)}
    while offsets:
        for source, offset in list(offsets.items()):  # as one fetch does
            if offset == source.log.end:
                world.reader.continued_locally(source.log, offsets.pop(source))
            elif not isinstance(
                found := world.attempt(source._replace(image=world.image), offset, max_bytes), Download
            ):
                offsets[source] = found[2]
            assert world.reader.blocks.size <= 8 * CHARGE
        await asyncio.sleep(0)
    assert len(world.backend.gets) == len(set(world.backend.gets)) == 30 * 4


async def test_a_block_that_nobody_finishes_keeps_its_room_only_briefly(world, monkeypatch):
    monkeypatch.setattr(cache, "HOLD_SECONDS", 600)
    world.reader.blocks.limit = CHARGE
    first, second = world.add(), world.add()
    await world.read(first, 0, 1)
    await world.attempt(second, 0).wait()
    waiting = world.attempt(second, 0)
    waiting.waiters["test"] = lambda: None
    await asyncio.sleep(0)
    assert waiting.pending and len(world.backend.gets) == 3
    monkeypatch.setattr(cache, "HOLD_SECONDS", 0)
    await until(lambda: waiting.value is not None)


async def test_only_a_sequential_reader_that_waits_has_blocks_read_ahead(world):
    source, offset, ahead = world.add(objects=3, blocks=20), 0, []
    await world.read(source, 50)
    assert len(world.backend.gets) == 2
    while offset < source.log.end:
        offset = await world.read(source, offset)
        ahead.append(len(world.reader.blocks._ahead))
    assert ahead[0] == 0 and max(ahead) == MAX_BLOCKS_AHEAD
    assert len(world.backend.gets) == len(set(world.backend.gets)) == 63


async def test_an_outage_is_retriable_and_is_not_retried_at_once(world, monkeypatch):
    monkeypatch.setattr(cache, "RETRY_SECONDS", 600)
    source, world.backend.error = world.add(), OSError("refused")
    for _ in range(3):
        with pytest.raises(NotAvailable, match="refused"):
            await world.read(source, 0)
    assert world.reader.store.failed_requests == {"get": 1} and not world.reader.damage(world.image)
    monkeypatch.setattr(cache, "RETRY_SECONDS", 0)
    world.backend.error = None
    while isinstance(found := world.attempt(source, 0), Download):
        found.waiters["test"] = lambda: None
        monkeypatch.setattr(cache, "RETRY_SECONDS", 600)
        await asyncio.sleep(0)
    assert not world.reader.store.problems


async def test_a_stalled_store_makes_callers_wait_only_once(world, monkeypatch):
    first, second = world.add(), world.add()
    world.backend.running.clear()
    monkeypatch.setattr(cache, "WAIT_SECONDS", 0.02)
    with pytest.raises(NotAvailable, match="not responded"):
        await world.read(first, 0)
    later = asyncio.ensure_future(world.read(second, 0))
    for _ in range(5):
        await asyncio.sleep(0)
    assert isinstance(later.exception(), NotAvailable)
    monkeypatch.setattr(cache, "WAIT_SECONDS", 60)
    world.backend.running.set()
    assert await world.read(first, 0) == 2 and world.backend.gets.count(world.backend.gets[0]) == 1


async def test_an_empty_store_is_an_outage_and_not_damage(world):
    source = world.add()
    world.backend.objects.clear()
    with pytest.raises(NotAvailable, match="markers/id is missing"):
        await world.read(source, 0)
    assert not world.reader.damage(world.image)


@pytest.mark.parametrize(
    ("change", "first", "end"),
    [
        (lambda data, other: None, 0, 8),
        (lambda data, other: data[:-1], 0, 8),
        (lambda data, other: other, 0, 8),
        (lambda data, other: data[:9000] + b"?" + data[9001:], 2, 4),
    ],
    ids=["missing", "truncated", "another", "changed"],
)
@pytest.mark.parametrize("remedy", ["restore", "delete"])
async def test_damage_has_its_offsets_and_ends(world, monkeypatch, change, first, end, remedy):
    source, objects = world.add(objects=2), world.backend.objects
    name, other = (object_name(source.log.prefix, row) for row in source.log.objects())
    original = objects.pop(name)
    if (changed := change(original, objects[other])) is not None:
        objects[name] = changed
    with pytest.raises(CorruptLog, match=f"offsets {first} to {end - 1} .*{name}") as caught:
        await world.read(source, 3)
    assert caught.value.details == {"offset": first, "next": end, "remote": True}
    assert await world.read(source, end) == end + 2
    assert [damage[:3] for damage in world.reader.damage(world.image)] == [(source.partition, first, end)]
    if remedy == "restore":
        objects[name] = original
        monkeypatch.setattr(cache, "RETRY_SECONDS", 0.01)
    else:
        world.logs[source.partition] = source.log.with_start(end)
    await until(lambda: not world.reader.damage(world.image))


async def test_unused_blocks_are_freed(world, monkeypatch):
    await world.read(world.add(), 0)
    assert world.reader.blocks.size
    monkeypatch.setattr(cache, "IDLE_SECONDS", 0)
    await until(lambda: not world.reader.blocks.size)


async def test_a_slow_reader_finds_its_block_unless_the_room_was_needed(world, monkeypatch):
    monkeypatch.setattr(cache, "IDLE_SECONDS", 0.001)
    monkeypatch.setattr(cache, "UNREAD_IDLE_FACTOR", 10**6)
    slow, other, blocks = world.add(), world.add(), world.reader.blocks
    blocks.limit = CHARGE
    await world.attempt(slow, 0).wait()
    await (download := world.attempt(slow, 0)).wait()
    download.ended_at = download.asked_at = download.ended_at - 1
    blocks._tick()
    assert download.value is not None
    assert await world.read(other, 0) == 2 and download.value is None


async def test_damage_is_reported_only_for_its_own_log(world):
    damaged, intact = world.add(), world.add()
    [row] = damaged.log.objects()
    world.backend.objects[object_name(damaged.log.prefix, row)] = bytes(row.size + row.index_size)
    with pytest.raises(CorruptLog):
        await world.read(damaged, 0)
    assert [world.reader.damaged_rows(it.log.prefix) for it in (damaged, intact)] == [[row], []]
