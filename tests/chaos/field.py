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
"""For every replica to be in sync once faults are over: I19 says 60, on a machine that does nothing else."""


class NoEffect(Exception):
    """The fault did not take place, or nobody can tell that it did: it is not counted."""


class Limits(NamedTuple):
    """An outage lasts at least `hold` seconds, during which each client operation may take `service` seconds."""

    hold: float = 30.0
    service: float = 10.0


LIMITS = Limits()


class Field:
    """`weak` is the one broker whose files are damaged: always a minority."""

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
        """For who watches, and for the log of the run."""
        print(f"{time.monotonic() - self._begin:7.1f} {text}", file=sys.stderr, flush=True)

    def violation(self, text: str) -> None:
        """Something that must not be."""
        self.say(f"VIOLATION {text}")
        self.violations.append(text)

    async def seen(
        self, done: Callable[[], Awaitable[bool] | bool], what: str, timeout: float = EFFECT_SECONDS
    ) -> None:
        """Wait until the effect of a fault is there. Raises `NoEffect`."""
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
        """Every broker serves and every replica is in sync: what damage begins with."""
        await self.mend()
        for node in self.cluster.brokers.values():
            await node.ready(RECOVERY_SECONDS)
        await self.cluster.in_sync(RECOVERY_SECONDS)

    async def first_replicas_lead(self, tps: Collection[TopicPartition]) -> None:
        """Of these partitions; once all of them are in sync."""
        client = await self.cluster.client()

        async def elected() -> bool:
            try:
                await client.admin.elect_leaders(tps)
            except NotEnoughReplicas:  # one has just fallen behind
                return False
            return True

        await self.cluster.until(elected, "first replicas lead", RECOVERY_SECONDS)

    async def mend(self) -> None:
        """Start brokers that do not run, as a supervisor does. One that ended unasked is a violation."""
        for node in self.cluster.brokers.values():
            node.resume()
            if node.running:
                continue
            if node.wanted:
                self.violation(f"{node!r} ended by itself: {log_tail(node)}")
            await node.launch()


def log_tail(node: Node) -> str:
    """What a broker's log ends with; all of it is kept."""
    return " | ".join(node.tail().splitlines()[-2:])[-600:]
