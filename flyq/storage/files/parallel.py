"""Runs blocking disk operations on a bounded number of threads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from flyq.host.clock import process_time, stopwatch

T = TypeVar("T")
R = TypeVar("R")

_TOLERATED_WAIT_SECONDS = 0.1


def parallel_map(function: Callable[[T], R], items: Sequence[T], threads: int) -> list[R]:
    """Apply `function` to each item and return the results in order. A single item runs in the calling thread.

    An error cancels the calls that have not started, and is raised once the running calls have finished.
    """
    if len(items) < 2 or threads < 2:
        return [function(item) for item in items]
    with ThreadPoolExecutor(max_workers=threads, thread_name_prefix="flyq-logs") as pool:
        return list(pool.map(function, items))


def parallel_map_if_waiting(function: Callable[[T], R], items: Sequence[T], threads: int) -> list[R]:
    """Like `parallel_map`, but use the calling thread until the process has waited for longer than it has computed.

    Threads only slow down calls that read from the page cache, because the GIL changes hands at each system call.
    """
    began, cpu_before = stopwatch(), process_time()
    results: list[R] = []
    for item in items:
        results.append(function(item))
        if stopwatch() - began > 2 * (process_time() - cpu_before) + _TOLERATED_WAIT_SECONDS:
            break
    return results + parallel_map(function, items[len(results) :], threads)
