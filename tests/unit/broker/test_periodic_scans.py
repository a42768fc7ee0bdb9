"""Periodic scans reach every replica and group, but only some in each tick."""

from __future__ import annotations

import math
from functools import partial
from types import SimpleNamespace

import pytest

from flyq.broker.groups import driver
from flyq.metadata.commands.group_commands import DeleteGroup, OffsetReset, ResetOffsets
from flyq.replica.core.engine import MAX_REPLICAS_PER_TICK, SWEEP_REPLICAS_PER_TICK, SWEEP_SECONDS, ReplicationEngine
from flyq.replica.core.outputs import Now
from tests.support.clock import ManualClock
from tests.support.metadata.groups import TOPIC, Cluster
from tests.support.replica.state import replication_state


@pytest.mark.interpreted
def test_the_sweep_of_replicas():
    engine, checked = ReplicationEngine(replication_state(1, Cluster().image), Now(0, 0)), []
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
    for number in range(20):
        cluster.ok(DeleteGroup(1, b"g%d" % number, 1))
    monkeypatch.setattr("flyq.groups.expiry.ENTRIES_PER_SLICE", 30)
    monkeypatch.setattr(driver, "expired", lambda partition, _, **__: scanned.append(partition) or ())
    groups = driver.GroupDriver(1, cluster.image, clock, lambda: True, None)
    clock.advance(driver.EXPIRY_SECONDS + 1)
    for _ in range(100):
        before = len(scanned)
        groups._expire()
        assert sum(len(part.groups) for part in scanned[before:]) <= 3
    await groups.stop()
    own = [p for p in cluster.image.groups.partitions if p.coordinator == 1]
    assert [g for part in scanned for g in part.groups] == [g for p in own for g in p.groups] != []
    assert [t for part in scanned for t in part.tombstones] == [t for p in own for t in p.tombstones] != []


@pytest.mark.interpreted
def test_replicas_that_stay_due_take_turns():
    engine, ticked = ReplicationEngine(replication_state(1, Cluster().image), Now(0, 0)), []
    for number in range(2 * MAX_REPLICAS_PER_TICK):
        engine.replicas[number] = SimpleNamespace(next_due=lambda: 0, tick=lambda _, n=number: ticked.append(n))
        engine.require_replica(number)
    for _ in range(4):
        engine.tick(Now(0, 0))
    assert ticked == 2 * list(engine.replicas)
