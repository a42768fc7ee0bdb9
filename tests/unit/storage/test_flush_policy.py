"""When a flush is due, and when writers must wait for one."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.limits import MIB
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.flush_policy import MAX_MARKS, FlushPolicy, needs_unflushed_marker


def policy(name: str, **config: Any) -> FlushPolicy:
    """A log that is flushed up to offset 100."""
    return FlushPolicy(TopicConfig(flush_policy=name, **config), flushed_offset=100)


def test_group_is_due_as_soon_as_anything_is_unflushed() -> None:
    log = policy("group")
    assert log.deadline() is None and not log.due(1e9)
    log.appended(110, 1000, now=5.0)
    assert log.deadline() == 5.0 and log.due(5.0)
    assert (log.unflushed_records, log.unflushed_bytes) == (10, 1000)
    log.flushed(110)
    assert log.deadline() is None
    assert (log.unflushed_records, log.unflushed_bytes, log.flushed_offset) == (0, 0, 110)


def test_interval_counts_from_the_oldest_unflushed_append() -> None:
    log = policy("interval", flush_ms=500)
    log.appended(101, 10, now=5.0)
    log.appended(102, 10, now=5.4)
    assert log.deadline() == 5.5
    assert not log.due(5.49) and log.due(5.5)
    log.flushed(101)  # the second one came while the flush ran
    assert log.deadline() == 5.9


def test_interval_is_due_at_once_at_flush_messages() -> None:
    log = policy("interval", flush_ms=10_000, flush_messages=50)
    log.appended(149, 10, now=1.0)
    assert not log.due(1.0)
    log.appended(150, 10, now=1.1)
    assert log.due(1.1)


def test_interval_is_due_at_half_of_the_bound_and_when_a_writer_waits() -> None:
    log = policy("interval", flush_ms=10_000, flush_max_unflushed_bytes=2 * MIB)
    log.appended(101, MIB - 1, now=1.0)
    assert not log.due(1.0)
    assert log.must_wait(MIB + 2)
    log.request_immediate_flush()
    assert log.due(1.0)
    log.flushed(101)
    log.appended(102, MIB - 1, now=2.0)
    assert not log.due(2.0)  # the hurry is over
    log.appended(103, 1, now=2.0)
    assert log.due(2.0)


def test_os_is_never_due_and_no_writer_waits() -> None:
    log = policy("os", flush_max_unflushed_bytes=MIB)
    log.appended(200, 100 * MIB, now=0.0)
    log.request_immediate_flush()
    assert log.deadline() is None and not log.due(1e9)
    assert not log.must_wait(100 * MIB)


def test_writers_wait_at_the_bound_but_a_large_one_gets_in_alone() -> None:
    for name in ("group", "interval"):
        log = policy(name, flush_max_unflushed_bytes=MIB)
        assert not log.must_wait(5 * MIB)
        log.appended(101, MIB - 10, now=0.0)
        assert not log.must_wait(10)
        assert log.must_wait(11)
        log.flushed(101)
        assert not log.must_wait(11)


def test_another_policy_applies_at_once() -> None:
    log = policy("os")
    log.appended(110, 1000, now=1.0)
    log.apply_config(TopicConfig(flush_policy="group"))
    assert log.policy == "group" and log.due(1.0)
    log.apply_config(TopicConfig(flush_policy="interval", flush_ms=100))
    assert log.deadline() == 1.1


def test_a_truncated_log_is_flushed() -> None:
    log = policy("group")
    log.appended(110, 1000, now=1.0)
    log.truncated(90)
    assert (log.flushed_offset, log.unflushed_bytes, log.unflushed_records) == (90, 0, 0)
    log.appended(95, 30, now=2.0)
    assert (log.unflushed_records, log.unflushed_bytes, log.deadline()) == (5, 30, 2.0)


def test_only_group_needs_no_marker() -> None:
    """B3."""
    assert [needs_unflushed_marker(name) for name in ("group", "interval", "os")] == [False, True, True]


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(st.lists(st.tuples(st.integers(1, 1000), st.booleans(), st.floats(0, 1)), max_size=2 * MAX_MARKS))
def test_unflushed_bytes_are_never_counted_too_low(steps: list[tuple[int, bool, float]]) -> None:
    log = policy("group")
    appends: list[tuple[int, int]] = []
    end = 100
    for size, flush, part in steps:
        end += 1
        log.appended(end, size, now=float(end))
        appends.append((end, size))
        if flush:
            log.flushed(log.flushed_offset + round(part * (end - log.flushed_offset)))
        exact = sum(size for at, size in appends if at > log.flushed_offset)
        assert log.unflushed_bytes >= exact
        assert log.unflushed_records == end - log.flushed_offset
        if len(steps) < MAX_MARKS:
            assert log.unflushed_bytes == exact


def test_many_small_appends_take_bounded_memory() -> None:
    log = policy("interval", flush_ms=1000)
    for i in range(10 * MAX_MARKS):
        log.appended(101 + i, 10, now=float(i))
    assert log.unflushed_bytes == 100 * MAX_MARKS
    assert log.deadline() == 1.0
    log.flushed(100 + 10 * MAX_MARKS)
    assert log.unflushed_bytes == 0
