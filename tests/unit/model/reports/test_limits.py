"""What a report of limited size keeps."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.reports.limits import Shortlist, fair_share, group_priority


def test_the_order_of_groups() -> None:
    ordered = [
        group_priority(has_members=True, is_queue=False, lag=5, idle=9),
        group_priority(has_members=True, is_queue=True, lag=0, idle=0),
        group_priority(has_members=False, is_queue=True, lag=7, idle=9),
        group_priority(has_members=False, is_queue=True, lag=6, idle=0),
        group_priority(has_members=False, is_queue=False, lag=1, idle=0),
        group_priority(has_members=False, is_queue=False, lag=99, idle=9),
    ]
    assert sorted(set(ordered)) == ordered


@settings(max_examples=40)
@given(st.lists(st.integers(0, 9), max_size=30), st.integers(1, 5))
def test_a_shortlist_agrees_with_sorting(weights: list[int], limit: int) -> None:
    entries = [((weight % 3, weight), b"%d" % number) for number, weight in enumerate(weights)]
    shortlist = Shortlist(limit)
    for entry in entries:
        shortlist.add(*entry)
    assert shortlist.kept() == [item for _, item in sorted(entries)[:limit]]
    assert shortlist.left_out == len(entries[limit:])


def test_no_kind_hides_another() -> None:
    items = ["a1", "a2", "a3", "a4", "b1", "c1", "c2", "c3"]
    assert fair_share(items, lambda item: item[0], 6) == ["a1", "a2", "a3", "b1", "c1", "c2"]
    assert fair_share(items, lambda item: item[0], 8) == items
