"""Reads and checks a cluster with any version of FlyQ."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from tests.compat.application import SLOW_DOWN
from tests.compat.piped_process import PipedProcess
from tests.compat.versions import TIMEOUT, Version
from tests.support.clusters.cluster import ProcessCluster


async def dump(client: Version, cluster: ProcessCluster) -> dict[str, Any]:
    await cluster.in_sync()
    state = json.loads(await client.run("application", "dump", cluster.directory))
    counts = {topic: len(state["records"][topic]) for topic in ("orders", "profiles", "Audit.Log-1", "recreated")}
    assert counts == {"orders": 300, "profiles": 6, "Audit.Log-1": 6, "recreated": 0}
    assert sum(state["offsets"].values()) == 100
    return state


async def feature_level(cluster: ProcessCluster) -> int:
    return (await (await cluster.client()).admin.describe_cluster()).feature_level


async def assert_healthy(cluster: ProcessCluster) -> None:
    admin = (await cluster.client()).admin

    async def healthy() -> bool:
        return not any((await admin.describe_health()).values())

    await cluster.until(healthy, "every broker is healthy")
    # Replication would hide a log that one broker rejected and fetched again.
    assert not list(cluster.directory.glob("*/data/set-aside/*"))


def slow_down(*loads: PipedProcess) -> None:
    """Reduce the rate of the loads until the next `wait_for_progress`."""
    for load in loads:
        load.stdin.write(SLOW_DOWN)


async def wait_for_progress(*loads: PipedProcess) -> None:
    for load in loads:
        load.stdin.write(b"\n")
    for load in loads:
        assert await asyncio.wait_for(load.stdout.readline(), TIMEOUT) == b"progress\n"


async def cli(version: Version, cluster: ProcessCluster, line: str) -> str:
    return await version.run("flyq", "admin", *line.split(), "--config", cluster.directory / "client.toml")
