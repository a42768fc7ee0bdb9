"""Replicas and leaders are spread (M7)."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.metadata.controller.placement import place, position_after_leader
from flyq.metadata.image.image import BrokerState


def brokers(racks: list[str | None]) -> list[BrokerState]:
    return [BrokerState(10 + n, 1, b"n" * 8, {}, rack) for n, rack in enumerate(racks)]


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(
    st.lists(st.none() | st.sampled_from(["a", "b", "c"]), min_size=1, max_size=5),
    st.integers(0, 1000),
    st.integers(1, 60),
    st.data(),
)
def test_sets_are_sound_and_leaders_even(racks: list[str | None], first: int, count: int, data: st.DataObject) -> None:
    nodes = brokers(racks)
    factor = data.draw(st.integers(1, len(nodes)))
    placed = place(nodes, first, count, factor)
    assert len(placed) == count
    for replicas in placed:
        assert len(replicas) == len(set(replicas)) == factor
        assert set(replicas) <= {b.broker_id for b in nodes}
        used = [(b.rack, 0 if b.rack else b.broker_id) for b in nodes if b.broker_id in replicas]
        assert len(set(used)) == min(factor, len({(b.rack, 0 if b.rack else b.broker_id) for b in nodes}))
    leaders = Counter(replicas[0] for replicas in placed)
    assert max(leaders[b.broker_id] for b in nodes) - min(leaders[b.broker_id] for b in nodes) <= 1
    assert place(list(reversed(nodes)), first, count, factor) == placed


def test_followers_of_one_leader_are_spread() -> None:
    placed = place(brokers([None] * 5), 0, 100, 2)
    pairs = Counter(placed)
    assert len(pairs) == 20
    assert set(pairs.values()) == {5}


def test_topics_go_on_round_the_ring() -> None:
    nodes = brokers([None] * 3)
    leaders = Counter(place(nodes, first, 1, 3)[0][0] for first in range(30))
    assert set(leaders.values()) == {10}


def test_added_partitions_continue_after_the_last_leader() -> None:
    nodes = brokers([None] * 3)
    for last in (10, 11, 12):
        for at_least in range(7):
            first = position_after_leader(nodes, last, at_least)
            assert at_least <= first < at_least + 3
            assert place(nodes, first, 1, 1)[0][0] == 10 + (last - 10 + 1) % 3
