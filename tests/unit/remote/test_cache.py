"""When the download cache starts, awaits, keeps and drops its entries (U10, U11)."""

import asyncio
import math

import pytest

from flyq.model.errors import NotAvailable
from flyq.remote import cache
from flyq.remote.cache import HOLD_SECONDS, IDLE_SECONDS, RETRY_SECONDS, UNREAD_IDLE_FACTOR, WAIT_SECONDS, DownloadCache

LIMIT = 100


class Rig:
    """A cache whose event loop's time advances only with `wait`. `running` has the downloads that have started."""

    def __init__(self, now):
        self.now = now
        self.cache = DownloadCache(LIMIT)
        self.running = {}

    async def _load(self, key):
        self.running[key] = asyncio.Future()
        return await self.running[key]

    async def wait(self, seconds=0):
        self.now += seconds
        for _ in range(3):
            await asyncio.sleep(0)

    async def get(self, key, size=10):
        download = self.cache.get(key, size, lambda: self._load(key))
        await self.wait()
        return download

    async def read_ahead(self, key, size=10):
        download = self.cache.read_ahead(key, size, lambda: self._load(key))
        await self.wait()
        return download

    async def finish(self, key):
        self.running.pop(key).set_result(b"data")
        await self.wait()

    async def fail(self, key):
        self.running.pop(key).set_exception(NotAvailable("the store is down"))
        await self.wait()

    async def cached(self, key, size=10):
        download = await self.get(key, size)
        await self.finish(key)
        return download


