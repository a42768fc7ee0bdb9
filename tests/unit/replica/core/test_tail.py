"""The tail cache returns exactly the appended data, in whole appends, and stays within its limits."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.replica.core.tail import Tail, Tails


def filled(tails: Tails, sizes: list[int]) -> tuple[Tail, bytes]:
    """A tail with appends of these sizes, an offset for each byte, and all of it."""
    tail, everything = tails.new(), b""
    for number, size in enumerate(sizes):
        data = bytes([number % 256]) * size
        tail.add(memoryview(data), len(everything), len(everything) + size)
        everything += data
    return tail, everything


@pytest.mark.slow
@settings(deadline=None, max_examples=100)
@given(st.lists(st.integers(1, 50), min_size=1, max_size=20), st.integers(1, 200), st.data())
def test_appended_batches_are_returned(sizes: list[int], most: int, data: st.DataObject) -> None:
    tail, everything = filled(Tails(), sizes)
    starts = [sum(sizes[:number]) for number in range(len(sizes))]
    dropped = data.draw(st.sampled_from([*starts, len(everything)]))
    tail.drop_below(dropped)
    for offset in range(len(everything) + 2):
        piece = tail.read(offset, most)
        if offset not in starts or offset < dropped:
            assert piece is None
            continue
        assert piece is not None and piece.start_offset == offset
        assert bytes(piece.data) == everything[offset : piece.next_offset]
        first = sizes[starts.index(offset)]
        assert first <= len(piece.data) <= max(most, first)


def test_followers_at_the_same_offset_share_a_buffer() -> None:
    tail, _ = filled(Tails(), [5, 5, 5])
    first = tail.read(5, 100)
    assert first is not None
    assert (first.data, first.start_offset, first.next_offset) == (b"\x01" * 5 + b"\x02" * 5, 5, 15)
    assert tail.read(5, 100) is first
    tail.drop_below(15)
    assert tail.read(5, 100) is None and len(tail) == 0


def test_all_tails_together_keep_the_newest() -> None:
    tails = Tails(max_bytes=100, max_appends=3)
    one, _ = filled(tails, [60])
    other, _ = filled(tails, [50])
    assert (len(one), len(other), tails.size) == (0, 1, 50)
    for number in range(3):
        one.add(memoryview(b"x"), 60 + number, 61 + number)
    assert (len(one), len(other), tails.size) == (3, 0, 3)
    one.clear()
    assert tails.size == 0 and one.read(60, 10) is None


def test_a_small_slice_does_not_retain_a_large_buffer() -> None:
    tail, whole = Tails().new(), bytearray(1000)
    tail.add(memoryview(whole)[:10], 0, 1)
    tail.add(memoryview(whole)[100:700], 1, 2)
    small, large = tail.read(0, 10), tail.read(1, 10)
    assert small is not None and isinstance(small.data, bytes)
    assert large is not None and isinstance(large.data, memoryview) and large.data.obj is whole
