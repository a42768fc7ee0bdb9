"""Decoded records not yet returned to the application, and their restoration when a poll is cancelled."""

from __future__ import annotations

from random import Random

from flyq.client.consumer.fetch_state import FetchState, PartitionState
from flyq.client.consumer.pending_records import Chunk, PollBuffer
from flyq.client.records import ConsumerRecord
from flyq.client.retry import Backoff
from flyq.client.settings import ConsumerSettings
from flyq.model.ids import TopicPartition

A = TopicPartition("t", 0)


def machine() -> tuple[FetchState, PartitionState]:
    fetch = FetchState(ConsumerSettings(), Backoff(0.1, 1.0, Random(1)))
    fetch.assign([(A, 9)], None)
    fetch.move(fetch.partitions[A], 3)
    return fetch, fetch.partitions[A]


def chunk(state: PartitionState, *offsets: int, end: int) -> Chunk:
    return Chunk(state, [ConsumerRecord("t", 0, offset, 1, None, b"v", (), 1) for offset in offsets], end)


def test_the_position_follows_taken_records_and_then_the_batch_end() -> None:
    _, state = machine()
    part = chunk(state, 3, 5, 6, end=9)
    assert [r.offset for r in part.take(2)] == [3, 5] and state.position == 6
    assert [r.offset for r in part.take(2)] == [6] and state.position == 9
    assert part.at == 3


def test_a_chunk_forgets_the_list_it_has_given_away() -> None:
    _, state = machine()
    part = chunk(state, 3, 4, end=5)
    part.take(9).append(ConsumerRecord("t", 0, 5, 1, None, b"mine", (), 1))
    assert part.at >= len(part.records)


def test_a_chunk_is_valid_until_a_seek_or_refetch() -> None:
    fetch, state = machine()
    refetch, moved = chunk(state, 3, end=4), chunk(state, 3, end=4)
    assert refetch.is_valid
    fetch.refetch(state)
    moved.generation = state.generation
    assert moved.is_valid
    fetch.move(state, 3)
    assert [part for part in (refetch, moved) if part.is_valid] == [], "also when it goes to where it stands"


def test_collected_records_can_be_put_back() -> None:
    fetch, state = machine()
    found = PollBuffer()
    found.add(chunk(state, 3, 5, end=7), 9)
    found.add(chunk(state, 7, 8, end=9), 1)
    assert (found.count, [r.offset for r in found.records[A]], state.position) == (3, [3, 5, 7], 8)
    state.position = 20  # over a hole
    fetch.refetch(state)
    assert list(found.starts()) == [(state, 3)]


def test_a_later_seek_is_not_undone() -> None:
    fetch, state = machine()
    found = PollBuffer()
    found.add(chunk(state, 3, end=4), 9)
    fetch.move(state, 4)
    assert list(found.starts()) == []
    found.add(chunk(state, 4, end=5), 9)
    assert list(found.starts()) == [(state, 4)], "what came behind the move goes back to it"


def test_a_reassigned_partition_starts_fresh() -> None:
    fetch, state = machine()
    found = PollBuffer()
    found.add(chunk(state, 3, end=4), 9)
    fetch.assign([], None)
    fetch.assign([(A, 9)], None)
    assert list(found.starts()) == []
    new = fetch.partitions[A]
    fetch.move(new, 8)
    found.add(chunk(new, 8, end=9), 9)
    assert list(found.starts()) == [(new, 8)]


def test_records_collected_before_a_seek_are_dropped() -> None:
    fetch, state = machine()
    found = PollBuffer()
    found.add(chunk(state, 3, 5, end=7), 9)
    fetch.move(state, 4)
    found.drop(A)
    assert (found.count, found.records, list(found.starts())) == (0, {}, [])
    found.drop(A)
    found.add(chunk(state, 5, end=7), 9)
    assert (found.count, [r.offset for r in found.records[A]]) == (1, [5])
    assert list(found.starts()) == [(state, 4)]
