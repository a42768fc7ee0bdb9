"""The search for the readable record with the largest timestamp."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flyq.broker.services.reads.list_offsets import _max_timestamp

NOW_MS = 1_800_000_000_000


class Partition:
    """Has readable records with `timestamps`, and unreadable ones up to `largest`."""

    def __init__(self, timestamps, largest):
        self.timestamps, self.largest, self.lookups, self.misses = timestamps, largest, 0, 0

    def max_timestamp(self):
        return self.largest

    async def offset_for_timestamp(self, target, committed, peer):
        match = next((record for record in enumerate(self.timestamps) if record[1] >= target), None)
        self.lookups += 1
        self.misses += match is None
        return match


@pytest.mark.slow
@given(st.lists(st.integers(0, 2**62) | st.integers(0, 3)), st.integers(0, 2**20))
async def test_it_finds_the_first_record_with_the_largest_timestamp(timestamps, unreadable):
    largest = max(timestamps, default=-1)
    partition = Partition(timestamps, largest + unreadable)
    expected = timestamps.index(largest) if timestamps else -1
    assert await _max_timestamp(partition, True, None) == (expected, largest)
    assert partition.lookups <= 2 * 64


@pytest.mark.parametrize("timestamps", [[], [NOW_MS]])
async def test_a_long_run_of_aborted_records_is_scanned_only_a_few_times(timestamps):
    partition = Partition(timestamps, NOW_MS + 86_400_000)
    await _max_timestamp(partition, True, None)
    assert partition.misses <= 3
