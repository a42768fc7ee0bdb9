"""The compactor takes the dirtiest log first, swaps segments between appends and skips failed logs (S8)."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from flyq.host.filesystem import DiskUsage
from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.commands.commands import BrokerEndpoint, CreateTopic, DeleteTopic, RegisterBroker
from flyq.metadata.controller.controller import handle
from flyq.metadata.image.delta import delta_between
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.replay import replay
from flyq.model.errors import StorageFull
from flyq.model.ids import PartitionId
from flyq.model.limits import MIB
from flyq.records.builder import encode_batch
from flyq.records.checks.validation import check_produced
from flyq.records.reader import read_records
from flyq.replica.core.outputs import WriteOutcome
from flyq.replica.core.push import Pusher
from flyq.replica.maintenance import backlog_trend, compactor, indexer
from flyq.replica.maintenance.compactor import CompactionSettings
from flyq.replica.manager import PartitionManager
from flyq.replica.partition import Partition
from flyq.secondary.partition_index import PartitionIndex
from flyq.storage.compaction import cleaner
from flyq.storage.datadir.disk_reserve import RESERVE_FILE, DiskReserve
from tests.support.clock import ManualClock
from tests.support.replica.manager import BROKER, CLUSTER, create_manager, lock_logs
from tests.support.waiting import until

SETTINGS = {"segment.bytes": "4096", "cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.3"}


class Broker:
    """Partitions of one broker over a real directory; metadata is applied by hand."""

    def __init__(self, directory: Path) -> None:
        self.fs, self.clock = OsFileSystem(), ManualClock()
        self.directory = directory
        self.image, self.index = MetadataImage(CLUSTER), 0
        self.fatal: list[Exception] = []
        self.manager: PartitionManager
        self.apply(RegisterBroker(BROKER, 1, b"n" * 16, {"client": BrokerEndpoint("127.0.0.1", 1)}))

    def apply(self, command: object) -> int:
        before, self.index = self.image, self.index + 1
        records, reply = handle(before, self.index, command)  # type: ignore[arg-type]
        assert records, reply
        for record in records:
            self.image = replay(self.image, self.index, record)
        if hasattr(self, "manager"):
            self.manager.apply(self.image, delta_between(before, self.image, records))
        return self.index

    async def create(self, name: str, **configs: str) -> Partition:
        changed = {key.replace("_", "."): value for key, value in configs.items()}
        number = self.apply(CreateTopic(name, 1, 1, {**SETTINGS, **changed}, 0))
        await self.manager.wait_applied(10)
        return self.manager.get(PartitionId(number, 0))

    @asynccontextmanager
    async def running(self, settings: CompactionSettings = CompactionSettings()) -> AsyncIterator[PartitionManager]:  # noqa: B008
        local_logs = lock_logs(self.fs, self.directory, self.clock, self.fatal.append, {})
        await local_logs.open(self.image)
        self.manager = create_manager(local_logs, self.image, compaction=settings)
        await self.manager.start()
        try:
            yield self.manager
        finally:
            await self.manager.stop(True)

    async def cycle(self) -> None:
        """Housekeeping, and the compaction that it begins."""
        await self.manager.housekeeping()
        await self.manager.compactor.idle()


async def append(partition: Partition, key: bytes, value: bytes | None) -> int:
    batch = encode_batch([1_700_000_000_000], [key], [value])
    result = partition.produce(memoryview(batch), check_produced(batch), -1, -1)
    outcome = result if isinstance(result, WriteOutcome) else await result
    return outcome.base_offset


async def fill(partition: Partition, cycles: int, keys: int = 4) -> None:
    for number in range(cycles):
        await append(partition, b"k%d" % (number % keys), b"%d" % number + bytes(200))


def held(partition: Partition) -> dict[bytes, list[int]]:
    found: dict[bytes, list[int]] = {}
    log = partition.log
    for piece in log.stream_from_offset(log.log_start_offset):
        for record in read_records(piece):
            assert record.key is not None
            found.setdefault(record.key, []).append(record.offset)
    return found


def use_up_bandwidth(manager: PartitionManager) -> None:
    """A low limit alone holds no pass back, because these logs are smaller than the throttle's burst."""
    manager.compactor._throttle.wait_until(0)
    manager.compactor._throttle.take(1 << 30)


