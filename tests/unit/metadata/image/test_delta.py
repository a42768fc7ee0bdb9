"""Merging of metadata deltas."""

from __future__ import annotations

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


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(st.lists(deltas, max_size=12), st.integers(1, 6))
def test_joined_deltas_do_the_same_in_the_same_order(found: list[Delta], most: int) -> None:
    together = merge_deltas(found, most)
    assert folded(together) == folded(found)
    assert len(together) <= len(found)
    assert all(len(delta.created) < most + 3 for delta in together)


def test_many_topics_are_one_piece_of_work() -> None:
    single = [Delta((placed(number),), (), (), (), ()) for number in range(100)]
    assert [len(delta.created) for delta in merge_deltas(single, 64)] == [64, 36]
