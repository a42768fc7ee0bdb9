"""The search for a group's next record, which the client and the REST API share."""

from __future__ import annotations

from flyq.model.messages.core import FetchResult
from flyq.model.reports.group_lag import LagSearch


def report(search: LagSearch, timestamp_ms: int | None, next_offset: int, *, stable: int, end: int) -> None:
    result = FetchResult(topic_id=1, partition=0, high_watermark=end if search.read_uncommitted else stable)
    result.undecided = (stable, end) if stable < end else None
    search.fetched(result)
    search.searched(result, timestamp_ms, next_offset)


def test_empty_batches_are_lag_only_if_a_record_follows() -> None:
    for timestamp_ms, lag in ((1000, 8), (None, 0)):
        search = LagSearch(2)
        report(search, None, 6, stable=10, end=10)
        assert (search.offset, search.lag, search.done) == (6, 8, False)
        report(search, timestamp_ms, 10, stable=10, end=10)
        assert (search.lag, search.timestamp_ms, search.done) == (lag, timestamp_ms, True)


def test_the_search_continues_into_an_open_transaction() -> None:
    search = LagSearch(2)
    report(search, None, 6, stable=6, end=10)
    assert search.read_uncommitted and not search.done
    report(search, 1000, 7, stable=6, end=10)
    assert (search.lag, search.timestamp_ms, search.undecided, search.done) == (4, 1000, True, True)


def test_offsets_outside_the_log() -> None:
    below, beyond = LagSearch(2), LagSearch(20)
    below.out_of_range(5, 10)
    beyond.out_of_range(5, 10)
    assert (below.offset, below.lag, below.done) == (5, 5, False)
    assert (beyond.lag, beyond.done) == (0, True)
