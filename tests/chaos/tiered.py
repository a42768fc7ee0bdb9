"""The setting `tiered`: faults of the remote store, and the checks of uploads, evictions and comparisons."""

from __future__ import annotations

import asyncio
import os
from functools import partial
from pathlib import Path

from flyq.health import codes
from tests.chaos.context import RECOVERY_SECONDS, FaultContext
from tests.chaos.schedule import Step
from tests.support.clusters.cluster import Node, ProcessCluster

_REPORT_SECONDS = 30.0
_UPLOAD_SECONDS = 60.0
_TOPIC = "exact"
_MAX_LOCAL_SEGMENTS = 3
"""The active one, and those with less than an object's worth of records that are not uploaded."""


def store_of(cluster_directory: Path) -> Path:
    """Return the store's directory. It is on no broker's disk, so power cuts do not affect it."""
    return cluster_directory.with_name("store")


def _lost_list(cluster_directory: Path) -> Path:
    """Return the file with the paths of the objects that faults have lost, one on each line."""
    return cluster_directory.with_name("lost-objects")


async def _reports_store(node: Node, expected: bool) -> bool:
    status, text = await node.get("/metrics", timeout=10)
    return status == 200 and (f'flyq_health_problems{{code="{codes.REMOTE_STORE}"}}' in text) == expected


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


async def lost_objects(context: FaultContext, step: Step) -> None:
    """Objects whose records are on the disks vanish or are truncated. Only drawn with `tiered`.

    In half of the cases a broker is killed meanwhile. The leaders must upload the same bytes again (U18).
    """
    rng, cluster, store = step.random(), context.cluster, store_of(context.cluster.directory)
    await context.wait_until_healthy()
    admin = (await cluster.client()).admin
    topic_id = (await admin.describe_partitions([_TOPIC]))[0].topic_id

    def objects() -> set[Path]:
        return set(store.glob(f"*/{topic_id}/*/0*-*-*"))

    async def choose() -> bool:
        """An orphan is never repaired, so objects that share their first offset with another are left alone."""
        logs = [each.log for each in await admin.describe_logs([_TOPIC])]
        for path in objects() - earlier:
            base, end, _ = path.name.split("-")
            replicas = [log for log in logs if path.parent.name.startswith(f"{log.partition}-")]
            is_local = all(log.local_start_offset <= int(base) for log in replicas)
            is_recorded = any(log.remote_end_offset >= int(end) for log in replicas)
            if is_local and is_recorded and len(list(path.parent.glob(f"{base}-*"))) == 1:
                originals[path] = path.read_bytes()
        return bool(originals)

    # Without evictions, no object can be lost just after its confirmation, which would lose its records (U15).
    originals: dict[Path, bytes] = {}
    await admin.alter_configs(_TOPIC, {"local.retention.bytes": -2})
    try:
        await asyncio.sleep(step.hold)
        earlier = objects()
        await context.wait_for_effect(choose, "an object is uploaded", _UPLOAD_SECONDS)
        with _lost_list(cluster.directory).open("a") as file:
            file.writelines(f"{path}\n" for path in originals)
        for path, data in sorted(originals.items()):
            if rng.random() < 0.5:
                path.unlink()
            else:
                os.truncate(path, rng.randrange(len(data)))
    finally:
        await admin.alter_configs(_TOPIC, {"local.retention.bytes": 0})
    if rng.random() < 0.5:
        await asyncio.sleep(rng.random())
        await rng.choice(context.nodes).kill()
    await context.wait_until_healthy()

    async def is_repaired() -> bool:
        return all(path.exists() and path.read_bytes() == data for path, data in originals.items())

    await cluster.until(is_repaired, f"{len(originals)} lost objects are uploaded again", RECOVERY_SECONDS)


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
    """A report is false (U14) unless it names an object that a fault has lost. Raises `TimeoutError`."""
    admin, checks = (await cluster.client()).admin, []

    async def is_verified() -> bool:
        topics = sorted({each.log.topic for each in await admin.describe_logs() if each.log.remote_size >= 0})
        checks[:] = await admin.verify_remote_store(await admin.describe_partitions(topics), contents=True)
        return bool(topics) and all(check.error is None for check in checks)

    await cluster.until(is_verified, "the remote store is verified", timeout)
    print(f"verified {sum(check.objects for check in checks)} objects in the store", flush=True)
    found = [f"{check.topic}-{check.partition}: {fault}" for check in checks for fault in check.faults]
    lost_list = _lost_list(cluster.directory)
    lost = lost_list.read_text().splitlines() if lost_list.exists() else []
    for node in cluster.brokers.values():
        lines = node.log.read_text(errors="replace").splitlines() if node.log.exists() else []
        reports = (line for line in lines if " object(s) of " in line)
        found += [f"{node!r} has reported: {line}" for line in reports if not any(path in line for path in lost)]
    return found


FAULTS = {"store-outage": store_outage, "lost-objects": lost_objects}
