"""Merging of metadata deltas."""

from __future__ import annotations

import operator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.metadata.image.delta import Delta, TopicAndPartition, merge_deltas
from flyq.metadata.image.image import PartitionState, TopicState


def placed(number: int) -> TopicAndPartition:
    state = PartitionState(number + 1, 0, (1,), (1,), (), 1, 1, 1)
    return TopicAndPartition(TopicState(f"t{number}", number + 1, {}, (state,)), state)


deltas = st.builds(
    lambda come, go: Delta(tuple(map(placed, come)), tuple(map(placed, go)), (), (), ()),
    st.lists(st.integers(0, 20), max_size=3),
    st.lists(st.integers(0, 20), max_size=1),
)


def folded(found: list[Delta]) -> list[tuple[str, str]]:
    """The directory changes in order: within one delta, removals come first."""
    return [
        (what, each.topic.name)
        for delta in found
        for what, places in (("go", delta.deleted), ("come", delta.created))
        for each in places
    ]


def deletions_before_each_creation(changes: list[tuple[str, str]]) -> list[int]:
    return [
        [what for what, _ in changes[:index]].count("go") for index, (what, _) in enumerate(changes) if what == "come"
    ]


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(st.lists(deltas, max_size=12), st.integers(1, 6))
def test_merging_only_moves_deletions_forward(found: list[Delta], most: int) -> None:
    together = merge_deltas(found, most)
    before, after = folded(found), folded(together)
    for kind in ("go", "come"):
        assert [each for each in after if each[0] == kind] == [each for each in before if each[0] == kind]
    assert all(map(operator.le, deletions_before_each_creation(before), deletions_before_each_creation(after)))
    assert all(len(delta.created) + len(delta.deleted) < most + 4 for delta in together)


def test_small_deletions_are_merged_and_a_large_one_delays_no_earlier_creation() -> None:
    create, delete = Delta((placed(0),), (), (), (), ()), Delta((), (placed(1),), (), (), ())
    large = Delta((), tuple(map(placed, range(2, 66))), (), (), ())
    merged = merge_deltas([delete, create, delete, create, large, create], 64)
    assert [(len(delta.deleted), len(delta.created)) for delta in merged] == [(2, 2), (64, 0), (0, 1)]


def test_many_topics_are_one_piece_of_work() -> None:
    single = [Delta((placed(number),), (), (), (), ()) for number in range(100)]
    assert [len(delta.created) for delta in merge_deltas(single, 64)] == [64, 36]
