"""Clients that stop reading are disconnected only when response memory runs short."""

from __future__ import annotations

from typing import Any

from flyq.broker.monitoring.slow_clients import STALL_SECONDS, SlowClientEvictor
from flyq.protocol.request import Peer


class Connection:
    def __init__(self, registry: Any, unsent: int) -> None:
        self.registry = registry
        self.unsent = unsent
        self.peer = Peer()
        self.aborted = False
        registry.connections.add(self)

    def abort(self) -> None:
        self.aborted = True


class Registry:
    def __init__(self) -> None:
        self.connections: set[Any] = set()
        self.slow_readers: set[Any] = set()

    @property
    def unsent(self) -> int:
        return sum(c.unsent for c in self.connections | self.slow_readers if not c.aborted)


def test_no_client_is_closed_while_memory_is_available() -> None:
    registry = Registry()
    connection = Connection(registry, 90)
    pressure = SlowClientEvictor(registry, 100)  # type: ignore[arg-type]
    for now in range(100):
        assert pressure.evict_stalled(float(now)) == 0
    assert not connection.aborted


def test_the_largest_stalled_clients_are_closed_until_half_is_free() -> None:
    registry = Registry()
    small, large, middle = (Connection(registry, size) for size in (10, 80, 30))
    registry.connections.remove(large)
    registry.slow_readers.add(large)  # an HTTP response
    pressure = SlowClientEvictor(registry, 100)  # type: ignore[arg-type]
    assert pressure.evict_stalled(0.0) == 0
    assert pressure.evict_stalled(STALL_SECONDS - 0.1) == 0
    assert pressure.evict_stalled(STALL_SECONDS) == 1
    assert (small.aborted, middle.aborted, large.aborted) == (False, False, True)
    assert pressure.evict_stalled(STALL_SECONDS + 1) == 0


def test_a_slow_reader_is_not_stalled() -> None:
    registry = Registry()
    stuck, reading = Connection(registry, 60), Connection(registry, 1000)
    pressure = SlowClientEvictor(registry, 100)  # type: ignore[arg-type]
    for step in range(20):
        reading.unsent -= 1
        pressure.evict_stalled(step * 0.5)
    assert stuck.aborted and not reading.aborted
