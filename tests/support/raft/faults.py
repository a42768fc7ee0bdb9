"""Crash points, link faults and short timeouts for Raft nodes in processes."""

from __future__ import annotations

import asyncio
from typing import Any

from tests.support.raft.cluster import NodeProcess, Proxy, RaftCluster

FAST = {"election_min_ms": 500, "election_max_ms": 800, "lease_ms": 450, "fallback_ms": 600, "heartbeat_ms": 30}
"""Twice as fast as what is shipped, so that tests are."""
JOURNAL = [
    ("write_at", "/journal", 1, "before"),
    ("write_at", "/journal", 2, "half"),
    ("write_at", "/journal", 3, "after"),
    ("sync", "/journal", 2, "after"),
    ("append", "/hints", 2, "half"),
    ("append", "/journal.tmp", 1, "half"),  # written anew at each start
    ("rename", "/journal", 1, "before"),
    ("rename", "/journal", 1, "after"),
]
SNAPSHOT = [
    ("append", "/snapshot.tmp", 1, "half"),
    ("append", "/snapshot.tmp", 1, "after"),
    ("rename", "/snapshot", 1, "before"),
    ("rename", "/snapshot", 1, "after"),
    ("append", "/journal.tmp", 2, "half"),  # cut behind the snapshot
    ("rename", "/journal", 2, "before"),
    ("rename", "/journal", 2, "after"),
]


async def member(node: NodeProcess) -> None:
    """Waits until it takes part in full (RF18)."""
    async with asyncio.timeout(30):
        while not (await node.call("status"))["full_member"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


class LinkFaults:
    """A proxy in front of each link, so that links can be cut while both ends live."""

    def __init__(self, cluster: RaftCluster) -> None:
        self.cluster = cluster
        self.proxies: dict[tuple[int, int], Proxy] = {}

    async def __aenter__(self) -> LinkFaults:
        for dialer in range(self.cluster.size):
            for target in range(dialer):
                proxy = Proxy(self.cluster.addresses[target])
                self.proxies[(dialer, target)] = proxy
                self.cluster.routes[(dialer, target)] = await proxy.start()
        return self

    async def __aexit__(self, *_: Any) -> None:
        await self.cluster.close()
        for proxy in self.proxies.values():
            await proxy.close()

    async def isolate(self, node: int, *, receives: bool = False, sends: bool = False) -> None:
        """Cut a node off: both ways, or one."""
        for (dialer, target), proxy in self.proxies.items():
            if node in (dialer, target):
                out = "up" if node == dialer else "down"
                ways = {"up", "down"} - ({out} if sends else set()) - ({"up", "down"} - {out} if receives else set())
                await proxy.block(*ways)

    async def heal(self) -> None:
        for proxy in self.proxies.values():
            await proxy.block()

    @property
    def stalled_bytes(self) -> int:
        return sum(proxy.stalled_bytes for proxy in self.proxies.values())