@pytest.fixture
async def rig():
    loop = asyncio.get_running_loop()
    rig = Rig(math.ceil(loop.time()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: rig.now)
        yield rig
        rig.cache.close()
        await rig.wait()


# -- starting ----------------------------------------------------------------------------------------------------


async def test_the_number_of_running_downloads_is_limited(rig, monkeypatch):
    monkeypatch.setattr(cache, "MAX_RUNNING", 1)
    await rig.get("a")
    assert await rig.read_ahead("ahead") is None
    await rig.get("b")
    assert list(rig.running) == ["a"]
    await rig.finish("a")
    assert list(rig.running) == ["b"]


async def test_a_queued_download_keeps_its_place_only_while_a_reader_waits(rig):
    await rig.get("running", LIMIT)
    abandoned, awaited = await rig.get("abandoned"), await rig.get("awaited")
    awaited.waiters["reader"] = lambda: None
    await rig.wait(RETRY_SECONDS)
    await rig.fail("running")
    assert (list(rig.running), abandoned.pending) == (["awaited"], False)


async def test_reading_ahead_uses_at_most_half_of_the_cache(rig):
    assert await rig.read_ahead("a", LIMIT // 2) is not None
    assert await rig.read_ahead("b", 1) is None


async def test_reading_ahead_does_not_pass_a_queued_download(rig):
    await rig.get("running")
    await rig.get("queued", LIMIT)
    assert await rig.read_ahead("ahead") is None


async def test_reading_ahead_evicts_an_unread_result_only_once_that_is_idle(rig):
    unread = await rig.cached("unread", LIMIT)
    await rig.wait(HOLD_SECONDS)
    assert await rig.read_ahead("ahead") is None
    await rig.wait(IDLE_SECONDS)
    assert await rig.read_ahead("ahead") is not None
    assert unread.value is None


# -- keeping -----------------------------------------------------------------------------------------------------


async def test_a_new_result_cannot_be_evicted_until_its_reader_has_had_time(rig):
    await rig.cached("unread", LIMIT)
    await rig.wait(HOLD_SECONDS - 0.5)
    await rig.get("next")
    assert not rig.running
    await rig.wait(0.5)
    assert list(rig.running) == ["next"]


async def test_an_unread_result_stays_much_longer_than_one_that_was_read(rig):
    read, unread = await rig.cached("read"), await rig.cached("unread")
    rig.cache.release("read")
    await rig.wait(IDLE_SECONDS - 1)
    assert (read.value, unread.value) == (b"data", b"data")
    await rig.wait(1)
    assert (read.value, unread.value) == (None, b"data")
    await rig.wait(IDLE_SECONDS * UNREAD_IDLE_FACTOR)
    assert (unread.value, rig.cache.size) == (None, 0)


async def test_an_entry_is_idle_from_its_arrival_or_its_last_request(rig):
    download = await rig.get("slow")
    await rig.wait(IDLE_SECONDS)
    await rig.finish("slow")
    rig.cache.release("slow")
    for _ in range(2):
        await rig.wait(IDLE_SECONDS - 1)
        assert await rig.get("slow") is download


async def test_an_idle_failure_is_forgotten(rig):
    await rig.get("a")
    await rig.fail("a")
    await rig.wait(IDLE_SECONDS)
    assert (await rig.get("a")).error is None


# -- awaiting ----------------------------------------------------------------------------------------------------


async def late_download(rig, key="again"):
    """Return the download of a reader that came too late for its earlier one."""
    earlier = await rig.cached("earlier")
    await rig.wait(HOLD_SECONDS)
    download = await rig.get(key)
    download.follow(earlier)
    return download


async def test_a_reader_that_returns_in_time_does_not_wait(rig):
    earlier = await rig.cached("earlier")
    await rig.wait(HOLD_SECONDS - 0.5)
    download = await rig.get("next")
    download.follow(earlier)
    assert not download.is_awaited


async def test_a_late_reader_waits_for_a_limited_time(rig):
    download, woken = await late_download(rig), []
    download.waiters["fetch"] = lambda: woken.append(True)
    await rig.wait(WAIT_SECONDS - 0.5)
    await rig.get("again")
    download.follow(await rig.get("earlier"))  # this does not extend the wait
    assert download.is_awaited and not woken
    await rig.wait(0.5)
    assert not download.is_awaited and woken


async def test_a_late_reader_also_waits_for_the_part_that_an_awaited_one_leads_to(rig):
    index = await late_download(rig, "index")
    await rig.finish("index")
    block = await rig.get("block")
    block.follow(index)
    assert (index.is_awaited, block.is_awaited) == (False, True)


async def test_the_retry_of_a_failed_download_is_not_awaited(rig):
    download = await late_download(rig)
    await rig.fail("again")
    await rig.wait(RETRY_SECONDS)
    await rig.get("again")
    assert download.pending and not download.is_awaited


async def test_nobody_waits_for_a_stalled_store(rig):
    earlier = await rig.cached("earlier")
    await rig.get("stalled")
    await rig.wait(WAIT_SECONDS)
    download = await rig.get("again")
    download.follow(earlier)
    assert not download.is_awaited


@pytest.mark.parametrize("has_failed", [False, True])
async def test_a_reader_is_not_late_for_a_download_without_a_result(rig, has_failed):
    earlier = await rig.get("earlier")
    if has_failed:
        await rig.fail("earlier")
    await rig.wait(HOLD_SECONDS)
    download = await rig.get("again")
    download.follow(earlier)
    assert not download.is_awaited


async def test_a_failed_download_does_not_make_the_next_one_awaited(rig):
    earlier = await rig.cached("earlier")
    await rig.wait(HOLD_SECONDS)
    index = await rig.get("index")
    await rig.fail("index")
    index.follow(earlier)
    await rig.wait(RETRY_SECONDS)
    await rig.cached("index")
    block = await rig.get("block")
    block.follow(index)
    assert not block.is_awaited


async def test_a_fetch_for_a_download_that_is_not_awaited_is_woken_only_by_its_end(rig):
    download, woken = await rig.get("a"), []
    download.waiters["fetch"] = lambda: woken.append(True)
    await rig.wait(1)
    assert not woken
    await rig.finish("a")
    assert woken
