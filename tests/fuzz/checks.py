"""Check that no input makes a parser raise an unexpected exception, hang or allocate too much memory."""

from __future__ import annotations

import resource
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from tests.fuzz.target import Target

HANG_SECONDS = 1.0
"""CPU time allowed per input, measured to within a quarter. Unlike wall time, it does not depend on load."""
MEMORY = 64 << 20


class Hang(KeyboardInterrupt):
    """An input took too long. Parsers and event loops do not swallow a `KeyboardInterrupt`."""


class _InputCounter:
    """A counter that is odd while an input is running, and differs for each input."""

    number = 0


@contextmanager
def detect_hangs() -> Iterator[None]:
    """Raise `Hang` in an input that takes too long.

    Use this in the main thread, around all calls of `feed`. One timer serves all inputs, because two system calls per
    input would cost as much as some parsers.
    """
    seen = ticks = 0

    def tick(number: int, frame: FrameType | None) -> None:
        nonlocal seen, ticks
        ticks = ticks + 1 if seen == _InputCounter.number else 0
        seen = _InputCounter.number
        if ticks >= 4 and seen % 2:
            raise Hang(f"still busy after {HANG_SECONDS:g} s")

    before = signal.signal(signal.SIGPROF, tick)
    signal.setitimer(signal.ITIMER_PROF, HANG_SECONDS / 4, HANG_SECONDS / 4)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


def feed(target: Target, data: bytes) -> BaseException | None:
    """Run one input and return the exception it raised, unless the target allows it."""
    _InputCounter.number += 1
    try:
        target.run(data)
    except (Exception, Hang) as error:
        return None if isinstance(error, target.allowed) else error
    finally:
        _InputCounter.number += 1
    return None


def limit_memory() -> None:
    """Limit this process's address space to its current size plus `MEMORY` bytes."""
    with open("/proc/self/statm") as numbers:
        pages = int(numbers.read().split()[0])
    hard = resource.getrlimit(resource.RLIMIT_AS)[1]
    resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + MEMORY, hard))
