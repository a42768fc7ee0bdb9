"""Orders brokers for requests that any broker can serve.

Avoided and unresponsive brokers come last. Among the rest, connected brokers come first, then the least recently used,
so that a client does not stay with a broker that is down, paused or lagging.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from random import Random

from flyq.client.cluster.bootstrap import Address

PATIENCE = 0.5
"""Seconds without a response after which a request is also sent to another broker."""


class BrokerSelector:
    """Tracks which brokers are responsive. No I/O; time is an argument, and `random` breaks ties."""

    def __init__(self, random: Random, request_seconds: float) -> None:
        self._random = random
        self.hedge_delay = min(PATIENCE, request_seconds / 4)
        self._asked: dict[int, float] = {}
        self._unanswered: dict[int, float] = {}

    def asked(self, broker: int, now: float) -> None:
        self._asked[broker] = now
        self._unanswered.setdefault(broker, now)

    def answered(self, broker: int) -> None:
        """Note that the broker has responded or reconnected."""
        self._unanswered.pop(broker, None)

    def heard(self, broker: int, at: float) -> None:
        """Note that data arrived from the broker at time `at`, perhaps the response to an abandoned request."""
        if self._unanswered.get(broker, at) < at:
            del self._unanswered[broker]

    def is_silent(self, broker: int, now: float) -> bool:
        return now - self._unanswered.get(broker, now) >= self.hedge_delay

    def order(self, brokers: Iterable[int], is_open: frozenset[int], avoid: frozenset[int], now: float) -> list[int]:
        mixed = list(brokers)
        self._random.shuffle(mixed)

        def rank(broker: int) -> tuple[bool, bool, bool, float]:
            return broker in avoid, self.is_silent(broker, now), broker not in is_open, self._asked.get(broker, 0.0)

        return sorted(mixed, key=rank)

    def addresses(self, bootstrap: Sequence[Address], known: Iterable[Address]) -> list[Address]:
        """Return the bootstrap addresses that belong to no known broker, in random order."""
        taken = set(known)
        left = [address for address in bootstrap if address not in taken]
        self._random.shuffle(left)
        return left
