"""I9 excuses a missing batch only if the replica verifiably held that batch and then lost it to a fault."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from tests.scenarios.driver import Scenario
from tests.sim.replication.ledger import Batch

pytestmark = pytest.mark.slow


def play(*lines: str) -> Scenario:
    scenario = Scenario()
    for line in ("brokers 3", *lines):
        words = line.split()
        scenario.do(words[0].replace("-", "_"), words[1:])
    return scenario


def newest(scenario: Scenario, broker: int) -> Batch:
    batches: Iterable[Batch] = scenario.world.oracle.view(broker, scenario.partition).by_base.values()
    return list(batches)[-1]


def lost(scenario: Scenario, broker: int, batch: Batch) -> tuple[bool, bool]:
    """Return whether the ledger records the batch as lost after being (written, durable)."""
    ledger, node = scenario.world.oracle.ledger, scenario.world.nodes[broker]
    return (
        ledger.lost(node, scenario.partition, batch, durably=False),
        ledger.lost(node, scenario.partition, batch, durably=True),
    )


def test_a_power_loss_drops_unflushed_batches() -> None:
    scenario = play("topic rf=3 m=2 flush=os", "send a", "run 0.5", "send b", "run 0.5")
    batch = newest(scenario, 2)
    assert lost(scenario, 2, batch) == (False, False)
    scenario.do("power", ["2"])
    assert lost(scenario, 2, batch) == (True, False), "written, but never flushed"
    assert lost(scenario, 3, batch) == (False, False), "its power was never cut, it must have it"


def test_a_power_loss_keeps_flushed_batches() -> None:
    scenario = play("topic rf=3 m=2 flush=group", "send a", "run 0.5")
    batch = newest(scenario, 2)
    scenario.do("power", ["2"])
    assert lost(scenario, 2, batch) == (False, False)
    assert scenario.world.oracle.ledger.holds(scenario.world.nodes[2], scenario.partition, batch, durably=True)


def test_a_power_loss_excuses_only_batches_that_the_replica_held() -> None:
    scenario = play("topic rf=3 m=2 flush=os", "send a", "run 0.5", "cut 1 2", "send b", "run 0.2")
    batch = newest(scenario, 1)
    scenario.do("power", ["2"])
    assert lost(scenario, 2, batch) == (False, False), "2 never had it"


def test_damage_loses_one_batch() -> None:
    scenario = play("topic rf=3 m=2 flush=group", "send a", "run 0.5", "send b", "run 0.5")
    first, second = scenario.world.oracle.view(2, scenario.partition).by_base.values()
    scenario.do("damage", ["2"])
    assert lost(scenario, 2, first) == (True, True)
    assert lost(scenario, 2, second) == (False, False)
    assert scenario.world.oracle.ledger.holds(scenario.world.nodes[2], scenario.partition, second, durably=True)


def test_an_acknowledgement_without_holders_is_a_violation() -> None:
    """A broker that was damaged or lost power does not count for a batch that it never had."""
    scenario = play("topic rf=3 m=2 flush=os", "send a", "run 0.5", "damage 3", "power 2", "start 2", "run 3")
    world, partition = scenario.world, scenario.partition
    node = scenario.leader()
    log = node.log(partition)
    assert log is not None
    world.network.cut.update((node.id, other) for other in world.nodes)
    scenario.do("send", ["b", "acks=1"])
    world.oracle.observe(node, partition)
    batch = newest(scenario, node.id)
    history = world.oracle.histories[partition]
    history.committed.append(batch)
    history.end = batch.end
    with pytest.raises(AssertionError, match=r"I9: b .*was acknowledged, held by \[1\], M = 2"):
        world.oracle.acknowledged(node, partition, "b", batch.base, batch.end, b"b")
