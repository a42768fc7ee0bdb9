"""After a sole replica loses records, the loss is reported and consumers skip nothing written since (C3, O10)."""

from __future__ import annotations

import asyncio

import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection, StorageSection
from flyq.broker.services.coordination.offset_rewinder import OffsetRewinder
from flyq.client.records import OffsetAndMetadata
from flyq.model.errors import LogTruncated, MetadataConflict
from flyq.model.ids import TopicPartition
from flyq.model.settings.topic_config import TopicConfig
from tests.support.storage.sim_filesystem import SimFileSystem
from tests.support.waiting import until

TP = TopicPartition("t", 0)


class Site:
    """A standalone broker that flushes records only when it stops cleanly, and a client that outlives it."""

    def __init__(self, rig):
        self.rig, self.fs, self.events = rig, SimFileSystem(1), []

    async def start(self, port=0):
        self.rig.broker = Broker(
            BrokerConfig(
                broker=BrokerSection(data_dir="/data"),
                listen=ListenSection(port=port),
                log=TopicConfig(flush_policy="os"),
                storage=StorageSection(reserve_bytes=0),
            ),
            fs=self.fs,
        )
        await self.rig.broker.start()

    async def restart(self, *, lose):
        port = self.rig.port
        await self.rig.broker.stop(not lose)
        if lose:
            self.fs.crash("lose")
        await self.start(port)

    async def write(self, name, count):
        values = [f"{name}-{n}".encode() for n in range(count)]
        async with flyq.connect(self.rig.broker.address) as client, client.producer() as producer:
            for value in values:
                await producer.send("t", value)
        return values

    async def commit(self, group, offset):
        async with self.client.consumer(group_id=group, enable_auto_commit=False) as consumer:
            await consumer.assign([TP])
            await consumer.commit({TP: offset})

    async def metric(self, name):
        lines = (await self.rig.http("/metrics"))[1].splitlines()
        return [float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{"))]

    async def wait_for_lag(self, lag):
        while await self.metric("flyq_consumer_group_lag") != [lag]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    def truncations(self):
        return [event.facts["offset"] for event in self.events if event.kind == "log_truncated"]


@pytest.fixture
async def site(rig):
    await rig.stop()
    site = Site(rig)
    await site.start()
    async with flyq.connect(rig.broker.address, on_state=site.events.append) as site.client:
        await site.client.admin.create_topics(["t"])
        yield site


async def read(consumer, count):
    return [(await consumer.getone()).value for _ in range(count)]


@pytest.mark.slow
async def test_a_loss_is_reported_until_it_is_acknowledged(site):
    admin = site.client.admin

    async def reported():
        counts = (await site.rig.http("/v1/cluster/health"))[1]["counts"]
        assert await site.metric("flyq_partitions_data_loss") == [counts.get("data-loss", 0)]
        assert (await site.rig.http("/readyz"))[0] == 200
        return "data-loss" in counts

    await site.write("old", 5)
    await site.restart(lose=False)
    assert not await reported()
    await site.write("lost", 5)
    await site.restart(lose=True)
    await site.restart(lose=False)
    assert await reported()
    [first] = await admin.describe_partitions(["t"])
    await site.write("lost", 5)
    await site.restart(lose=True)
    [second] = await admin.describe_partitions(["t"])
    with pytest.raises(MetadataConflict, match="again"):
        await admin.acknowledge_loss(first)
    assert await reported()
    assert await admin.acknowledge_loss(second)
    assert not await admin.acknowledge_loss(second)
    await site.restart(lose=False)
    assert not await reported()
    await site.write("lost", 5)
    await site.restart(lose=True)
    assert await reported()


@pytest.mark.slow
@pytest.mark.parametrize("with_epoch", [True, False])
async def test_a_stopped_group_skips_nothing(site, with_epoch):
    await site.write("kept", 4)
    for start in (4, 19):
        await site.restart(lose=False)
        await site.write("lost", 10)
        [state] = await site.client.admin.describe_partitions(["t"])
        await site.commit("g", OffsetAndMetadata(start + 10, "note", state.leader_epoch if with_epoch else -1))
        await site.restart(lose=True)
        new = await site.write("new", 15)
        async with asyncio.timeout(20):
            await site.wait_for_lag(15)
            async with site.client.consumer("t", group_id="g") as consumer:
                assert await read(consumer, 15) == new
    assert site.truncations() == [4, 19]


@pytest.mark.slow
async def test_a_group_skips_nothing_if_the_first_leader_has_a_later_epoch_than_the_recovery(site, monkeypatch):
    """That is always so after a forced recovery. Producers then fill the lost offsets before the first check ends."""
    written, rewind = asyncio.Event(), OffsetRewinder._rewind

    async def rewind_late(*arguments):
        await written.wait()
        return await rewind(*arguments)

    monkeypatch.setattr(OffsetRewinder, "_rewind", rewind_late)
    await site.write("lost", 10)
    await site.commit("g", OffsetAndMetadata(10, "", -1))
    await site.restart(lose=True)
    await site.restart(lose=False)
    new = await site.write("new", 15)
    written.set()
    async with asyncio.timeout(20):
        await site.wait_for_lag(15)
        async with site.client.consumer("t", group_id="g") as consumer:
            assert await read(consumer, 15) == new


@pytest.mark.slow
async def test_offsets_outside_the_loss_stay(site):
    await site.write("kept", 4)
    await site.restart(lose=False)
    await site.write("lost", 10)
    await site.commit("before", 3)
    await site.commit("inside", 9)
    await site.restart(lose=True)
    await site.write("new", 15)

    def offsets():
        found = site.rig.broker.core.image.groups
        return [next(iter(found.group(name).offsets.values())).offset for name in (b"before", b"inside", b"after")]

    async def rewound():
        while offsets()[1] != 4:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    await site.commit("after", 12)
    async with asyncio.timeout(20):
        await rewound()
        # A consumer that has not noticed the loss commits a lost record.
        [state] = await site.client.admin.describe_partitions(["t"])
        await site.commit("inside", OffsetAndMetadata(13, "", state.recovery_epoch - 1))
        await rewound()
    assert offsets() == [3, 4, 12]


@pytest.mark.slow
@pytest.mark.parametrize("written", [3, 15])
@pytest.mark.parametrize("how", ["member", "assigned", "idle"])
async def test_a_running_consumer_resumes_at_the_divergence(site, how, written):
    old = await site.write("kept", 4)
    await site.restart(lose=False)
    old += await site.write("lost", 10)
    await site.commit("g", 14 if how == "idle" else 0)
    topics = () if how == "assigned" else ("t",)
    async with asyncio.timeout(30), site.client.consumer(*topics, group_id="g", fetch_max_wait_ms=20) as consumer:
        if how == "assigned":
            await consumer.assign([TP])
        if how == "idle":
            while not consumer.assignment:
                assert not await consumer.getmany(timeout_ms=20)
        else:
            assert await read(consumer, 14) == old
            await consumer.commit()
        consumer.pause(TP)
        await site.restart(lose=True)
        new = await site.write("new", written)
        consumer.resume(TP)
        assert await read(consumer, written) == new
        await consumer.commit()
        await site.wait_for_lag(0)
    assert set(site.truncations()) == {4}


async def test_without_a_reset_policy_the_consumer_raises(site):
    await site.write("lost", 10)
    async with asyncio.timeout(20), site.client.consumer(auto_offset_reset="none") as consumer:
        await consumer.assign([TP])
        consumer.seek(TP, 0)
        await read(consumer, 10)
        consumer.pause(TP)
        await site.restart(lose=True)
        new = await site.write("new", 15)
        consumer.resume(TP)
        with pytest.raises(LogTruncated, match="seek to offset 0") as caught:
            await consumer.getone()
        consumer.seek(TP, caught.value.details["divergence"])
        assert await read(consumer, 15) == new


@pytest.mark.slow
async def test_run_handles_queued_records_that_survived_the_loss(site):
    kept = await site.write("kept", 4)
    await site.restart(lose=False)
    await site.write("lost", 10)
    seen, proceed = [], asyncio.Event()

    async def handle(record):
        await proceed.wait()
        seen.append(record.value)

    options = {"group_id": "g", "auto_offset_reset": "earliest", "fetch_max_wait_ms": 20}
    async with asyncio.timeout(30), site.client.consumer("t", **options) as consumer:
        running = asyncio.create_task(consumer.run(handle, concurrency=1))
        try:
            partitions = consumer._session.assignments.by_tp
            await until(lambda: TP in partitions and len(partitions[TP].tracker or ()) == 14)
            tracker = partitions[TP].tracker
            consumer.pause(TP)
            await site.restart(lose=True)
            new = await site.write("new", 3)
            consumer.resume(TP)
            await until(lambda: TP in partitions and partitions[TP].tracker not in (None, tracker))
            proceed.set()
            await until(lambda: new[-1] in seen)
        finally:
            proceed.set()
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
    assert list(dict.fromkeys(seen)) == kept + new
