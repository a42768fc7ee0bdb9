"""Sequential processes in simulated time. A process is a generator that yields a delay or a `Result` to wait for."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, TypeAlias

Process: TypeAlias = Generator["float | Result", Any, Any]


class Result:
    """A value that one process waits for. Only the first `set` counts, so a timeout can race a response."""

    def __init__(self) -> None:
        self.done = False
        self.value: Any = None
        self.waiter: Callable[[Any], None] | None = None

    def set(self, value: Any = None) -> None:
        if not self.done:
            self.done, self.value = True, value
            if self.waiter is not None:
                self.waiter(value)


def advance(process: Process, value: Any, schedule: Callable[[float, Process, Any], None]) -> None:
    """Run the process until it waits. `schedule(delay, process, value)` must arrange the next call."""
    try:
        waited = process.send(value)
    except StopIteration:
        return
    if not isinstance(waited, Result):
        schedule(waited, process, None)
    elif waited.done:
        schedule(0.0, process, waited.value)
    else:
        waited.waiter = lambda found: schedule(0.0, process, found)
