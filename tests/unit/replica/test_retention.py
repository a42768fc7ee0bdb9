"""When a leader deletes expired records, from its own log (L10) or from both tiers (U7)."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from flyq.metadata.commands.remote_commands import AddRemoteObject, OpenRemoteLog, RaiseRemoteStart
from flyq.metadata.image.image import TopicState
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.records import RemoteChanged
from flyq.metadata.image.remote_image import RemoteImage
from flyq.metadata.image.replay import replay
from flyq.model.limits import MIB
from flyq.model.remote_log import RemoteLog, RemoteObject
from flyq.model.settings.topic_config import FOREVER
from flyq.replica.retention import Retention
from flyq.replica.tiering.driver import Tiering
from flyq.storage.segment import retention as strategies
from tests.support.replica.partitions import outcome, produce

DAY = 86_400_000


class Expiring:
    """A partition whose records expire. `meanwhile` runs between the decision and the deletion."""

    def __init__(self, bench):
        self.bench, self.is_closed = bench, False
        self.announced, self.reported = [], []
        self.meanwhile = None
        bench.context.before_retention = self._before_retention

    async def fill(self, segments=2, **config):
        """Write one record to each sealed segment."""
        self.partition = await self.bench.partition(retention_ms=DAY, **config)
        self.replica = self.partition.replica
        for _ in range(segments):
            await outcome(produce(self.partition, [b"record"]))
            self.replica.roll()
            await self.settle()
        return self

    async def _before_retention(self, partition, start):
        self.announced.append(start)
        if self.meanwhile is not None:
            await self.meanwhile(self)
        return lambda: self.reported.append(start)

    async def settle(self):
        self.bench.driver.execute_outputs()
        await self.bench.driver.runner.idle(self.partition.id)

    async def apply(self, days=2):
        bench = self.bench
        retention = Retention(self.partition, self.replica, bench.driver, bench.context, lambda: self.is_closed)
        more = await retention.apply(bench.clock.wall_ms() + days * DAY)
        await self.settle()
        return more


async def close(log):
    log.is_closed = True


async def begin_next_epoch(log):
    log.bench.lead(log.partition, 2)


async def become_follower(log):
    state = replace(log.replica.state, replicas=(1, 2), isr=(1, 2), leader=2, leader_epoch=2)
    log.replica.apply(state, 1, log.bench.driver.now())


async def stop_serving(log):
    log.replica.leader.serving = False


async def begin_disk_step(log):
    log.replica.reapply_config()


async def receive_longer_retention(log):
    """The log keeps the old configuration until a worker has applied the new one."""
    log.replica.configure(replace(log.partition.config, retention_ms=FOREVER), log.bench.driver.now())


async def apply_longer_retention(log):
    await receive_longer_retention(log)
    await log.settle()


async def enable_tiering_in_metadata(log):
    topic = TopicState(log.partition.topic, log.partition.id.topic_id, {"remote.storage.enable": "true"}, ())
    log.bench.driver.shared.image = log.bench.image.with_topic(1, topic)


async def enable_tiering_in_log(log):
    await log.bench.configure(log.partition, replace(log.partition.config, tiered=True))


OUTDATING = [begin_next_epoch, receive_longer_retention, apply_longer_retention]


async def test_a_deletion_is_announced_and_reported_only_if_records_have_expired(bench):
    log = await Expiring(bench).fill()
    assert not await log.apply(days=0) and log.announced == []
    assert not await log.apply()
    assert (log.partition.log_start_offset, log.announced, log.reported) == (2, [2], [2])


async def test_a_long_deletion_takes_several_steps(bench, monkeypatch):
    monkeypatch.setattr(strategies, "MAX_SEGMENTS_PER_STEP", 1)
    log = await Expiring(bench).fill()
    assert [(await log.apply(), log.partition.log_start_offset) for _ in range(2)] == [(True, 1), (False, 2)]


async def test_a_lowered_size_limit_deletes_part_of_a_large_segment(bench):
    log = await Expiring(bench).fill(0)
    for size in (2 * MIB, 1000, 1000):
        await outcome(produce(log.partition, [bytes(size)]))
    log.replica.roll()
    await log.settle()
    await bench.configure(log.partition, replace(log.partition.config, retention_bytes=1500))
    await log.apply(days=0)
    assert log.partition.log_start_offset == 1


@pytest.mark.parametrize(
    "event", [close, become_follower, begin_disk_step, enable_tiering_in_metadata, enable_tiering_in_log]
)
async def test_only_the_idle_leader_of_an_untiered_log_decides_a_deletion(bench, event):
    log = await Expiring(bench).fill()
    await event(log)
    assert not await log.apply()
    assert (log.partition.log_start_offset, log.announced) == (0, [])


@pytest.mark.parametrize("event", [*OUTDATING, close, stop_serving, enable_tiering_in_metadata])
async def test_an_outdated_decision_deletes_no_segment(bench, event):
    log = await Expiring(bench).fill()
    log.meanwhile = event
    await log.apply()
    assert (log.partition.log_start_offset, log.announced, log.reported) == (0, [2], [])


UPLOADED = RemoteLog("prefix", 0, 0).with_object(RemoteObject(0, 2, 1, 1, 100, 1, 1), (), False)
"""One object, which has expired."""


async def proposals(log, remote):
    """Visit the partition once with this remote log, and return the commands that were proposed."""
    bench, propose = log.bench, AsyncMock()
    logs = PersistentMap([] if remote is None else [(log.partition.id, remote)])
    bench.driver.shared.image = replay(bench.image, 1, RemoteChanged(RemoteImage("store", logs)))
    tiering = Tiering(bench.context, bench.driver, Mock(), Mock(), propose, Mock(), 60, Mock(lost_objects=lambda _: ()))
    led = tiering._current(log.partition)
    tiering._visit(led)
    await asyncio.wait([led.command])
    await tiering.stop()
    await log.settle()
    return [type(call.args[0]) for call in propose.await_args_list]


@pytest.fixture
async def tiered(bench):
    log = await Expiring(bench).fill(tiered=True)
    log.partition.watchers = Mock()
    return log


async def test_a_tiered_deletion_is_announced_proposed_and_reported(tiered, caplog):
    assert await proposals(tiered, UPLOADED) == [RaiseRemoteStart]
    assert (tiered.announced, tiered.reported, caplog.messages) == ([2], [2], [])
    tiered.partition.watchers.changed.assert_called_once()


async def test_a_tiered_deletion_does_not_need_a_monitor(tiered, caplog):
    tiered.bench.context.before_retention = None
    assert (await proposals(tiered, UPLOADED), caplog.messages) == ([RaiseRemoteStart], [])


@pytest.mark.parametrize("event", OUTDATING)
async def test_an_outdated_decision_deletes_no_object(tiered, event):
    tiered.meanwhile = event
    assert await proposals(tiered, UPLOADED) == []
    assert (tiered.announced, tiered.reported) == ([2], [])


async def test_an_opening_is_not_announced_as_a_deletion(tiered, caplog):
    assert await proposals(tiered, None) == [OpenRemoteLog]
    assert (tiered.announced, caplog.messages) == ([], [])
    tiered.partition.watchers.changed.assert_not_called()


async def test_evicted_records_that_the_metadata_has_lost_are_logged(tiered, caplog):
    tiered.replica.leader.move_start(2, tiered.bench.driver.now())
    await tiered.settle()
    assert await proposals(tiered, RemoteLog("prefix", 0, 0)) == [AddRemoteObject]
    assert "has lost the remote objects of topic-1-0 from offset 0 to 1" in caplog.text
