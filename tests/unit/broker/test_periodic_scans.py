"""Periodic scans reach every replica and group, but only some in each tick."""

from __future__ import annotations

import math
from functools import partial
from types import SimpleNamespace

from flyq.broker.groups import driver
from flyq.metadata.commands.group_commands import OffsetReset, ResetOffsets
from flyq.replica.core.engine import SWEEP_REPLICAS_PER_TICK, SWEEP_SECONDS, ReplicationEngine
from flyq.replica.core.outputs import Now
from flyq.replica.core.state import ReplicationState
from tests.support.clock import ManualClock
from tests.unit.metadata.controller.test_groups import TOPIC, Cluster


def test_the_sweep_of_replicas():
    engine, checked = ReplicationEngine(ReplicationState(1, 1, Cluster().image), Now(0, 0)), []
    for number in range(3 * SWEEP_REPLICAS_PER_TICK):
        next_due = partial(lambda number: checked.append(number) or math.inf, number)
        engine.replicas[number] = SimpleNamespace(next_due=next_due, refresh=lambda now: None, role=None)
    engine.shared.links.clear()
    for tick in (1, 2, 3):
        engine.tick(Now(tick * SWEEP_SECONDS, 0))
        assert len(set(checked)) == len(checked) == tick * SWEEP_REPLICAS_PER_TICK


async def test_the_expiry_of_offsets(monkeypatch):
    cluster, clock, scanned = Cluster(), ManualClock(), []
    for number in range(200):
        cluster.ok(ResetOffsets(1, b"g%d" % number, [OffsetReset(TOPIC, 0, 0)], 1))
    monkeypatch.setattr(driver, "expired", lambda partition, _: scanned.append(partition.number) or ())
    groups = driver.GroupDriver(1, cluster.image, clock, lambda: True, None)
    clock.advance(driver.EXPIRY_SECONDS + 1)
    for _ in range(40):
        before = len(scanned)
        groups._expire()
        assert len(scanned) - before <= 1
    await groups.stop()
    assert sorted(scanned) == [p.number for p in cluster.image.groups.partitions if p.coordinator == 1]
