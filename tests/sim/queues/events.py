"""Simulated time, processes and connections."""

from __future__ import annotations

import heapq
import itertools
import random
from collections import Counter, deque
from collections.abc import Callable
from math import inf
from typing import Any

from flyq.model.messages.share import SessionLocks


class Scheduler:
    """An event heap. `noise` scales the probability of lost and late messages."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = self.noise = 0.0
        self.steps = 0
        self.counts: Counter[str] = Counter()
        self.trace: deque[tuple] = deque(maxlen=150)
        self.ids = itertools.count(1)
        self._events: list[tuple] = []

    @property
    def wall_ms(self) -> int:
        return 1_700_000_000_000 + int(self.now * 1000)

    def at(self, when: float, owner: Process | None, call: Callable[..., Any], *args: Any) -> None:
        heapq.heappush(self._events, (when, next(self.ids), owner, call, args))

    def after(self, delay: float, call: Callable[..., Any], *args: Any) -> None:
        self.at(self.now + delay, None, call, *args)

    def advance(self, seconds: float) -> None:
        until = self.now + seconds
        while self._events and self._events[0][0] <= until:
            self.now, _, owner, call, args = heapq.heappop(self._events)
            if owner is not None and owner.paused_until > self.now:
                self.at(owner.paused_until, owner, call, *args)
            elif owner is None or owner.is_alive:
                call(*args)
        self.now = until

    def step(self, kind: str, *details: Any) -> None:
        self.steps += 1
        self.counts[kind] += 1
        self.trace.append((round(self.now, 3), kind, *details))

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability * self.noise

    def latency(self, late: float) -> float:
        return self.rng.random() * (2.0 if self.chance(late) else 0.004)


class Process:
    """Its events wait while it is paused, and are dropped once it has ended."""

    def __init__(self, world: Any) -> None:
        self.world = world
        self.is_alive = True
        self.paused_until = 0.0
        self.connections: list[Connection] = []

    def after(self, delay: float, call: Callable[..., Any], *args: Any) -> None:
        self.world.at(self.world.now + delay, self, call, *args)

    def kill(self) -> None:
        self.is_alive = False
        for connection in self.connections:
            connection.cut()


class Connection:
    """Delivers requests in order. A lost message breaks it, which each side notices at its own time.

    Attributes:
        holder: The owner of the locks: the connection itself, or its Kafka session.
        closed: The broker has noticed the break, at `closed_at`.
        has_failed: The client has noticed it.
    """

    def __init__(self, client: Process, broker: Any, *, kafka: bool) -> None:
        self.world, self.client, self.broker, self.is_kafka = client.world, client, broker, kafka
        self.holder: Any = SessionLocks() if kafka else self
        self.closed = self.has_failed = self._is_cut = False
        self.closed_at = inf
        self._arrives_at = 0.0
        self._pending: dict[int, Callable[[Any], None]] = {}
        client.connections.append(self)
        broker.connections.append(self)

    def call(self, handler: Callable[..., None], request: Any, done: Callable[[Any], None], timeout: float = 0) -> None:
        """Call `done` once, with the response or None. A request can still arrive after that."""
        world, number = self.world, next(self.world.ids)
        self._pending[number] = done

        def respond(response: Any) -> None:
            if self._transmits():
                self.client.after(world.latency(0.01), self._complete, number, response)

        if self._transmits():
            self._arrives_at = max(self._arrives_at, world.now + world.latency(0.01))
            world.at(self._arrives_at, self.broker, handler, self, request, respond)
        if timeout:
            self.client.after(timeout, self._complete, number, None)

    def cut(self) -> None:
        if not self._is_cut:
            self._is_cut = True
            self.broker.after(self.world.latency(0.3), self._close)
            self.client.after(self.world.latency(0.1), self._fail)

    def _transmits(self) -> bool:
        if not self.broker.is_alive or self.world.chance(0.005):
            self.cut()
        return not self._is_cut

    def _complete(self, number: int, response: Any) -> None:
        if (done := self._pending.pop(number, None)) is not None:
            done(response)

    def _close(self) -> None:
        self.closed = self.holder.closed = True
        self.closed_at = self.world.now

    def _fail(self) -> None:
        self.has_failed = True
        for number in list(self._pending):
            self._complete(number, None)