@pytest.fixture
def broker(tmp_path: Path) -> Broker:
    return Broker(tmp_path)


async def test_only_the_newest_of_each_key_stays(broker: Broker) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t")
        await fill(partition, 120)
        size, active = partition.log.size_bytes, partition.log.segments[-1].base_offset
        await broker.cycle()
        assert manager.compactor.passes == 1
        assert partition.log.size_bytes < size / 2
        for offsets in held(partition).values():
            assert len([offset for offset in offsets if offset < active]) <= 1
        # nothing is dirty now
        await broker.cycle()
        assert manager.compactor.passes == 1
        assert await append(partition, b"k0", b"on") == 120
    assert not broker.fatal


async def test_compaction_survives_a_restart(broker: Broker) -> None:
    async with broker.running():
        partition = await broker.create("t")
        await fill(partition, 120)
        await broker.cycle()
        before, segments = held(partition), len(partition.log.segments)
    async with broker.running() as manager:
        (partition,) = manager.partitions
        assert held(partition) == before
        assert len(partition.log.segments) == segments
        assert partition.log.compacted_to > 0


async def test_a_topic_that_is_not_compacted_is_left_alone(broker: Broker) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t", cleanup_policy="delete")
        await fill(partition, 60)
        await broker.cycle()
        assert manager.compactor.passes == 0


async def test_a_tombstone_goes_when_its_time_is_over(broker: Broker) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t", delete_retention_ms="60000")
        await append(partition, b"gone", b"value")
        tombstone = await append(partition, b"gone", None)
        await fill(partition, 60)
        await broker.cycle()
        assert held(partition)[b"gone"] == [tombstone]
        broker.clock.advance(59)
        await broker.cycle()
        assert b"gone" in held(partition)
        broker.clock.advance(2)
        await broker.cycle()
        assert manager.compactor.passes == 2
        assert b"gone" not in held(partition)
        assert partition.log.tombstone_horizon == tombstone + 1
        assert partition.replica.leader.pusher.generation == 1


@pytest.mark.slow
async def test_more_keys_than_memory_take_several_passes(broker: Broker) -> None:
    async with broker.running(CompactionSettings(memory=16 * 32)) as manager:  # 24 keys
        partition = await broker.create("t", min_cleanable_dirty_ratio="0")
        await fill(partition, 200, keys=60)
        clean = []
        for _ in range(20):
            await broker.cycle()
            clean.append(partition.log.compacted_to)
        assert manager.compactor.passes > 3
        assert clean == sorted(clean)
        active = partition.log.segments[-1].base_offset
        assert clean[-1] == active
        assert all(len([o for o in offsets if o < active]) <= 1 for offsets in held(partition).values())


async def test_appends_and_reads_go_on_meanwhile(broker: Broker) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t")
        await fill(partition, 200)
        await manager.housekeeping()
        while manager.compactor.passes == 0:
            await fill(partition, 1)
            held(partition)
            await asyncio.sleep(0)
        await manager.compactor.idle()
        ends = [offset for offsets in held(partition).values() for offset in offsets]
        assert max(ends) == partition.log_end_offset - 1


