"""The throughput check: a workload that is only slowed commits half of what its bottleneck allows, in every minute.

No I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

WINDOW_SECONDS = 60.0
MIN_SHARE = 0.5


class Sample(NamedTuple):
    """The total that a workload had committed at some time."""

    seconds: float
    committed: int


class Window(NamedTuple):
    """A period, what was committed in it, and what the bottleneck allowed."""

    begin: float
    end: float
    committed: int
    allowed: float

    @property
    def share(self) -> float:
        return self.committed / self.allowed

    @property
    def is_too_slow(self) -> bool:
        return self.share < MIN_SHARE

    def __str__(self) -> str:
        period = f"from {self.begin:.0f} s to {self.end:.0f} s"
        return f"{self.committed} of {self.allowed:.0f} allowed records ({self.share:.0%}) {period}"


def slowest_window(samples: Sequence[Sample], rate: float, backlog: int) -> Window | None:
    """Return the minute with the lowest share of `rate` per second, or None if the samples cover no minute.

    A minute in which the workload reached the end of its `backlog` does not count, because it ran out of work.
    """
    windows = []
    for index, first in enumerate(samples):
        last = next((each for each in samples[index:] if each.seconds - first.seconds >= WINDOW_SECONDS), None)
        if last is not None and last.committed < backlog:
            allowed = rate * (last.seconds - first.seconds)
            windows.append(Window(first.seconds, last.seconds, last.committed - first.committed, allowed))
    return min(windows, key=lambda window: window.share, default=None)
