"""Connects one client's producers to the `OutputGate` of each of its consumers and workers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Protocol
from weakref import WeakSet


class FailureSink(Protocol):
    """Receives the producers' `Failure` objects, whose package builds on this one."""

    def add(self, failure: Any, /) -> None: ...


class ProducerRegistry:
    """The producers of one client that raise their failures.

    Attributes:
        flushes: For each open producer, a function that waits for the outcomes of its earlier sends.
        sinks: The failure logs of the client's gates. They keep a failure after its producer has closed.
    """

    def __init__(self) -> None:
        self.flushes: dict[object, Callable[[], Awaitable[None]]] = {}
        self.sinks: WeakSet[FailureSink] = WeakSet()

    def add_failure(self, failure: object) -> None:
        for sink in self.sinks:
            sink.add(failure)
