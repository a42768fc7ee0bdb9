"""Replication metrics and flush notifications."""

from __future__ import annotations

from flyq.metadata.image.delta import PartitionChange
from flyq.metadata.image.image import PartitionState, TopicState
from flyq.model.ids import PartitionId
from flyq.replica.metrics import FlushWatch, IsrChanges

TOPIC = TopicState("orders", 1, {}, ())


def moved(before: tuple[int, ...], after: tuple[int, ...], leader: int | None = 1) -> PartitionChange:
    old, new = (PartitionState(1, 0, (1, 2, 3), isr, (), leader, 1, 1) for isr in (before, after))
    return PartitionChange(TOPIC, old, new)


def test_the_leader_counts_isr_expansions_and_shrinks() -> None:
    changes = IsrChanges(1)
    changes.count_changes([moved((1, 2, 3), (1,)), moved((1, 2), (1, 3)), moved((1, 2), (1, 2))])
    assert (changes.shrinks, changes.expands) == (3, 1)


def test_partitions_led_elsewhere_are_skipped() -> None:
    changes = IsrChanges(1)
    changes.count_changes([moved((1, 2, 3), (2,), leader=2), moved((1, 2), (), leader=None)])
    assert (changes.shrinks, changes.expands) == (0, 0)


def test_a_flush_is_reported_to_the_appends_that_it_covers() -> None:
    watch, reported = FlushWatch(), []
    one, other = PartitionId(1, 0), PartitionId(1, 1)
    watch.add(one, 10, lambda: reported.append("ten"))
    watch.add(one, 20, lambda: reported.append("twenty"))
    leave = watch.add(other, 5, lambda: reported.append("never"))
    watch.flushed(one, 9)
    assert reported == []
    watch.flushed(one, 10)
    assert reported == ["ten"]
    leave()
    watch.flushed(other, 99)
    watch.flushed(one, 99)
    assert reported == ["ten", "twenty"] and not watch
