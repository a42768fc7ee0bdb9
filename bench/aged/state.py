"""Builds a cluster's history once, copies it for each run, and verifies that the copy still has its sizes."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import time
from pathlib import Path

import msgspec

from bench.aged import sizes as names
from bench.aged.cluster import BROKERS, AgedCluster, Failed
from bench.aged.history import STEPS
from bench.aged.sizes import SPREAD, Sizes, sizes_at
from bench.aged.writer import open_writer
from flyq.app.offline.new_cluster import FIRST_USER
from flyq.client.admin.admin import Admin
from flyq.model.ids import TopicPartition

_DESCRIPTION = "state.json"
"""Written last, so that an interrupted build is not used."""
_MAX_AGE_SECONDS = 6 * 24 * 3600
"""Offsets and transactional ids expire after seven days."""


class State(msgspec.Struct):
    """What a run must know about a built cluster."""

    sizes: Sizes
    began: float
    """When the build began, in seconds since 1970."""
    admin_token: str
    operator_token: str


async def copy_state(cache: Path, scale: float, target: Path) -> State:
    """Copy the cluster of this scale from the cache to a new directory. It is built first if necessary."""
    directory, sizes = cache / f"scale-{scale:g}", sizes_at(scale)
    state = _load(directory)
    if state is None or state.sizes != sizes or time.time() - state.began > _MAX_AGE_SECONDS:
        print(f"building {directory}", flush=True)
        state = await _build(directory, sizes)
    # Unlike shutil, cp keeps the holes of sparse files.
    await asyncio.to_thread(subprocess.run, ["cp", "-a", "--reflink=auto", directory, target], check=True)
    return state


def _load(directory: Path) -> State | None:
    try:
        return msgspec.json.decode((directory / _DESCRIPTION).read_bytes(), type=State)
    except (FileNotFoundError, msgspec.DecodeError):
        return None


async def _build(directory: Path, sizes: Sizes) -> State:
    shutil.rmtree(directory, ignore_errors=True)
    await asyncio.to_thread(directory.mkdir, parents=True)
    cluster, began = AgedCluster(directory, records_pauses=False), time.time()
    async with cluster.running():
        async with cluster.connect() as client:
            token = await client.admin.create_token(FIRST_USER)
        async with open_writer(cluster, token) as writer:
            for name, step in STEPS.items():
                started, used = time.monotonic(), cluster.cpu_seconds()
                await step(writer, sizes)
                seconds, used = time.monotonic() - started, cluster.cpu_seconds() - used
                print(f"  {name}: {seconds:.0f} s, and {used:.0f} s of the brokers' CPU time", flush=True)
            state = State(sizes, began, token, await writer.admin.create_token(names.OPERATOR))
        await cluster.settle()
        await cluster.stop()
    (directory / _DESCRIPTION).write_bytes(msgspec.json.encode(state))
    return state


async def verify_sizes(admin: Admin, sizes: Sizes) -> None:
    """Raise `Failed` if the cluster has less of anything than it was built with."""
    found = await _count(admin, sizes)
    missing = [
        f"{count:,} {name} instead of {getattr(sizes, name):,}"
        for name, count in found.items()
        if count < getattr(sizes, name)
    ]
    if missing:
        raise Failed(f"the cached state has {', '.join(missing)}; delete it to have it built again")


async def _count(admin: Admin, sizes: Sizes) -> dict[str, int]:
    """Count all sizes but the deleted topics, which nothing lists."""
    logs = [replica.log for replica in await admin.describe_logs() if replica.broker_id == BROKERS[0]]
    numbered = set(sizes.topics)
    segments = [log.segment_count for log in logs if log.topic in numbered]

    def offsets(topic: str) -> int:
        return sum(log.log_end_offset - log.log_start_offset for log in logs if log.topic == topic)

    producers = {}
    for number in range(SPREAD):  # those of all partitions would not fit one response
        producers |= await admin.describe_producers([TopicPartition(names.PRODUCERS_TOPIC, number)])
    return {
        "partitions": len(segments),
        "segments": sum(segments),
        "users": len(await admin.describe_users()),
        "acls": len(await admin.describe_acls()),
        "groups": sum(group.partitions > 0 and not group.share for group in await admin.list_groups()),
        "producers": sum(map(len, producers.values())),
        "transactional_ids": (await admin.describe_cluster()).transactional_ids,
        "aborted_transactions": offsets(names.ABORTED_TOPIC) // 2,  # a record and a marker each
        "batches": offsets(names.LONG_TOPIC),
    }
