"""Adaptive batching."""

from __future__ import annotations

import pytest

from flyq.client.producer.linger import MIN_BUSY_RECORDS, AdaptiveLinger
from tests.support.clients.accumulator import machine, put, topic


def test_batches_wait_only_while_the_producer_is_busy() -> None:
    acc = machine(linger=None)
    queues = topic(acc, partitions=4)
    assert put(acc, queues, b"", 1.0).ready_at == 1.0 and not acc.observe_load(1.0)
    for _ in range(MIN_BUSY_RECORDS):
        put(acc, queues, b"", 1.0)
    assert acc.observe_load(1.0)
    first, second = put(acc, queues, b"", 1.0, partition=1), put(acc, queues, b"", 1.001, partition=2)
    assert first.ready_at == second.ready_at == 1.005
    acc.expedite(first, 1.002)
    assert not acc.observe_load(1.003)
    assert (first.ready_at, second.ready_at) == (1.002, 1.003)
    assert put(acc, queues, b"", 1.004, partition=3).ready_at == 1.004


@pytest.mark.parametrize("linger", [0.0, 0.002])
def test_an_explicit_linger_does_not_grow(linger: float) -> None:
    acc = machine(linger=linger)
    queues = topic(acc, partitions=2)
    for _ in range(MIN_BUSY_RECORDS):
        put(acc, queues, b"")
    assert not acc.observe_load(0.0)
    assert put(acc, queues, b"", partition=1).ready_at == linger


@pytest.mark.parametrize(
    ("partitions", "timeout", "wait"), [(1, 9, 0.005), (100, 9, 0.04), (999, 9, 0.1), (999, 0.1, 0.01)]
)
def test_the_wait_grows_with_the_partitions_in_use(partitions: int, timeout: float, wait: float) -> None:
    linger = AdaptiveLinger(1000, timeout)
    linger.observe(MIN_BUSY_RECORDS, 0)
    assert linger.ready_at(0.0, partitions) == pytest.approx(wait)


def test_a_delay_ends_before_the_buffer_is_full() -> None:
    linger = AdaptiveLinger(1000, 9)
    linger.observe(MIN_BUSY_RECORDS, 5000)
    linger.ready_at(0.0, 1)
    assert not linger.observe(MIN_BUSY_RECORDS, 5100)
    assert linger.observe(MIN_BUSY_RECORDS, 5500) and linger.busy
