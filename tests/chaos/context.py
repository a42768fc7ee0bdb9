"""The context passed to each fault: the cluster, the broker whose files may be damaged, and the violations found."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

from flyq.model.errors import NotEnoughReplicas
from flyq.model.ids import TopicPartition
from tests.chaos.environment import ChaosEnvironment
from tests.support.clusters.cluster import PAUSE, Node, ProcessCluster
from tests.support.network.netns import Network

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


class FaultContext:
    """`corruption_target` is the only broker whose files are corrupted, so a majority always stays intact."""

    def __init__(self, env: ChaosEnvironment, corruption_target: int, limits: Limits = LIMITS) -> None:
        self.limits = limits
        self.env = env
        self.cluster: ProcessCluster = env.cluster
        self.nodes: list[Node] = [*env.cluster.nodes.values()]
        self.corruption_target = self.cluster.nodes[corruption_target]
        self.violations: list[str] = []
        self.kills_during_moves = 0
        self.has_sole_replicas = False
        self.marks_kept = asyncio.Lock()
        """Held by a fault during which a slow broker must stay demoted."""
        self.reduced_load: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        """Returns a context in which the workload's producers are slower."""
        self._begin = time.monotonic()

    @property
    def network(self) -> Network:
        assert self.env.network is not None
        return self.env.network

    def log(self, text: str) -> None:
        """Print a timestamped progress line."""
        print(f"{time.monotonic() - self._begin:7.1f} {text}", file=sys.stderr, flush=True)

    def violation(self, text: str) -> None:
        """Record and print a violated guarantee."""
        self.log(f"VIOLATION {text}")
        self.violations.append(text)

    async def wait_for_effect(
        self, done: Callable[[], Awaitable[bool] | bool], description: str, timeout: float = EFFECT_SECONDS
    ) -> None:
        """Wait until `done()` shows that a fault has taken effect. Raises `NoEffect` on timeout."""
        deadline = time.monotonic() + timeout
        while True:
            observed = done()
            if not isinstance(observed, bool):
                observed = await observed
            if observed:
                return
            if time.monotonic() > deadline:
                raise NoEffect(f"not seen within {timeout:g} s: {description}")
            await asyncio.sleep(PAUSE)

    async def wait_until_healthy(self) -> None:
        """Restart stopped brokers, and wait until all are ready and every replica is in sync."""
        await self.restart_stopped_brokers()
        for node in self.cluster.brokers.values():
            await node.ready(RECOVERY_SECONDS)
        await self.cluster.in_sync(RECOVERY_SECONDS)

    async def elect_preferred_leaders(self, tps: Collection[TopicPartition]) -> None:
        """Elect the preferred leaders of these partitions, retrying until they are in sync."""
        client = await self.cluster.client()

        async def elected() -> bool:
            try:
                await client.admin.elect_leaders(tps)
            except NotEnoughReplicas:  # A replica has just left the ISR.
                return False
            return True

        await self.cluster.until(elected, "the preferred leaders are elected", RECOVERY_SECONDS)

    async def restart_stopped_brokers(self) -> None:
        """Resume paused brokers and restart stopped ones, like a supervisor. An unexpected exit is a violation."""
        for node in self.cluster.brokers.values():
            node.resume()
            if node.running:
                continue
            if node.expect_running:
                self.violation(f"{node!r} exited unexpectedly: {log_tail(node)}")
            await node.launch()


def log_tail(node: Node) -> str:
    """Return the end of the broker's log on one line. The full log is kept on disk."""
    return " | ".join(node.tail().splitlines()[-2:])[-600:]
