"""I9 excuses a missing batch only if the replica verifiably held that batch and then lost it to a fault."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from tests.scenarios.driver import Story
from tests.sim.replication.ledger import Batch


def told(*lines: str) -> Story:
    story = Story()
    for line in ("brokers 3", *lines):
        words = line.split()
        story.do(words[0].replace("-", "_"), words[1:])
    return story


def newest(story: Story, broker: int) -> Batch:
    batches: Iterable[Batch] = story.world.oracle.shadow(broker, story.partition).by_base.values()
    return list(batches)[-1]


def lost(story: Story, broker: int, batch: Batch) -> tuple[bool, bool]:
    """(written, durable): may it be counted as one that it held?"""
    ledger, node = story.world.oracle.ledger, story.world.nodes[broker]
    return (
        ledger.lost(node, story.partition, batch, durably=False),
        ledger.lost(node, story.partition, batch, durably=True),
    )


def test_a_power_loss_drops_unflushed_batches() -> None:
    story = told("topic rf=3 m=2 flush=os", "send a", "run 0.5", "send b", "run 0.5")
    batch = newest(story, 2)
    assert lost(story, 2, batch) == (False, False)
    story.do("power", ["2"])
    assert lost(story, 2, batch) == (True, False), "written, never on the disk"
    assert lost(story, 3, batch) == (False, False), "its power was never cut, it must have it"


def test_a_power_loss_keeps_flushed_batches() -> None:
    story = told("topic rf=3 m=2 flush=group", "send a", "run 0.5")
    batch = newest(story, 2)
    story.do("power", ["2"])
    assert lost(story, 2, batch) == (False, False)
    assert story.world.oracle.ledger.holds(story.world.nodes[2], story.partition, batch, durably=True)


def test_a_power_loss_excuses_only_batches_that_the_replica_held() -> None:
    story = told("topic rf=3 m=2 flush=os", "send a", "run 0.5", "cut 1 2", "send b", "run 0.2")
    batch = newest(story, 1)
    story.do("power", ["2"])
    assert lost(story, 2, batch) == (False, False), "2 never had it"


def test_damage_loses_one_batch() -> None:
    story = told("topic rf=3 m=2 flush=group", "send a", "run 0.5", "send b", "run 0.5")
    first, second = story.world.oracle.shadow(2, story.partition).by_base.values()
    story.do("damage", ["2"])
    assert lost(story, 2, first) == (True, True)
    assert lost(story, 2, second) == (False, False)
    assert story.world.oracle.ledger.holds(story.world.nodes[2], story.partition, second, durably=True)


def test_an_acknowledgement_without_holders_is_a_violation() -> None:
    """A damaged or once powerless broker does not count for a batch that it never had."""
    story = told("topic rf=3 m=2 flush=os", "send a", "run 0.5", "damage 3", "power 2", "start 2", "run 3")
    world, partition = story.world, story.partition
    node = story.leader()
    log = node.log(partition)
    assert log is not None
    world.network.cut.update((node.id, other) for other in world.nodes)
    story.do("send", ["b", "acks=1"])
    world.oracle.look(node, partition)
    batch = newest(story, node.id)
    truth = world.oracle.truths[partition]
    truth.committed.append(batch)
    truth.end = batch.end
    with pytest.raises(AssertionError, match=r"I9: b .*was acknowledged, held by \[1\], M = 2"):
        world.oracle.acknowledged(node, partition, "b", batch.base, batch.end, b"b")
