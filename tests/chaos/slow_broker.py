"""One broker stays slow or demoted. Service must recover while that lasts, and then a second broker is killed.

Each impairment is an async context manager, as in `outages.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from functools import partial

import flyq
from flyq.model.errors import FlyqError
from flyq.replica.demotion.delay_comparison import LATE_SECONDS
from tests.chaos import shaping
from tests.chaos.context import RECOVERY_SECONDS, NoEffect
from tests.chaos.outages import choose_broker, injected
from tests.chaos.quiet import create_topic, delete_topic
from tests.chaos.scaling import retried
from tests.chaos.service import open_probe
from tests.chaos.timed_writes import open_timed_writes
from tests.support.starvation import starved

MAX_ADDED_SECONDS = 0.25
"""Writes have recovered when their p90 is at most this much higher than before the fault."""
HEALING_SECONDS = 90.0
_NARROW_BYTES_PER_SECOND = 50_000
_NARROW_RECORD_BYTES = 5_000
"""The leader of a third of the timed writes must then send more than its link carries."""
_CANCEL_INTERVAL_SECONDS = 5.0


def slow_disk(context, node):
    """Each fsync takes 0.4 s, which is too short to be a stall."""
    return injected("slow 0.4", context, node)


@contextlib.asynccontextmanager
async def starved_cpu(context, node):
    """A broker runs for a tenth of every 0.4 s."""
    with starved(node.pid, share=0.1, period=0.4):
        yield


@contextlib.asynccontextmanager
async def lossy_link(context, node):
    """Drop 20% of a broker's incoming packets."""
    with shaping.lossy(context.network.names[node.node_id], 0.2):
        yield


def narrow_link(context, node):
    """Limit a broker's outgoing traffic to 400 kbit/s, which is less than it needs as a leader."""
    return shaping.limited(context.network.names[node.node_id], "eth0", _NARROW_BYTES_PER_SECOND)


@contextlib.asynccontextmanager
async def demoted(context, node):
    """An operator demotes a broker whose flushes take 0.4 s."""
    try:
        async with slow_disk(context, node):
            await retried(context, lambda admin: admin.demote_broker(node.node_id))
            yield
    finally:
        await retried(context, lambda admin: admin.demote_broker(node.node_id, cancel=True, suspend_ms=0))


async def _demotions(context):
    described = await retried(context, lambda admin: admin.describe_cluster())
    return {broker.broker_id: broker.demoted for broker in described.brokers if broker.demoted}


@contextlib.asynccontextmanager
async def _usual_p90(context, writes):
    """Yield the p90 of writes without the fault, under a load that the machine can carry.

    If every broker is late, none is slower than the others (B13), and the p90 varies by more than `MAX_ADDED_SECONDS`.
    """

    async def measure():
        return min(await writes.p90(), await writes.p90())  # The first writes are slower.

    if (p90 := await measure()) < LATE_SECONDS:
        yield p90
        return
    context.log(f"reducing the load, because the p90 of writes is {p90:.2f} s without a fault")
    with context.reduced_load():
        yield await measure()


async def _expect_recovery(context, step, node, writes, probe, *, normal, seconds):
    """Wait for two windows of fast writes in a row, and a round of service. Returns whether the fault had an effect."""
    begin, limit, p90s = time.monotonic(), normal + MAX_ADDED_SECONDS, [await writes.p90()]
    while True:
        p90s.append(await writes.p90())
        if max(p90s[-2:]) > limit:
            problems = [f"the p90 of writes exceeds {limit:.2f} s (load average {os.getloadavg()[0]:.1f})"]
        else:
            problems = await probe.run_round(context.limits.service)
        if not problems or time.monotonic() - begin > seconds:
            break
    demotions = await _demotions(context)
    context.log(f"p90 {normal:.2f} s, then {' '.join(f'{p90:.2f}' for p90 in p90s)}; demoted: {demotions}")
    for text in problems:
        context.violation(f"{step}: no recovery within {seconds:g} s: {text}")
    if others := sorted(demotions.keys() - {node.node_id}):
        context.violation(f"{step}: {node!r} is slow, but brokers {others} are demoted")
    return max(p90s) > limit or node.node_id in demotions


