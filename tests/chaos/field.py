"""The context passed to each fault: the cluster, the broker whose files may be damaged, and the violations found."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

from flyq.model.errors import NotEnoughReplicas
from flyq.model.ids import TopicPartition
from tests.chaos.ground import Ground
from tests.support.cluster import PAUSE, Node, ProcessCluster
from tests.support.netns import Network

EFFECT_SECONDS = 15.0
RECOVERY_SECONDS = 120.0
"""Time for all replicas to be in sync after the last fault. I19 allows 60 s on an otherwise idle machine."""


class NoEffect(Exception):
    """The fault had no observable effect, so it is not counted."""


class Limits(NamedTuple):
    """An outage lasts at least `hold` seconds, during which each client operation may take `service` seconds."""

    hold: float = 30.0
    service: float = 10.0


LIMITS = Limits()


class Field:
    """`corruption_target` is the only broker whose files are corrupted, so a majority always stays intact."""

    def __init__(self, ground: Ground, weak: int, limits: Limits = LIMITS) -> None:
        self.limits = limits
        self.ground = ground
        self.cluster: ProcessCluster = ground.cluster
        self.nodes: list[Node] = [*ground.cluster.nodes.values()]
        self.weak = self.cluster.nodes[weak]
        self.violations: list[str] = []
        self.kills_during_moves = 0
        self._begin = time.monotonic()

    @property
    def network(self) -> Network:
        assert self.ground.network is not None
        return self.ground.network

    def say(self, text: str) -> None:
        """Print a timestamped progress line."""
        print(f"{time.monotonic() - self._begin:7.1f} {text}", file=sys.stderr, flush=True)

    def violation(self, text: str) -> None:
        """Record and print a violated guarantee."""
        self.say(f"VIOLATION {text}")
        self.violations.append(text)

    async def seen(
        self, done: Callable[[], Awaitable[bool] | bool], what: str, timeout: float = EFFECT_SECONDS
    ) -> None:
        """Wait until `done()` shows that a fault has taken effect. Raises `NoEffect` on timeout."""
        deadline = time.monotonic() + timeout
        while True:
            found = done()
            if not isinstance(found, bool):
                found = await found
            if found:
                return
            if time.monotonic() > deadline:
                raise NoEffect(f"not seen within {timeout:g} s: {what}")
            await asyncio.sleep(PAUSE)

    async def calm(self) -> None:
        """Restart stopped brokers, and wait until all are ready and every replica is in sync."""
        await self.mend()
        for node in self.cluster.brokers.values():
            await node.ready(RECOVERY_SECONDS)
        await self.cluster.in_sync(RECOVERY_SECONDS)

    async def first_replicas_lead(self, tps: Collection[TopicPartition]) -> None:
        """Elect the preferred leaders of these partitions, retrying until they are in sync."""
        client = await self.cluster.client()

        async def elected() -> bool:
            try:
                await client.admin.elect_leaders(tps)
            except NotEnoughReplicas:  # A replica has just left the ISR.
                return False
            return True

        await self.cluster.until(elected, "first replicas lead", RECOVERY_SECONDS)

    async def mend(self) -> None:
        """Resume paused brokers and restart stopped ones, like a supervisor. An unexpected exit is a violation."""
        for node in self.cluster.brokers.values():
            node.resume()
            if node.running:
                continue
            if node.wanted:
                self.violation(f"{node!r} ended by itself: {log_tail(node)}")
            await node.launch()


def log_tail(node: Node) -> str:
    """Return the end of the broker's log on one line. The full log is kept on disk."""
    return " | ".join(node.tail().splitlines()[-2:])[-600:]
