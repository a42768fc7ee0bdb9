import pytest

from flyq.model.timestamps import seconds_problem


@pytest.mark.parametrize("timestamp", [1_000_000_001, 1_714_564_800, 4_102_444_800])
def test_seconds_are_recognized(timestamp):
    assert seconds_problem(timestamp, "until") == (
        f"until {timestamp} is in seconds, but must be milliseconds since 1970; multiply it by 1000"
    )


@pytest.mark.parametrize("timestamp", [-1, 0, 1, 5000, 10**9, 14 * 86_400_000, 315_532_800_000, 1_714_564_800_000])
def test_small_numbers_and_old_dates_are_not_seconds(timestamp):
    assert seconds_problem(timestamp) is None
