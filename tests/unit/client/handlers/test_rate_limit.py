"""The decisions of a rate limit, and the order in which a limited group starts its records."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flyq import ConsumerRecord
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.run.item import Item
from flyq.client.group.run.offset_order import OffsetOrderScheduler
from flyq.client.handlers.rate_limit import Rate, RateLimit
from flyq.errors import UsageError


@pytest.mark.parametrize(("text", "rate"), [("5/s", (5, 1)), ("100/m", (100, 60)), ("0.5/h", (0.5, 3600))])
def test_a_rate_is_parsed(text, rate):
    assert Rate.parse("rate_limit", text) == rate


@pytest.mark.parametrize(
    "text", ["", "5", 5, "0/s", "0.0/m", "-1/s", "5/d", "5/ms", "/s", "nan/s", "inf/s", "5/s\n", "9" * 400 + "/s"]
)
def test_an_invalid_rate_is_refused(text):
    with pytest.raises(UsageError, match=r"rate_limit must be a positive number of calls .* such as '5/s'"):
        Rate.parse("rate_limit", text)


@given(st.integers(1, 300), st.lists(st.floats(0, 0.02) | st.floats(0, 3), min_size=5, max_size=20))
def test_no_second_has_more_attempts_than_the_rate(count, lateness):
    limit, now, starts = RateLimit(Rate(count, 1)), 0.0, []
    for step in range(count + 20):
        now += limit.delay(now) + (lateness[step] if step < len(lateness) else 0)
        limit.started(now)
        starts.append(now)
    assert all(later - earlier > 1 - 1e-9 for earlier, later in zip(starts, starts[count:], strict=False))


@pytest.mark.parametrize("count", [5, 100, 5000])
def test_late_timers_do_not_lower_the_rate(count):
    limit, now, started = RateLimit(Rate(count, 1)), 0.0, 0
    while now < 2:
        for _ in range(limit.available(now)):
            limit.started(now)
            started += 1
        now += limit.delay(now) + 0.004
    assert 0.98 * 2 * count <= started <= 2 * count


def test_partitions_take_turns_and_each_starts_in_offset_order():
    scheduler, started = OffsetOrderScheduler(64), []
    for partition, keys in enumerate(["aaabca", "xy"]):
        owned = AssignedPartition((1, partition), 0)
        for offset, key in enumerate(keys):
            scheduler.add(key, Item(owned, CommitTracker(), ConsumerRecord("t", partition, offset, 0, None, b"")))
    while (found := scheduler.take()) is not None:
        started.append((found[1].record.partition, found[1].record.offset))
        scheduler.done(found[0])
    assert started == [(0, 0), (1, 0), (0, 1), (1, 1), (0, 2), (0, 3), (0, 4), (0, 5)]
