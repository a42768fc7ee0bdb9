"""Runs blocking disk operations on a bounded number of threads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

T = TypeVar("T")
R = TypeVar("R")


def parallel_map(function: Callable[[T], R], items: Sequence[T], threads: int) -> list[R]:
    """Apply `function` to each item and return the results in order. A single item runs in the calling thread.

    An error cancels the calls that have not started, and is raised once the running calls have finished.
    """
    if len(items) < 2 or threads < 2:
        return [function(item) for item in items]
    with ThreadPoolExecutor(max_workers=threads, thread_name_prefix="flyq-logs") as pool:
        return list(pool.map(function, items))
