"""Run a fixed range of simulation seeds through `tests.support.ahead`."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from functools import partial

from tests.support.ahead import PROCESSES
from tests.support.seed import FIRST


def seed_calls(run: Callable[[int], object], count: int) -> list[Callable[[], str]]:
    """Split `count` seeds into one call per process. Each returns its first failure, or an empty string."""
    return [partial(_run, run, range(FIRST + start, FIRST + count, PROCESSES)) for start in range(PROCESSES)]


def _run(run: Callable[[int], object], seeds: range) -> str:
    try:
        for seed in seeds:
            run(seed)
    except BaseException:  # Not every exception can be pickled.
        return traceback.format_exc()
    return ""
