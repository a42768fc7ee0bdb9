"""The simulated network: messages are delayed, lost, duplicated or reordered, and links are cut one way or both."""

from __future__ import annotations

import random
from math import inf
from typing import Any, NamedTuple

PEER, RAFT = PORTS = ("peer", "raft")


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
        self.port_delays: dict[tuple[int, int, str], float] = {}
        """Additional seconds by sender, receiver and port. Infinity cuts that direction."""
        self.rates: dict[tuple[int, int], float] = {}
        """The bytes per second of narrow peer links, by sender and receiver. Only records take time."""
        self._busy_until: dict[tuple[int, int, str], float] = {}
        self._last: dict[tuple[int, int], float] = {}

    def arrivals(self, sender: int, receiver: int, now: float, port: str = PEER) -> list[float]:
        """Return the arrival times of a message sent now: none if it is lost, two if it is duplicated."""
        rng, link = self.rng, (sender, receiver)
        delay = self.port_delay(sender, receiver, port)
        if delay == inf or rng.random() < self.loss:
            return []
        times = [self._arrival(link, now) + delay + self.backlog(sender, receiver, port, now)]
        if rng.random() < self.duplication:
            late = 1.0 if rng.random() < 0.2 else 20 * self.delay  # some duplicates outlive a leader epoch
            times.append(now + rng.expovariate(1 / late))
        return times

    def enqueue(self, sender: int, receiver: int, size: int, now: float) -> None:
        """Occupy a narrow link with `size` bytes, for which all later messages on the peer port wait."""
        if rate := self.rates.get((sender, receiver)):
            self._busy_until[sender, receiver, PEER] = now + self.backlog(sender, receiver, PEER, now) + size / rate

    def backlog(self, sender: int, receiver: int, port: str, now: float) -> float:
        """Return the seconds until the queued data has arrived."""
        return max(0.0, self._busy_until.get((sender, receiver, port), 0.0) - now)

    def port_delay(self, sender: int, receiver: int, port: str) -> float:
        """Return the delay that faults add to one direction of one port."""
        return inf if (sender, receiver) in self.cut else self.port_delays.get((sender, receiver, port), 0.0)

    def _arrival(self, link: tuple[int, int], now: float) -> float:
        rng = self.rng
        arrival = now + self.delay * (0.2 + rng.expovariate(1.0))
        if rng.random() < self.reorder:
            return arrival + rng.expovariate(1 / (10 * self.delay))
        arrival = max(arrival, self._last.get(link, 0.0) + 1e-6)  # in order, as over TCP
        self._last[link] = arrival
        return arrival

    def reachable(self, a: int, b: int, port: str = RAFT) -> bool:
        """Return whether messages pass in both directions."""
        return self.port_delay(a, b, port) + self.port_delay(b, a, port) < inf
