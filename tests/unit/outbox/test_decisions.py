"""Batch sizes, blocked rows and moved databases, without I/O."""

from random import Random

import pytest

from flyq.client.partitioner import KeyHash
from flyq.outbox import blocking as limits
from flyq.outbox.batching import MAX_ROWS, Batching
from flyq.outbox.blocking import MIN_RETRIED_ROWS, RETRY_SECONDS, Blocking
from flyq.outbox.copies import MoveDetector
from flyq.outbox.rows import Row


def row(number, key=None, topic="t"):
    return Row(number, None, topic, key, None, b"")


def test_batches_grow_while_they_are_fast():
    batching = Batching()
    for _ in range(20):
        batching.committed(batching.limit, 0.1)
    assert batching.limit == MAX_ROWS
    batching.committed(MAX_ROWS, 30)
    assert batching.limit == MAX_ROWS // 2


def commit_full_batches(batching, *, latency, seconds_per_row):
    """Return the duration of each of 30 transactions."""
    durations = []
    for _ in range(30):
        durations.append(latency + batching.limit * seconds_per_row)
        batching.committed(batching.limit, durations[-1])
    return durations


@pytest.mark.parametrize("latency", [2.5, 5, 12])
@pytest.mark.parametrize("earlier_rows", [0, 1, 4, MAX_ROWS])
def test_batches_grow_although_a_slow_broker_delays_every_transaction(latency, earlier_rows):
    batching = Batching()
    if earlier_rows:
        batching.committed(earlier_rows, 0.01)
    commit_full_batches(batching, latency=latency, seconds_per_row=0.4 / MAX_ROWS)
    assert batching.limit == MAX_ROWS


@pytest.mark.parametrize("latency", [0.01, 3, 12])
@pytest.mark.parametrize("seconds_per_row", [0.02, 0.5, 3, 13, 17])
def test_a_quota_keeps_transactions_within_half_of_their_timeout(latency, seconds_per_row):
    assert max(commit_full_batches(Batching(), latency=latency, seconds_per_row=seconds_per_row)) < 30


def publish_under_quota(sizes, bytes_per_second):
    """Return each transaction's rows and duration. A quota allows a burst of one second, and delays the next write."""
    batching, transactions, delay = Batching(), [], -1
    while sizes:
        batch, sizes = sizes[: batching.limit], sizes[batching.limit :]
        transactions.append((len(batch), max(delay, 0)))
        batching.committed(*transactions[-1], max(batch))
        delay = min(delay, 0) + sum(batch) / bytes_per_second
    return transactions


@pytest.mark.parametrize("earlier_rows", range(55, 1000, 200))
def test_rows_that_become_larger_under_a_quota_do_not_time_out(earlier_rows):
    transactions = publish_under_quota([820] * earlier_rows + [4500] * 500, 15_000)
    assert max(count for count, _ in transactions) <= 128
    assert max(seconds for _, seconds in transactions) < 60


@pytest.mark.parametrize("seconds_per_row", [3.5, 5, 13])
def test_large_rows_under_a_quota_are_not_taken_for_a_slow_broker(seconds_per_row):
    transactions = publish_under_quota([500_000] * 30, 500_000 / seconds_per_row)
    assert {count for count, _ in transactions[3:]} == {1}


def test_a_slow_row_ends_the_large_batches_of_small_rows():
    batching = Batching()
    batching.committed(MAX_ROWS, 0.1)
    batching.committed(1, 5)
    assert batching.limit <= 2


def test_the_latency_of_a_slow_broker_is_forgotten_after_its_recovery():
    batching = Batching()
    commit_full_batches(batching, latency=9, seconds_per_row=0)
    batching.committed(MAX_ROWS, 0.1)
    batching.committed(MAX_ROWS, 9)
    assert batching.limit == MAX_ROWS // 2


def test_too_many_blocked_rows_block_their_topic(monkeypatch):
    monkeypatch.setattr(limits, "MAX_BLOCKED_ROWS", 100)
    blocking = Blocking()
    for number in range(101):
        assert blocking.admits(row(999))
        blocking.reject(row(number, b"%d" % number), "invalid", 0)
    assert not blocking.admits(row(999)) and blocking.admits(row(999, topic="other"))


def test_retries_take_turns_and_speed_up_once_they_succeed():
    blocking, rows = Blocking(), [row(number) for number in range(10 * MIN_RETRIED_ROWS)]

    def run_pass(now, *, succeeds):
        blocking.begin_pass(now)
        tried = [each for each in rows if blocking.admits(each)]
        for each in tried:
            rows.remove(each) if succeeds else blocking.reject(each, "invalid", now)
        blocking.end_pass(now)
        return tried

    assert len(run_pass(0, succeeds=False)) == len(blocking.take_new()) == len(rows)
    assert not run_pass(RETRY_SECONDS - 1, succeeds=False)
    assert run_pass(20, succeeds=False) + run_pass(40, succeeds=False) == rows[: 2 * MIN_RETRIED_ROWS]
    assert not blocking.take_new() and len(blocking.rows) == len(rows)
    assert [len(run_pass(now, succeeds=True)) / MIN_RETRIED_ROWS for now in range(60, 64)] == [1, 2, 4, 3]
    assert not blocking.rows


def test_a_key_stays_blocked_when_partitions_are_added_and_slow_failures_delay_its_retry():
    blocking, rows = Blocking(), [row(number, b"%d" % number) for number in range(20)]
    blocking.set_unavailable("t", {0: "offline"}, KeyHash(Random()), 2)
    before = [*map(blocking.admits, rows)]
    blocking.set_unavailable("t", {0: "offline"}, KeyHash(Random()), 3)
    blocking.add_failure_time(5)
    blocking.end_pass(0)
    blocking.begin_pass(19)
    assert [*map(blocking.admits, rows)] == before and {*before} == {True, False}
    blocking.begin_pass(20)
    assert all(map(blocking.admits, rows))


def test_a_copy_that_ran_beside_its_original_waits_through_a_long_outage():
    move = MoveDetector()
    move.observe(False, 55)
    move.observe(True, 5)
    assert move.seconds_left == 60
    move.observe(True, 3595)
    move.observe(False, 600)
    assert move.seconds_left == 3000
