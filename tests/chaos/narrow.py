"""A bulk load on narrow links, which must only be slowed (I22). Needs privileges."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time

import flyq
from flyq.model.errors import FlyqError
from tests.chaos import shaping
from tests.chaos.context import RECOVERY_SECONDS, NoEffect
from tests.chaos.quiet import create_topic, delete_topic
from tests.chaos.scaling import retried

BYTES_PER_SECOND = (625_000, 1_250_000, 2_500_000)
BURST_SECONDS = 12
"""Longer than any timeout of replication."""
_RECORD_BYTES = 10_000


async def _roles(context, tps):
    """Return the controller and the leader epochs. Every voter leads a partition, so fencing one changes an epoch."""
    controller, partitions = await context.cluster.raft_leader(), await context.cluster.partitions()
    return controller, [partitions[tp].leader_epoch for tp in tps]


async def narrow_links(context, step):
    """Limit what one broker or all of them send, and write as much as the links carry in 12 s."""
    rng, tps = step.random(), await create_topic(context, step, 3)
    nodes, rate = rng.choice([context.nodes, context.nodes, [rng.choice(context.nodes)]]), rng.choice(BYTES_PER_SECOND)
    values = [os.urandom(_RECORD_BYTES)] * (rate * BURST_SECONDS // 2 // _RECORD_BYTES)  # A leader sends each twice.
    before, begin = await _roles(context, tps), time.monotonic()
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(RECOVERY_SECONDS):
        client = await stack.enter_async_context(flyq.connect(context.cluster.bootstrap, client_id="bulk"))
        producer = await stack.enter_async_context(client.producer(raise_errors=False))
        links = [shaping.limited(context.network.names[node.node_id], "eth0", rate, 20, 64) for node in nodes]
        have_delayed = [await stack.enter_async_context(link) for link in links]
        try:
            await asyncio.gather(*(producer.send_many(tp.topic, values, partition=tp.partition) for tp in tps))
        except FlyqError as error:
            context.violation(f"{step}: the bulk load failed: {error!r}")
        took_effect = all(has_delayed() for has_delayed in have_delayed)
    context.log(f"the bulk load took {time.monotonic() - begin:.1f} s with {nodes} at {rate * 8 / 1e6:g} Mbit/s")
    if (after := await _roles(context, tps)) != before:
        load = os.getloadavg()[0]
        context.violation(f"{step}: controller and leader epochs changed from {before} to {after} (load {load:.1f})")
    ends = await retried(context, lambda admin: admin.list_offsets(dict.fromkeys(tps, "latest")))
    if any(end.offset != len(values) for end in ends.values()):
        context.violation(f"{step}: each partition must hold {len(values)} records: {ends}")
    await delete_topic(context, tps)
    if not took_effect:
        raise NoEffect("no packet was delayed")


PRIVILEGED = {"narrow-links": narrow_links}
