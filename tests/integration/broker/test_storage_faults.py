"""Storage faults and races, using complete brokers on simulated disks."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import threading
from collections.abc import Callable

import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection, StorageSection
from flyq.client.producer.producer import Producer
from flyq.model.errors import FlyqError, StorageFailed
from flyq.model.settings.topic_config import TopicConfig
from flyq.replica.partition import Partition
from tests.support.brokers.disk_faults import Gate, manager_of
from tests.support.storage.sim_filesystem import SimFileSystem
from tests.support.timeouts import HANG_SECONDS

HOUR_MS = 3_600_000


def broker_on(fs: SimFileSystem, log: TopicConfig | None = None) -> Broker:
    config = BrokerConfig(
        broker=BrokerSection(data_dir="/data"),
        listen=ListenSection(port=0),
        log=log or TopicConfig(),
        storage=StorageSection(housekeeping_interval_ms=HOUR_MS, reserve_bytes=0),
    )
    return Broker(config, fs=fs)


def only_partition(broker: Broker) -> Partition:
    (partition,) = manager_of(broker).partitions
    return partition


def flush_now(broker: Broker) -> None:
    """As if the time of flush.ms were over."""
    partition = only_partition(broker)
    partition.replica.store.flush.request_immediate_flush()
    partition.replica.store.flush_if_due(partition._driver.now())
    partition._driver.execute_outputs()


async def send(producer: Producer, count: int) -> None:
    for _ in range(count):
        await producer.send_and_wait("t", b"x")


async def test_moving_the_log_start_never_lowers_the_high_watermark() -> None:
    """I7: the worker that saves the new start must not write back a high watermark that it read before."""
    fs = SimFileSystem(1)
    async with broker_on(fs) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
        async with client.producer() as producer:
            await send(producer, 10)
            partition = only_partition(broker)
            loop, flushed = asyncio.get_running_loop(), asyncio.Event()
            held: list[tuple[Callable[..., object], tuple[object, ...]]] = []

            def hold(function: Callable[..., object], *arguments: object) -> None:
                held.append((function, arguments))
                loop.call_soon_threadsafe(flushed.set)

            call_soon, partition._context.call_soon = partition._context.call_soon, hold  # type: ignore[method-assign]
            sent = asyncio.ensure_future(send(producer, 1))
            await flushed.wait()  # the flush is done, the loop does not know it yet
            partition._context.call_soon = call_soon  # type: ignore[method-assign]
            gate = Gate(fs, "sync", "log.state")
            deleting = asyncio.ensure_future(partition.delete_records(5))
            await gate.reached.wait()
            for function, arguments in held:
                function(*arguments)
            await sent
            gate.open()
            await deleting
            assert partition.high_watermark == 11


async def test_a_flush_that_fails_during_the_stop_leaves_no_clean_file() -> None:
    """S3, B4: the next start must know that acknowledged records may be missing."""
    fs = SimFileSystem(1)
    broker = broker_on(fs, TopicConfig(flush_policy="interval", flush_ms=HOUR_MS))
    await broker.start()
    async with flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
        async with client.producer() as producer:
            await send(producer, 1)
    fs.fail("sync", 1, errno.EIO, path=".log")
    gate = Gate(fs, "sync", ".log")
    flush_now(broker)
    await gate.reached.wait()
    asyncio.get_running_loop().call_later(0.05, gate.open)
    with pytest.raises(StorageFailed):
        await broker.stop()
    assert not fs.exists("/data/clean-shutdown")
    fs.on_operation = None
    fs.crash("lose")
    async with broker_on(fs) as again:
        assert again.core is not None
        (topic,) = again.core.image.topics_by_id.values()
        assert topic.partitions[0].data_loss_possible


async def test_a_partition_recovers_from_a_full_disk_at_startup() -> None:
    fs = SimFileSystem(1)
    async with broker_on(fs) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
    fs.fail("create", 2, errno.ENOSPC, path="/t-0/leader-epochs")
    async with broker_on(fs) as broker, flyq.connect(broker.address) as client, client.producer() as producer:
        await send(producer, 1)


async def test_a_failed_removal_is_retried_and_the_partition_is_not_served_meanwhile() -> None:
    fs = SimFileSystem(1)
    async with broker_on(fs) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics({"t": {"num_partitions": 3}})
        manager = manager_of(broker)
        old = {partition.id for partition in manager.partitions}
        fs.fail("create", 1, errno.ENOSPC, path="/data/manifest")
        await client.admin.delete_topics(["t"])
        await manager.wait_applied(10)
        assert not manager.partitions
        await client.admin.create_topics({"t": {"num_partitions": 3}})
        assert old.isdisjoint(partition.id for partition in manager.partitions)
        await manager.housekeeping()
        assert set(manager._logs.owned) == {partition.id for partition in manager.partitions}
        async with client.producer() as producer:
            await send(producer, 1)


async def test_a_cancelled_caller_does_not_release_the_log_while_its_job_runs() -> None:
    """The thread rule of a log: its job goes on, so appends stay parked."""
    fs = SimFileSystem(1)
    async with broker_on(fs) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
        async with client.producer() as producer:
            await send(producer, 3)
        partition = only_partition(broker)
        gate = Gate(fs, "sync", "log.state")
        deleting = asyncio.ensure_future(partition.delete_records(2))
        await asyncio.wait_for(gate.reached.wait(), HANG_SECONDS)
        deleting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await deleting
        assert partition.replica.store.busy
        waiting = asyncio.ensure_future(partition._driver.runner.idle(partition.id))
        await asyncio.sleep(0)
        assert not waiting.done()
        gate.open()
        await waiting
        assert partition.log_start_offset == 2


async def test_an_index_rebuild_does_not_block_flushes() -> None:
    fs = SimFileSystem(1)
    async with broker_on(fs, TopicConfig(segment_bytes=4096)) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
        async with client.producer(enable_idempotence=False, acks=1) as producer:
            for _ in range(10):
                await producer.send_and_wait("t", bytes(1000))
            await client.admin.alter_topics({"t": {"set": {"index.strategy": "per-batch"}}})
            log = only_partition(broker).log
            assert log.stale_segments()
            built: Callable[..., object] = type(log._segments.all[0]).build_index
            held, free = threading.Event(), threading.Event()

            def slow(segment: object, *rest: object) -> object:
                held.set()
                free.wait(30)
                return built(segment, *rest)

            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(type(log._segments.all[0]), "build_index", slow)
                reindexing = asyncio.ensure_future(manager_of(broker).housekeeping())
                await asyncio.to_thread(held.wait, 30)
                async with asyncio.timeout(10):
                    await producer.send_and_wait("t", b"flushed meanwhile")
                free.set()
                await reindexing


async def test_valid_batches_after_a_corrupt_one_are_never_truncated_silently() -> None:
    """S4 truncates there, as a power failure may look the same; the tail is kept, logged and reported by health."""
    fs = SimFileSystem(1)
    broker = broker_on(fs)
    await broker.start()
    async with flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
        async with client.producer() as producer:
            await send(producer, 10)
    fs.kill()
    with contextlib.suppress(FlyqError, OSError):
        await broker.stop(clean=False)
    path = "/data/t-0/00000000000000000000.log"
    data = bytearray(fs.read_bytes(path))
    fs.overwrite(path, len(data) // 2, bytes([data[len(data) // 2] ^ 1]))
    async with broker_on(fs) as again, flyq.connect(again.address) as client:
        partition = only_partition(again)
        assert 0 < partition.log_end_offset < 10
        kept = partition.log.report.saved_tail_path
        assert fs.file_size(kept) == partition.log.report.truncated_bytes
        assert kept in partition.damage
        health = await client.admin.describe_health()
        assert any("were truncated" in reason for reason in health[1])


async def test_a_topic_whose_directory_was_removed_can_be_deleted() -> None:
    fs = SimFileSystem(1)
    async with broker_on(fs) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t", "other"])
        fs.remove_tree("/data/t-0")
        await client.admin.delete_topics(["t"])
        await manager_of(broker).wait_applied(10)
        assert broker.core is not None and broker.core.failure is None
        assert [partition.topic for partition in manager_of(broker).partitions] == ["other"]
