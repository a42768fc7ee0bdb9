"""The simulated network: messages are delayed, lost, duplicated or reordered, and links are cut one way or both."""

from __future__ import annotations

import random
from typing import Any, NamedTuple


class Message(NamedTuple):
    """`kind` is `frame`, `heartbeat` or `heartbeat response`; real Raft adds `raft` and `proposal`."""

    kind: str
    sender: int
    receiver: int
    content: Any


class Network:
    """Decides when a message arrives. `loss`, `duplication` and `reorder` are probabilities."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.loss = 0.0
        self.duplication = 0.0
        self.reorder = 0.0
        self.delay = 0.002
        self.cut: set[tuple[int, int]] = set()
        self._last: dict[tuple[int, int], float] = {}

    def arrivals(self, sender: int, receiver: int, now: float) -> list[float]:
        """Return the arrival times of a message sent now: none if it is lost, two if it is duplicated."""
        rng, link = self.rng, (sender, receiver)
        if link in self.cut or rng.random() < self.loss:
            return []
        times = [self._arrival(link, now)]
        if rng.random() < self.duplication:
            late = 1.0 if rng.random() < 0.2 else 20 * self.delay  # some duplicates outlive a leader epoch
            times.append(now + rng.expovariate(1 / late))
        return times

    def _arrival(self, link: tuple[int, int], now: float) -> float:
        rng = self.rng
        arrival = now + self.delay * (0.2 + rng.expovariate(1.0))
        if rng.random() < self.reorder:
            return arrival + rng.expovariate(1 / (10 * self.delay))
        arrival = max(arrival, self._last.get(link, 0.0) + 1e-6)  # in order, as over TCP
        self._last[link] = arrival
        return arrival

    def reachable(self, a: int, b: int) -> bool:
        """Return whether messages pass in both directions."""
        return (a, b) not in self.cut and (b, a) not in self.cut