async def test_a_topic_deleted_meanwhile(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    deleted, build_key_map = threading.Event(), cleaner.CompactionPass.build_key_map

    def build_after_the_deletion(self: cleaner.CompactionPass) -> None:
        deleted.wait()
        build_key_map(self)

    monkeypatch.setattr(cleaner.CompactionPass, "build_key_map", build_after_the_deletion)
    async with broker.running() as manager:
        partition = await broker.create("t")
        await fill(partition, 200, keys=3)
        try:
            await manager.housekeeping()
            await until(lambda: manager.compactor.running is not None)
            broker.apply(DeleteTopic(partition.id.topic_id))
            await manager.wait_until_removed([partition.id], 10)
            await manager.wait_applied(10)
        finally:
            deleted.set()
        await manager.compactor.idle()
        assert manager.compactor.passes == 0
    assert not broker.fatal


async def test_a_full_disk_is_reported_and_waited_for(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t")
        await fill(partition, 120)
        before = held(partition)

        def full(self: object, sources: object) -> None:
            raise StorageFull("no room")

        with monkeypatch.context() as patch:
            patch.setattr(cleaner.CompactionPass, "_check_disk_space", full)
            await broker.cycle()
        assert "compaction of t-0 failed: no room" in caplog.text
        await broker.cycle()  # left alone for a while
        assert manager.compactor.passes == 0
        assert held(partition) == before
    assert not broker.fatal


async def test_the_stop_does_not_wait_for_a_pass(broker: Broker) -> None:
    async with broker.running(CompactionSettings(bytes_per_second=1)) as manager:
        partition = await broker.create("t")
        await fill(partition, 120)
        before = held(partition)
        use_up_bandwidth(manager)
        await manager.housekeeping()
        await until(lambda: manager.compactor.running is not None)
    async with broker.running() as manager:
        (partition,) = manager.partitions
        assert held(partition) == before
        assert not [name for name in broker.fs.list_dir(partition.log.directory) if name.endswith(".swap")]


async def test_damage_found_by_a_pass(broker: Broker) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t")
        await fill(partition, 120)
        path = Path(partition.log.directory) / f"{0:020d}.log"
        data = bytearray(path.read_bytes())
        data[100] ^= 1
        path.write_bytes(bytes(data))
        await broker.cycle()
        assert "checksum" in partition.damage
        assert manager.compactor.passes == 0
    assert not broker.fatal


async def test_a_requested_pass_overrides_the_strategy(broker: Broker) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t", min_cleanable_dirty_ratio="1", min_compaction_lag_ms="0")
        await fill(partition, 60)
        await broker.cycle()
        await fill(partition, 30)  # some is clean now: less than all is dirty
        await broker.cycle()
        compactor, history = manager.compactor, manager.compactor.history
        assert history.of(partition.id).passes == 1
        size = partition.log.size_bytes
        number = compactor.run(partition)
        assert compactor.is_queued(partition.id)
        await compactor.idle()
        found = history.of(partition.id)
        assert (found.attempts, found.passes, found.failed) == (number, 2, "")
        assert found.last is not None
        assert found.last.report.size_before - found.last.report.size_after == size - partition.log.size_bytes
        assert found.reclaimed_records > 0
        assert not compactor.is_queued(partition.id)
        assert compactor.running is None


async def test_a_requested_pass_skips_young_segments(broker: Broker) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t", min_compaction_lag_ms="1h")
        broker.clock.advance(1_700_000_000 - broker.clock.wall_ms() / 1000)
        await fill(partition, 60)
        size = partition.log.size_bytes
        number = manager.compactor.run(partition)
        await manager.compactor.idle()
        found = manager.compactor.history.of(partition.id)
        assert (found.attempts, found.passes, found.failures) == (number, 0, 0)
        assert partition.log.size_bytes == size


async def test_requested_passes_come_first_and_one_at_a_time(broker: Broker) -> None:
    async with broker.running() as manager:
        first, second = await broker.create("a"), await broker.create("b")
        await fill(first, 60)
        await fill(second, 60)
        compactor = manager.compactor
        await manager.housekeeping()
        number = compactor.run(second)
        await compactor.idle()
        assert compactor.history.of(second.id).attempts == number
        assert compactor.history.of(first.id).passes == compactor.history.of(second.id).passes == 1
        assert compactor.passes == 2


async def test_a_failure_has_its_reason_until_a_pass_succeeds(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t")
        await fill(partition, 120)

        def full(self: object, sources: object) -> None:
            raise StorageFull("no room")

        compactor = manager.compactor
        with monkeypatch.context() as patch:
            patch.setattr(cleaner.CompactionPass, "_check_disk_space", full)
            await broker.cycle()
        found = compactor.history.of(partition.id)
        assert (found.failed, found.failures, found.attempts) == ("no room", 1, 1)
        assert compactor.retry_seconds(partition.id) > 50
        assert compactor.run(partition) == 2  # the caller does not wait
        await compactor.idle()
        found = compactor.history.of(partition.id)
        assert (found.failed, found.passes) == ("", 1)


async def test_a_failed_scan_does_not_end_a_requested_pass(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t")
        await fill(partition, 120)
        compactor, numbers = manager.compactor, []

        async def refresh(partition: Partition) -> None:
            numbers.append(compactor.run(partition))
            raise StorageFull("no room")

        monkeypatch.setattr(compactor, "_measure_backlog", refresh)
        await broker.cycle()
        found = compactor.history.of(partition.id)
        assert ([found.attempts], found.passes, found.failures) == (numbers, 1, 1)


async def test_logs_that_are_gone_are_forgotten(broker: Broker) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t")
        await fill(partition, 120)
        await broker.cycle()
        assert manager.compactor.history.of(partition.id).passes == 1
        broker.apply(DeleteTopic(partition.id.topic_id))
        await manager.wait_applied(10)
        await broker.cycle()
        assert manager.compactor.history.of(partition.id).attempts == 0


async def test_bandwidth_use_is_reported(broker: Broker) -> None:
    async with broker.running(CompactionSettings(bytes_per_second=1)) as manager:
        assert not manager.compactor.bandwidth_is_used_up()
        partition = await broker.create("t")
        await fill(partition, 120)
        use_up_bandwidth(manager)
        assert manager.compactor.bandwidth_is_used_up()
        [outlook] = await manager.compactor.backlogs([partition])
        assert not isinstance(outlook, Exception)
        assert outlook.has_work


@pytest.mark.interpreted
@pytest.mark.parametrize("on_demand", [False, True], ids=["scheduled", "on demand"])
async def test_tombstones_stay_while_a_follower_catches_up(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, on_demand: bool
) -> None:
    async with broker.running() as manager:
        partition = await broker.create("t", delete_retention_ms="1000")

        async def compact() -> None:
            if on_demand:
                manager.compactor.run(partition)
                await manager.compactor.idle()
            else:
                await broker.cycle()

        await append(partition, b"deleted", None)
        await fill(partition, 60)
        await compact()
        broker.clock.advance(2.0)
        with monkeypatch.context() as patch:
            patch.setattr(Pusher, "is_catching_up", lambda self, now: True)
            await compact()
            assert manager.compactor.passes == 1, "a tombstone that must stay is no reason for a pass"
            await fill(partition, 60)
            await compact()
            assert manager.compactor.passes == 2
            assert held(partition)[b"deleted"] == [0] and partition.log.tombstone_horizon == 0
        await compact()
        assert b"deleted" not in held(partition) and partition.log.tombstone_horizon == 1


async def mostly_deleted(broker: Broker) -> Partition:
    """A sealed segment of 2 MiB, of which the last quarter is still readable."""
    partition = await broker.create("t", cleanup_policy="delete", segment_bytes=str(2 * MIB + 8192), retention_ms="-1")
    for _ in range(17):
        await append(partition, b"k", bytes(MIB // 8))
    await partition.delete_records(12)
    return partition


async def test_housekeeping_trims_a_segment_that_is_mostly_deleted(broker: Broker) -> None:
    async with broker.running():
        partition = await mostly_deleted(broker)
        await broker.cycle()
        assert partition.log.size_bytes < MIB and held(partition) == {b"k": [12, 13, 14, 15, 16]}


@pytest.mark.parametrize("full", [False, True])
async def test_a_trim_releases_the_reserve_only_on_a_full_disk(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, full: bool
) -> None:
    async with broker.running() as manager:
        await mostly_deleted(broker)
        disk_reserve = manager.context.disk_reserve = DiskReserve(broker.fs, str(broker.directory), 2 * MIB)
        disk_reserve.refresh()
        disk_reserve.full = full
        monkeypatch.setattr(broker.fs, "disk_usage", lambda path: DiskUsage(100 * MIB, MIB))
        await broker.cycle()
        assert disk_reserve.full == full
        assert (broker.directory / RESERVE_FILE).exists() != full


def sealed_bytes(partition: Partition) -> int:
    return sum(segment.size for segment in partition.log.segments[:-1])


async def test_the_backlog_follows_a_running_pass(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog_trend, "MAX_EXCESS_BYTES", 1_000)
    loop, mapped, resume = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    build_key_map, shares = cleaner.CompactionPass.build_key_map, []

    def pause_after_mapping(compaction: cleaner.CompactionPass) -> None:
        build_key_map(compaction)
        loop.call_soon_threadsafe(mapped.set)
        resume.wait()
        shares.append(compaction._pace._time_share())

    monkeypatch.setattr(cleaner.CompactionPass, "build_key_map", pause_after_mapping)
    async with broker.running() as manager:
        partition, backlog = await broker.create("t"), manager.backlogs["compaction"]
        await fill(partition, 120)
        dirty = sealed_bytes(partition)
        try:
            await manager.housekeeping()
            await mapped.wait()
            await fill(partition, 90)
            await manager.housekeeping()
        finally:
            resume.set()
        remaining = sealed_bytes(partition) - dirty // 2  # half of the pass's reads are done
        assert backlog.size == pytest.approx(remaining / 2, abs=1)  # nothing is clean yet
        await manager.compactor.idle()
        assert shares == [pytest.approx(backlog_trend.MAX_TIME_SHARE)]
        await broker.cycle()
        await broker.cycle()
        assert (backlog.size, backlog.time_share) == (0, 0.5)


async def test_the_backlog_has_failing_logs_but_none_that_are_not_due(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with broker.running() as manager:
        waiting, failing = await broker.create("a", min_cleanable_dirty_ratio="1"), await broker.create("b")
        await fill(waiting, 60)
        await broker.cycle()
        await broker.cycle()
        await fill(waiting, 30)
        await fill(failing, 60)
        monkeypatch.setattr(cleaner.CompactionPass, "_check_disk_space", Mock(side_effect=StorageFull("no room")))
        for _ in range(3):
            await broker.cycle()
        assert manager.backlogs["compaction"].size == pytest.approx(sealed_bytes(failing) / 2, abs=1)


async def test_a_log_that_waits_for_its_strategy_has_no_backlog(broker: Broker, monkeypatch) -> None:
    monkeypatch.setattr(compactor, "segments_to_compact", lambda *_: 0)
    async with broker.running() as manager:
        await fill(await broker.create("t"), 60)
        await broker.cycle()
        assert manager.backlogs["compaction"].size > 0
        await broker.cycle()
        assert manager.backlogs["compaction"].size == 0


async def test_a_pass_with_a_full_key_map_leaves_the_rest_in_the_backlog(broker: Broker, monkeypatch) -> None:
    monkeypatch.setattr(cleaner, "slots_for", lambda budget, span: 16)
    async with broker.running():
        partition = await broker.create("t")
        await fill(partition, 120, keys=120)
        dirty, compaction = sealed_bytes(partition), partition.log.compaction
        count = len(compaction.view(0).segments)
        running = compaction.begin_pass(count, 0, budget=0, salt=bytes(16), pace=lambda size: None)
        running.build_key_map()
        running.report.read_bytes = 10 * dirty
        assert 0.8 * dirty < running.remaining_bytes < dirty


async def test_the_indexing_backlog_is_what_remains_to_be_read(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SCAN_SECONDS", "IDLE_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(indexer, name, 0.01)
    async with broker.running() as manager:
        backlog = manager.backlogs["indexing"]
        with monkeypatch.context() as patch:
            patch.setattr(PartitionIndex, "step", Mock(side_effect=StorageFull("no room")))
            partition = await broker.create("t", cleanup_policy="delete", index_secondary="key", retention_ms="-1")
            await fill(partition, 30)
            await until(lambda: backlog.size == partition.log.size_bytes)
        await until(lambda: backlog.size == 0)


async def test_an_index_whose_files_are_not_open_yet_has_no_backlog(broker: Broker, monkeypatch) -> None:
    monkeypatch.setattr(PartitionIndex, "configure", Mock(side_effect=StorageFull("no room")))
    async with broker.running() as manager:
        partition = await broker.create("t", cleanup_policy="delete", index_secondary="key", retention_ms="-1")
        await fill(partition, 30)
        assert await manager.indexer._unindexed_bytes([partition]) == 0
