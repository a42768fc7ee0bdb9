"""Producer state derived from batches (P2): duplicate window, sequence wrap, expiry, limits and snapshots."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.limits import MAX_IDEMPOTENT_DELIVERY_MS, PRODUCER_EXPIRY_MS
from flyq.storage.producers.state import SEQUENCES, ProducerTable
from flyq.storage.producers.window import WINDOW
from tests.support.log_inspection import replicated_state


def filled(*batches: tuple[int, int, int, int, int], now_ms: int = 0, **kw: int) -> ProducerTable:
    """(producer id, epoch, first sequence, records, base offset) each."""
    table = ProducerTable(**kw)
    for pid, epoch, first, count, base in batches:
        table.appended(pid, epoch, first, count - 1, base, now_ms)
    return table


def test_the_last_five_batches_are_remembered() -> None:
    table = filled(*((7, 0, n * 2, 2, n * 10) for n in range(8)))
    epoch, window = replicated_state(table)[7]
    assert epoch == 0 and len(window) == WINDOW
    assert window == tuple((n * 2, n * 2 + 1, n * 10) for n in range(3, 8))
    state = table.live(7, 0)
    assert state is not None and state.last_sequence == 15
    assert [state.offset_of(n * 2, n * 2 + 1) for n in (2, 3, 7)] == [-1, 30, 70]
    assert state.offset_of(6, 6) == -1, "the same first sequence, another length"


def test_sequences_wrap_to_zero() -> None:
    """P4."""
    table = filled((1, 0, SEQUENCES - 2, 2, 0), (1, 0, 0, 3, 2), (1, 0, 3, 1, 5))
    assert replicated_state(table)[1][1] == ((SEQUENCES - 2, SEQUENCES - 1, 0), (0, 2, 2), (3, 3, 5))
    inside = filled((1, 0, SEQUENCES - 2, 4, 0))
    assert replicated_state(inside)[1][1] == ((SEQUENCES - 2, 1, 0),), "a batch may go over the end"


@pytest.mark.parametrize("batch", [(1, 1, 0, 1, 9), (1, 0, 5, 1, 9), (1, 0, 0, 1, 9)])
def test_a_discontinuous_batch_starts_a_new_window(batch: tuple[int, int, int, int, int]) -> None:
    """A new epoch, and what a follower meets when a producer expired on its leader only."""
    table = filled((1, 0, 0, 2, 0), batch)
    assert replicated_state(table)[1] == (batch[1], ((batch[2], batch[2], 9),))


def test_idle_producers_expire() -> None:
    """P4: after 24 hours since their last batch, not before."""
    table = filled((1, 0, 0, 1, 0), (2, 0, 0, 1, 1))
    table.appended(1, 0, 1, 0, 2, 1000)
    assert table.expire(PRODUCER_EXPIRY_MS - 1) == 0
    assert table.expire(PRODUCER_EXPIRY_MS) == 1
    assert list(table) == [1]
    assert table.live(1, PRODUCER_EXPIRY_MS + 999) is not None
    assert table.live(1, PRODUCER_EXPIRY_MS + 1000) is None
    assert len(table) == 0
    assert 10 * MAX_IDEMPOTENT_DELIVERY_MS <= PRODUCER_EXPIRY_MS


def test_memory_is_bounded_on_followers_too() -> None:
    """The one that was idle for longest goes first."""
    table = filled(*((pid, 0, 0, 1, pid) for pid in range(5)), limit=4)
    assert list(table) == [1, 2, 3, 4]
    table.appended(1, 0, 1, 0, 9, 0)
    table.appended(9, 0, 0, 0, 10, 0)
    assert list(table) == [3, 4, 1, 9]


BATCHES = st.lists(
    st.tuples(
        st.integers(0, 3), st.integers(0, 1), st.sampled_from([0, 1, 2, SEQUENCES - 1]), st.integers(1, 3),
        st.integers(0, 2**40), st.integers(0, 1000),
    ),
    max_size=30,
)  # fmt: skip


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(BATCHES, st.integers(0, 10**6))
def test_a_snapshot_gives_the_same_state(batches: list[tuple[int, int, int, int, int, int]], later: int) -> None:
    """I13, and idle times are kept, also over a clock that starts anew."""
    table, now = ProducerTable(), 0
    for pid, epoch, first, count, base, passed in batches:
        now += passed
        table.appended(pid, epoch, first, count - 1, base, now)
    loaded = ProducerTable()
    loaded.load(table.rows(now), later)
    assert replicated_state(loaded) == replicated_state(table)
    assert list(loaded) == list(table), "the order of expiry"
    assert loaded.rows(later) == table.rows(now)


def test_producer_state_for_a_later_log_start() -> None:
    """F6: what stood there; who is forgotten by now is left out, and idle is as now known (P4)."""
    then = filled((1, 0, 0, 1, 0), (2, 3, 0, 1, 5), (4, 0, 0, 1, 6))
    table = filled((1, 0, 0, 1, 0), (2, 3, 0, 1, 5), (2, 4, 0, 1, 20), (3, 0, 0, 1, 21))
    copy = ProducerTable()
    copy.load(table.rows_as_of(then, 0), 0)
    assert replicated_state(copy) == {1: (0, ((0, 0, 0),)), 2: (3, ((0, 0, 5),))}


GOOD = b"\0\0\0\0\0\0\0\1" + bytes(8)


@pytest.mark.parametrize(
    "row",
    [(1, 0, 0, b""), (1, 0, 0, GOOD[:-1]), (1, 0, 0, GOOD * 6), (-1, 0, 0, GOOD), (1, -1, 0, GOOD), (1, 40000, 0, GOOD),
     (1, 0, -1, GOOD), (1, 0, 0, b"\xff" * 16)],
)  # fmt: skip
def test_invalid_rows_are_refused(row: tuple[int, int, int, bytes]) -> None:
    ProducerTable().load([(1, 0, 0, GOOD)], 0)
    with pytest.raises(ValueError):
        ProducerTable().load([row], 0)
