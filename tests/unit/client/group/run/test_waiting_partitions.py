"""Which partitions a run parks, and how many records they can hold."""

import pytest

from flyq import ConsumerRecord, TopicPartition
from flyq.client.consumer.fetch_state import PartitionState
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.run.item import Item
from flyq.client.group.run.waiting_partitions import MAX_PARKED_RECORDS, REDUCED_LIMIT, WaitingPartitions
from flyq.client.handler_batches import batch_of

LIMIT = 1_000


def polled(count):
    owned = AssignedPartition((1, 0), 0)
    owned.state = PartitionState(TopicPartition("t", 0), 1)
    owned.tracker = CommitTracker()
    owned.tracker.added(*range(count))
    return owned


def item(owned, *offsets):
    return Item(owned, owned.tracker, batch_of([ConsumerRecord("t", 0, offset, 0, None, b"") for offset in offsets]))


def failing(waiting, count):
    owned = polled(count)
    waiting.on_failure(item(owned, 0))
    return owned


@pytest.mark.parametrize("failures", [[[2]], [[0, 1, 2]], [[2], [0]], [[0], [2]]], ids=str)
@pytest.mark.parametrize("count", [3, 5])
def test_a_partition_waits_until_its_failed_records_have_finished(failures, count):
    waiting, owned = WaitingPartitions(), polled(count)
    assert not waiting and not waiting.is_waiting(owned)
    for offsets in failures:
        waiting.on_failure(item(owned, *offsets))
    waiting.parked.add(owned)
    for offset in range(3):
        assert waiting.take_recovered() == [] and waiting.is_waiting(owned)
        owned.tracker.finished(offset, 0)
    assert waiting.take_recovered() == [owned]
    assert not waiting and not waiting.parked


def test_only_a_parked_partition_is_resumed():
    waiting = WaitingPartitions()
    failing(waiting, 1).tracker.finished(0, 0)
    assert waiting and waiting.take_recovered() == [] and not waiting


def test_a_lost_partition_does_not_wait():
    waiting = WaitingPartitions()
    owned = failing(waiting, LIMIT)
    owned.is_removed = True
    assert not waiting.is_waiting(owned) and waiting.choose_to_park(LIMIT) == []


def test_failures_from_before_a_seek_do_not_count():
    waiting, owned = WaitingPartitions(), polled(5)
    waiting.on_failure(old := item(owned, 4))
    owned.tracker = polled(5).tracker
    assert not waiting.is_waiting(owned)
    waiting.on_failure(item(owned, 0))
    waiting.on_failure(old)
    assert waiting.is_waiting(owned)
    owned.tracker.finished(0, 0)
    assert not waiting.is_waiting(owned)


@pytest.mark.parametrize(
    ("counts", "parked"),
    [([1], []), ([500], []), ([501], [501]), ([2, 998], [998]), ([200, 310, 190, 300], [310, 300])],
)
def test_the_longest_are_parked_until_half_of_the_limit_is_free(counts, parked):
    waiting = WaitingPartitions()
    for count in counts:
        failing(waiting, count)
    assert [len(owned.tracker) for owned in waiting.choose_to_park(LIMIT)] == parked


def test_a_paused_partition_does_not_count():
    waiting = WaitingPartitions()
    failing(waiting, LIMIT).state.paused = True
    failing(waiting, 1).state = None
    assert waiting.choose_to_park(LIMIT) == []


@pytest.mark.parametrize(
    ("usual", "parked", "is_reduced"),
    [(LIMIT, MAX_PARKED_RECORDS, False), (LIMIT, MAX_PARKED_RECORDS + 1, True), (20_000, 20_000, False)],
)
def test_the_limit_is_reduced_once_many_records_are_parked(usual, parked, is_reduced):
    waiting = WaitingPartitions()
    waiting.parked.add(polled(parked))
    assert waiting.limit(usual) == (REDUCED_LIMIT if is_reduced else usual)


def test_the_reduced_limit_has_room_for_a_batch():
    waiting = WaitingPartitions()
    waiting.least_limit = 500
    waiting.parked.add(polled(MAX_PARKED_RECORDS + 1))
    assert waiting.limit(LIMIT) == 500


@pytest.mark.slow
def test_memory_is_bounded_if_each_of_1000_partitions_fills_the_limit_and_waits():
    waiting = WaitingPartitions()
    for _ in range(1_000):
        limit = waiting.limit(LIMIT)
        owned = failing(waiting, limit)
        assert waiting.choose_to_park(limit) == [owned]
        owned.state.paused = True
        waiting.parked.add(owned)
    assert sum(len(owned.tracker) for owned in waiting.parked) < 80_000
