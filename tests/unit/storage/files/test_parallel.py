"""Parallel execution in threads: result order and errors."""

from __future__ import annotations

import threading

import pytest

from flyq.storage.files import parallel
from flyq.storage.files.parallel import parallel_map, parallel_map_if_waiting


def test_results_keep_their_order() -> None:
    assert parallel_map(lambda n: n * n, range(50), threads=4) == [n * n for n in range(50)]
    assert parallel_map(lambda n: n, [], threads=4) == []


def test_several_run_concurrently_and_one_runs_inline() -> None:
    both = threading.Barrier(2, timeout=10)
    parallel_map(lambda _: both.wait(), [1, 2], threads=2)
    assert parallel_map(lambda _: threading.current_thread(), [1], threads=4) == [threading.current_thread()]
    assert set(parallel_map(lambda _: threading.current_thread(), [1, 2], threads=1)) == {threading.current_thread()}


def test_an_error_is_raised_when_those_in_flight_have_ended() -> None:
    begun, failed, ended = threading.Event(), threading.Event(), []

    def work(number: int) -> None:
        if number == 0:
            assert begun.wait(10)
            failed.set()
            raise ValueError("the first")
        begun.set()
        assert failed.wait(10)
        ended.append(number)

    with pytest.raises(ValueError, match="the first"):
        parallel_map(work, range(2), threads=2)
    assert ended == [1]


@pytest.mark.parametrize(("first_waiting", "in_caller"), [(0, 1), (4, 7), (10, 10)])
def test_threads_start_once_waiting_exceeds_computing(first_waiting, in_caller, monkeypatch) -> None:
    """Each call computes for a second, or waits for two."""
    computed, waited, threads = [], [], []
    monkeypatch.setattr(parallel, "process_time", lambda: len(computed))
    monkeypatch.setattr(parallel, "stopwatch", lambda: len(computed) + 2 * len(waited))

    def work(number: int) -> int:
        (computed if number < first_waiting else waited).append(number)
        threads.append(threading.current_thread())
        return -number

    assert parallel_map_if_waiting(work, range(10), threads=4) == [-number for number in range(10)]
    assert len(threads) == 10
    assert threads.count(threading.current_thread()) == in_caller
