"""Target offsets of an offset reset."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.cli.admin.groups.offset_plan import Bounds, CurrentOffset, ResetKind, ResetTarget, plan
from flyq.model.errors import UsageError
from flyq.model.ids import TopicPartition

TP = TopicPartition("orders", 0)


@pytest.mark.parametrize(
    ("goal", "bounds", "before", "after", "requested"),
    [
        (ResetTarget(ResetKind.EARLIEST), Bounds(3, 10), 5, 3, 3),
        (ResetTarget(ResetKind.LATEST), Bounds(3, 10), 5, 10, 10),
        (ResetTarget(ResetKind.OFFSET, 7), Bounds(3, 10), 5, 7, 7),
        (ResetTarget(ResetKind.OFFSET, 99), Bounds(3, 10), 5, 10, 99),
        (ResetTarget(ResetKind.OFFSET, 0), Bounds(3, 10), None, 3, 0),
        (ResetTarget(ResetKind.SHIFT, 2), Bounds(3, 10), 5, 7, 7),
        (ResetTarget(ResetKind.SHIFT, -9), Bounds(3, 10), 5, 3, -4),
        (ResetTarget(ResetKind.TIME, 1000), Bounds(3, 10, 6), 5, 6, 6),
        (ResetTarget(ResetKind.TIME, 1000), Bounds(3, 10, None), 5, 10, 10),
    ],
)
def test_target_offsets(goal: ResetTarget, bounds: Bounds, before: int | None, after: int, requested: int) -> None:
    current = {} if before is None else {TP: CurrentOffset(before, 77)}
    [move] = plan(goal, {TP: bounds}, current)
    assert (move.tp, move.before, move.after, move.requested) == (TP, before, after, requested)
    assert move.commit_index == (0 if before is None else 77)
    assert move.lag == bounds.end - after


def test_a_file_gives_the_target_offsets() -> None:
    [move] = plan(ResetTarget(ResetKind.FILE), {TP: Bounds(0, 10)}, {}, {TP: (4, b"note")})
    assert (move.after, move.metadata, move.commit_index) == (4, b"note", 0)


def test_a_shift_needs_a_committed_offset() -> None:
    other = TopicPartition("orders", 1)
    bounds = {TP: Bounds(0, 10), other: Bounds(0, 10)}
    assert [move.tp for move in plan(ResetTarget(ResetKind.SHIFT, 1), bounds, {other: CurrentOffset(1, 5)})] == [other]
    with pytest.raises(UsageError, match="no committed offsets"):
        plan(ResetTarget(ResetKind.SHIFT, 1), bounds, {})


@pytest.mark.slow
@settings(deadline=None)
@given(st.sampled_from(ResetKind), st.integers(-100, 100), st.integers(0, 50), st.integers(0, 50), st.integers(0, 90))
def test_no_move_leaves_the_log(kind: ResetKind, value: int, start: int, size: int, before: int) -> None:
    bounds = Bounds(start, start + size, start + size // 2)
    [move] = plan(ResetTarget(kind, abs(value)), {TP: bounds}, {TP: CurrentOffset(before, 1)}, {TP: (abs(value), b"")})
    assert bounds.start <= move.after <= bounds.end
    assert (move.after == move.requested) == (bounds.start <= move.requested <= bounds.end)
