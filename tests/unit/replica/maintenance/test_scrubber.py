"""The scrubber reads each sealed segment once per interval, most overdue first, throttled, across restarts (S5)."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from flyq.model.limits import MIB
from flyq.replica.maintenance import scrubber
from flyq.replica.maintenance.scrubber import Scrubber, ScrubSettings
from flyq.replica.partition import Partition
from flyq.storage.segment.segment import LOG_SUFFIX, stem_of
from tests.support.clock import ManualClock
from tests.support.replica.partitions import Bench, outcome, produce
from tests.support.storage.sim_filesystem import SimFileSystem

DAY = 24 * 3600
WEEKLY = ScrubSettings(bytes_per_second=0)


@pytest.fixture
def fs() -> SimFileSystem:
    return SimFileSystem(1)


@pytest.fixture
async def sim(fs: SimFileSystem) -> AsyncIterator[Bench]:
    made = Bench(Path("/data"), fs)
    yield made
    await made.close()


async def filled(sim: Bench, records: int = 40, size: int = 500) -> Partition:
    partition = await sim.partition(segment_bytes=max(4096, 2 * size))
    for _ in range(records):
        await outcome(produce(partition, [bytes(size)]))
    assert len(partition.log.segments) > 3
    return partition


def sealed_bytes(partition: Partition) -> int:
    return sum(info.size for info in partition.log.segments[:-1])


async def test_a_flipped_bit_is_found_without_any_reader(sim: Bench, fs: SimFileSystem) -> None:
    damaged, whole = await filled(sim), await filled(sim)
    scrub = Scrubber(sim.context, fs, WEEKLY)
    count = len(whole.log.segments) - 1
    assert await scrub.verify_due([damaged, whole]) == 2 * count
    assert await scrub.verify_due([damaged, whole]) == 0, "a week has not gone by"
    fs.flip_bit(stem_of(damaged.log.directory, damaged.log.segments[1].base_offset) + LOG_SUFFIX, 100)
    sim.clock.advance(6 * DAY)
    assert await scrub.verify_due([damaged, whole]) == 0
    assert scrub.longest_unverified_seconds() == 6 * DAY
    sim.clock.advance(DAY)
    assert count < await scrub.verify_due([damaged, whole]) < 2 * count
    assert "is damaged" in damaged.damage
    assert not whole.damage
    assert not sim.fatal
    before = scrub.read_bytes
    assert await scrub.verify_due([damaged, whole]) == 0
    assert scrub.read_bytes == before, "a copy that is known to be damaged is not read again and again"


async def test_scrubbing_resumes_after_a_restart(
    sim: Bench, fs: SimFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "RUN_SECONDS", 0.0)  # one segment per restart
    partition = await filled(sim)
    read = 0
    for _ in partition.log.segments[:-1]:
        scrub = Scrubber(sim.context, fs, WEEKLY)
        assert await scrub.verify_due([partition]) == 1
        read += scrub.read_bytes
    assert read == sealed_bytes(partition)
    assert await Scrubber(sim.context, fs, WEEKLY).verify_due([partition]) == 0


async def test_a_damaged_scrub_times_file_only_causes_a_rescrub(sim: Bench, fs: SimFileSystem) -> None:
    partition = await filled(sim)
    count = len(partition.log.segments) - 1
    assert await Scrubber(sim.context, fs, WEEKLY).verify_due([partition]) == count
    fs.flip_bit("/data/scrubbed", 20)
    assert await Scrubber(sim.context, fs, WEEKLY).verify_due([partition]) == count


async def test_a_clock_that_was_ahead_delays_nothing(sim: Bench, fs: SimFileSystem) -> None:
    partition = await filled(sim)
    scrub = Scrubber(sim.context, fs, WEEKLY)
    count = await scrub.verify_due([partition])
    sim.clock.step_wall(-365 * DAY * 1000)
    assert await scrub.verify_due([partition]) == 0
    sim.clock.advance(7 * DAY)
    assert await scrub.verify_due([partition]) == count


async def test_recently_written_data_is_not_scrubbed_yet(bench: Bench, tmp_path: Path) -> None:
    """A real disk says when; the clock stands long before that."""
    partition = await filled(bench)
    assert await Scrubber(bench.context, bench.context.logs._fs, WEEKLY).verify_due([partition]) == 0


class Waits:
    """An event that is never set; waiting for it takes the clock's time."""

    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock

    def is_set(self) -> bool:
        return False

    def wait(self, seconds: float) -> bool:
        self._clock.advance(seconds)
        return False


async def test_the_bandwidth_holds(sim: Bench, fs: SimFileSystem) -> None:
    partition = await filled(sim, records=12, size=MIB // 2)
    scrub = Scrubber(sim.context, fs, ScrubSettings(bytes_per_second=MIB // 4))
    scrub._stopping = Waits(sim.clock)  # type: ignore[assignment]
    began = sim.clock.monotonic()
    assert await scrub.verify_due([partition]) > 3
    assert scrub.read_bytes == sealed_bytes(partition)
    least = (sealed_bytes(partition) - 2 * MIB) / (MIB // 4)  # the burst, and the last piece
    assert least <= sim.clock.monotonic() - began <= sealed_bytes(partition) / (MIB // 4)


class Stopping(threading.Event):
    """Reports when a caller would have to wait long for it."""

    def __init__(self) -> None:
        super().__init__()
        self.waits_long = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def wait(self, timeout: float | None = None) -> bool:
        if timeout is None or timeout > 10:
            self._loop.call_soon_threadsafe(self.waits_long.set)
        return super().wait(timeout)


async def test_it_stops_at_once_while_it_waits_for_its_bandwidth(sim: Bench, fs: SimFileSystem) -> None:
    partition = await filled(sim, records=12, size=MIB // 2)
    scrub = Scrubber(sim.context, fs, ScrubSettings(bytes_per_second=1))
    scrub._stopping = stopping = Stopping()
    task = asyncio.ensure_future(scrub.run(lambda: [partition]))
    async with asyncio.timeout(30):
        await stopping.waits_long.wait()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert scrub.read_bytes < sealed_bytes(partition)
    assert not partition.damage


async def test_an_interval_of_zero_is_never(sim: Bench, fs: SimFileSystem) -> None:
    partition = await filled(sim)
    scrub = Scrubber(sim.context, fs, ScrubSettings(interval_ms=0))
    async with asyncio.timeout(30):
        await scrub.run(lambda: [partition])
    assert scrub.read_bytes == 0
