"""The newest offset of each key, in bounded memory."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.limits import MAX_RECORDS_PER_BATCH, MIN_COMPACTION_KEY_BYTES
from flyq.storage.compaction.key_map import SLOT_SIZE, KeyMap, slots_for

SALT = bytes(range(16))
keys = st.one_of(st.binary(max_size=13), st.sampled_from([b"", b"\0", b"\0\0", b"a" * 11, b"a" * 12, b"a" * 500]))


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(st.lists(keys, min_size=1, max_size=20), max_size=20), st.integers(0, 2**40), keys)
def test_the_map_acts_like_a_dict(batches: list[list[bytes]], base: int, other: bytes) -> None:
    found, known, offset = KeyMap(base, 1000, SALT), {}, base
    for batch in batches:
        newest = {key: offset + at for at, key in enumerate(batch)}
        found.put(newest)
        known.update(newest)
        offset += len(batch)
    requested = [*known, other, None]
    assert found.newest(requested) == [known.get(key, -1) if key is not None else -1 for key in requested]
    assert len(found) == len(known)


def test_the_map_fills_to_capacity() -> None:
    found = KeyMap(0, 40, SALT)
    assert found.capacity == 30
    for number in range(30):
        assert found.has_room(1)
        found.put({b"%d" % number: number})
    assert not found.has_room(1)
    assert found.newest([b"%d" % number for number in range(31)]) == [*range(30), -1]
    found.put({b"7": 100})  # a known key needs no room
    assert found.newest([b"7"]) == [100]
    with pytest.raises(ValueError, match="full"):
        found.put({b"one more": 101})


def test_short_keys_with_trailing_zeros_stay_distinct() -> None:
    found = KeyMap(0, 100, SALT)
    found.put({b"a": 1, b"a\0": 2, b"a\0\0": 3, b"": 4})
    assert found.newest([b"a", b"a\0", b"a\0\0", b"", b"\0"]) == [1, 2, 3, 4, -1]


def test_the_largest_batch_fits_the_least_budget() -> None:
    assert slots_for(MIN_COMPACTION_KEY_BYTES, 2**31) * 3 // 4 >= MAX_RECORDS_PER_BATCH


def test_the_map_is_no_larger_than_its_range_needs() -> None:
    assert slots_for(2**30, 30) * SLOT_SIZE < 1000
    assert KeyMap(0, slots_for(2**30, 30), SALT).capacity >= 30
