"""Orders brokers for requests that any broker can serve.

Unresponsive brokers, and those that the caller wants to avoid, come last. Among the rest, connected brokers come first,
then the least recently used, so that a client does not keep using a broker that is down, paused or lagging.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from random import Random

from flyq.client.cluster.bootstrap import Address

HEDGE_DELAY_SECONDS = 0.5
"""Seconds without a response after which a request is also sent to another broker."""


class BrokerSelector:
    """Tracks which brokers are responsive. It does no I/O: callers pass in the time. `random` breaks ties."""

    def __init__(self, random: Random, request_seconds: float) -> None:
        self._random = random
        self.hedge_delay = min(HEDGE_DELAY_SECONDS, request_seconds / 4)
        self._last_request_at: dict[int, float] = {}
        self._pending_since: dict[int, float] = {}

    def record_request(self, broker: int, now: float) -> None:
        self._last_request_at[broker] = now
        self._pending_since.setdefault(broker, now)

    def record_response(self, broker: int) -> None:
        """Record that the broker has responded or reconnected."""
        self._pending_since.pop(broker, None)

    def record_contact(self, broker: int, received_at: float) -> None:
        """Record that data arrived from the broker. Even a response to an abandoned request shows that it is up."""
        if self._pending_since.get(broker, received_at) < received_at:
            del self._pending_since[broker]

    def is_unresponsive(self, broker: int, now: float) -> bool:
        return now - self._pending_since.get(broker, now) >= self.hedge_delay

    def silence(self, broker: int, received_at: float, now: float) -> float:
        """Return for how long an unresponsive broker has sent nothing since a request, or 0. Thread-safe."""
        since = self._pending_since.get(broker, now)
        return now - since if received_at <= since <= now - self.hedge_delay else 0.0

    def order(self, brokers: Iterable[int], connected: frozenset[int], avoid: frozenset[int], now: float) -> list[int]:
        shuffled = list(brokers)
        self._random.shuffle(shuffled)

        def rank(broker: int) -> tuple[bool, bool, bool, float]:
            return (
                broker in avoid,
                self.is_unresponsive(broker, now),
                broker not in connected,
                self._last_request_at.get(broker, 0.0),
            )

        return sorted(shuffled, key=rank)

    def addresses(self, bootstrap: Sequence[Address], known: Iterable[Address]) -> list[Address]:
        """Return the bootstrap addresses that are not among the `known` broker addresses, in random order."""
        known_addresses = set(known)
        remaining = [address for address in bootstrap if address not in known_addresses]
        self._random.shuffle(remaining)
        return remaining
