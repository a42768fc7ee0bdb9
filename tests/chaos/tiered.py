"""The setting `tiered`: outages of the remote store, and the checks of uploads, evictions and comparisons."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

from flyq.model import reasons
from tests.chaos.context import RECOVERY_SECONDS, FaultContext
from tests.chaos.schedule import Step
from tests.support.clusters.cluster import Node, ProcessCluster

_REPORT_SECONDS = 30.0
_MAX_LOCAL_SEGMENTS = 3
"""The active one, and those with less than an object's worth of records that are not uploaded."""


def store_of(cluster_directory: Path) -> Path:
    """Return the store's directory. It is on no broker's disk, so power cuts do not affect it."""
    return cluster_directory.with_name("store")


async def _reports_store(node: Node, expected: bool) -> bool:
    status, text = await node.get("/metrics", timeout=10)
    return status == 200 and (f'flyq_health_problems{{code="{reasons.REMOTE_STORE}"}}' in text) == expected


async def store_outage(context: FaultContext, step: Step) -> None:
    """The remote store disappears, and in half of the cases a broker restarts meanwhile. Only drawn with `tiered`."""
    rng, cluster, store = step.random(), context.cluster, store_of(context.cluster.directory)
    await context.wait_until_healthy()
    hidden = store.rename(store.with_name("store-away"))
    try:
        for node in context.nodes:
            await cluster.until(partial(_reports_store, node, True), f"{node!r} reports the outage", _REPORT_SECONDS)
        if rng.random() < 0.5:
            await rng.choice(context.nodes).kill()
        await context.wait_until_healthy()
        await asyncio.sleep(4 * step.hold)
    finally:
        hidden.rename(store)
    for node in context.nodes:
        await cluster.until(partial(_reports_store, node, False), f"{node!r} reaches the store", RECOVERY_SECONDS)


async def check_evictions(cluster: ProcessCluster, timeout: float) -> list[str]:
    """Wait until the replicas of tiered partitions keep little on disk. Raises `TimeoutError`."""
    admin, logs = (await cluster.client()).admin, []

    async def is_evicted() -> bool:
        logs[:] = [each.log for each in await admin.describe_logs() if each.log.remote_size >= 0]
        return bool(logs) and all(log.segment_count <= _MAX_LOCAL_SEGMENTS for log in logs)

    await cluster.until(is_evicted, "tiered partitions are uploaded and evicted", timeout)
    evicted = {log.topic: 0 for log in logs}
    for (topic, _), start in {(log.topic, log.partition): log.local_start_offset for log in logs}.items():
        evicted[topic] += start
    print(f"offsets that are only in the store: {evicted}", flush=True)
    return []


async def check_comparisons(cluster: ProcessCluster, timeout: float) -> list[str]:
    """No fault removes an object, so every report of a comparison is false (U14). Raises `TimeoutError`."""
    admin, checks = (await cluster.client()).admin, []

    async def is_verified() -> bool:
        topics = sorted({each.log.topic for each in await admin.describe_logs() if each.log.remote_size >= 0})
        checks[:] = await admin.verify_remote_store(await admin.describe_partitions(topics), contents=True)
        return bool(topics) and all(check.error is None for check in checks)

    await cluster.until(is_verified, "the remote store is verified", timeout)
    print(f"verified {sum(check.objects for check in checks)} objects in the store", flush=True)
    found = [f"{check.topic}-{check.partition}: {fault}" for check in checks for fault in check.faults]
    for node in cluster.brokers.values():
        lines = node.log.read_text(errors="replace").splitlines() if node.log.exists() else []
        found += [f"{node!r} has reported: {line}" for line in lines if " object(s) of " in line]
    return found


FAULTS = {"store-outage": store_outage}