async def _kill_second_broker(context, step, node, writes, *, must_resume):
    """Keep writing while the impaired broker is needed for `min.insync.replicas`."""
    second = step.random().choice(context.cluster.others(node))
    await second.kill()
    begin, sent = time.monotonic(), len(writes.tasks)
    try:
        await writes.p90()
        _, pending = await asyncio.wait(writes.tasks[sent:], timeout=RECOVERY_SECONDS if must_resume else 5)
        text = f"{len(pending)} writes are unacknowledged {time.monotonic() - begin:.0f} s after {second!r} was killed"
        if pending and must_resume:
            context.violation(f"{step}: {text}")
        else:
            context.log(text)
    finally:
        await context.restart_stopped_brokers()


async def lasting(impair, context, step, *, seconds=HEALING_SECONDS, record_bytes=200, must_resume=False):
    """Impair one broker of a healthy cluster, which has `seconds` to recover.

    With `must_resume`, the broker is fast enough to carry the workload when a second one fails.
    """
    # A link fault would also slow an observer on the same host, and B14 marks neither of two slow brokers.
    shared_hosts = {each.host for each in context.cluster.observers.values() if impair in (lossy_link, narrow_link)}
    if shared_hosts.issuperset(node.host for node in context.nodes):
        raise NoEffect("every host has two brokers")
    tps = await create_topic(context, step, 3)
    async with (
        open_probe(context.cluster, RECOVERY_SECONDS) as probe,
        open_timed_writes(context, step, tps, record_bytes) as writes,
        _usual_p90(context, writes) as normal,
    ):
        node = await choose_broker(context, step, probe, excluded_hosts=shared_hosts)
        async with context.marks_kept, impair(context, node):
            took_effect = await _expect_recovery(context, step, node, writes, probe, normal=normal, seconds=seconds)
            await _kill_second_broker(context, step, node, writes, must_resume=must_resume)
        await context.wait_until_healthy()
        if (await asyncio.wait(writes.tasks, timeout=RECOVERY_SECONDS))[1]:
            context.violation(f"{step}: writes are still unacknowledged after the fault")
    await delete_topic(context, tps)
    if not took_effect:
        raise NoEffect("writes did not become slower")


@contextlib.asynccontextmanager
async def cancelling_marks(context):
    """Return automatically demoted brokers to service, as an operator would after a repair.

    Any fault can leave a mark, which would keep replicas out of the ISR for up to 15 minutes (B13). A later fault
    must be healed again, so no suspension (B15) is left either.
    """

    async def cancel_marks():
        while True:
            await asyncio.sleep(_CANCEL_INTERVAL_SECONDS)
            async with context.marks_kept:
                with contextlib.suppress(FlyqError):
                    for broker in (await client.admin.describe_cluster()).brokers:
                        if broker.demoted == "automatic" or (broker.suspension and not broker.demoted):
                            context.log(f"cancelling the mark or suspension of broker {broker.broker_id}")
                            await client.admin.demote_broker(broker.broker_id, cancel=True, suspend_ms=0)

    async with flyq.connect(context.cluster.bootstrap, client_id="operator", request_timeout_ms=5_000) as client:
        task = asyncio.create_task(cancel_marks())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
        if not task.cancelled():
            task.result()


FAULTS = {
    "lasting-slow-disk": partial(lasting, slow_disk, must_resume=True),
    "lasting-starved-cpu": partial(lasting, starved_cpu),
    "lasting-demote": partial(lasting, demoted, seconds=30, must_resume=True),
}
PRIVILEGED = {
    "lasting-lossy-link": partial(lasting, lossy_link),
    "lasting-narrow-link": partial(lasting, narrow_link, record_bytes=_NARROW_RECORD_BYTES),
}
