"""Revert one broker's disk to an earlier state, from a clean shutdown or from a running broker.

An acknowledged record that any disk still holds must be served, or else kept and reported (I23).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
from functools import partial
from pathlib import Path

import flyq
from flyq.health import codes
from flyq.host.os_filesystem import OsFileSystem
from flyq.storage.datadir.set_aside import acknowledge_tail, find_tails
from flyq.storage.tools import offline
from tests.chaos import reports
from tests.chaos.context import RECOVERY_SECONDS, log_tail
from tests.chaos.quiet import create_topic, delete_topic
from tests.chaos.service import repeated
from tests.chaos.transactions.reading import read_to_end

_START_GAP_SECONDS = (0, 0, 2, 8)
"""The longest gap exceeds a restarted leader's wait for the other replicas."""
_METADATA_CHECK_SECONDS = 8
"""A ready broker has compared its metadata with the voters' by then (M13)."""
_METADATA_CONFLICT = re.compile(r"conflicts with committed entry|metadata at index \d+ differs")


async def _write(context, tps, label):
    """Write five batches to each partition, and return the acknowledged values."""
    values = set()
    async with flyq.connect(context.cluster.bootstrap) as client, client.producer() as producer:
        for number in range(5):
            batch = {f"{tp} {label} {number}".encode(): tp for tp in tps}
            sends = [
                partial(producer.send_and_wait, tp.topic, value, partition=tp.partition) for value, tp in batch.items()
            ]
            await asyncio.wait_for(asyncio.gather(*map(repeated, sends)), RECOVERY_SECONDS)
            values.update(batch)
    return values


def _is_stopped(node):
    """Return whether SIGSTOP has reached every thread. One that is in a system call can still change files."""
    threads = Path(f"/proc/{node.pid}/task").glob("*/stat")
    return all(thread.read_text().rpartition(")")[2].split()[0] == "T" for thread in threads)


async def _take_snapshot(context, node, *, clean):
    if clean:
        await node.stop()
    else:
        node.pause()
        await context.cluster.until(partial(_is_stopped, node), f"{node!r} is paused")
    await asyncio.to_thread(shutil.rmtree, node.directory / "snapshot", ignore_errors=True)
    await asyncio.to_thread(shutil.copytree, node.data, node.directory / "snapshot")
    await context.wait_until_healthy()


def _restore_snapshot(node):
    node.wipe()
    shutil.move(node.directory / "snapshot", node.data)
    for path in (*node.data.rglob("*"), node.data, node.data.parent):  # A power cut may follow.
        descriptor = os.open(path, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)


async def _prepare(context, step, rng):
    """Write to a new topic and take the snapshot. Returns the partitions and the acknowledged values."""
    tps, node, clean = await create_topic(context, step, 3), context.corruption_target, rng.random() < 0.5
    acknowledged = await _write(context, tps, "early")
    context.log(f"taking a snapshot of the {'stopped' if clean else 'running'} {node!r}")
    await _take_snapshot(context, node, clean=clean)
    if rng.random() < 0.5:
        await context.elect_preferred_leaders(tps)
    return tps, acknowledged


async def _stop_and_revert(context, nodes, rng):
    clean = rng.random() < 0.3
    context.log(f"{'stopping' if clean else 'killing'} {nodes}, and reverting the disk")
    await asyncio.gather(*(node.stop() if clean else node.kill() for node in nodes))
    await asyncio.to_thread(_restore_snapshot, context.corruption_target)


async def revert_one(context, step):
    """Revert one broker's disk to an earlier state. The other brokers keep running, so every record must be served."""
    rng = step.random()
    tps, acknowledged = await _prepare(context, step, rng)
    acknowledged |= await _write(context, tps, "late")
    await _stop_and_revert(context, [context.corruption_target], rng)
    await _check(context, step, tps, acknowledged, must_serve=True)


async def revert_in_outage(context, step):
    """Revert one broker's disk while all brokers are down, and start them in a random order.

    If they start together, every record must be served.
    """
    rng, brokers = step.random(), [*context.cluster.brokers.values()]
    tps, acknowledged = await _prepare(context, step, rng)
    acknowledged |= await _write(context, tps, "late")
    await _stop_and_revert(context, brokers, rng)
    order, gap = rng.sample(brokers, len(brokers)), rng.choice(_START_GAP_SECONDS)
    context.log(f"starting {order}, {gap} s apart")
    for number, node in enumerate(order):
        await asyncio.sleep(gap if number else 0)
        await node.launch()
    await _check(context, step, tps, acknowledged, must_serve=not gap)


async def revert_with_stale(context, step):
    """A broker with a reverted disk forms a quorum with one that missed the last records. The others return later."""
    rng, cluster, reverted = step.random(), context.cluster, context.corruption_target
    tps, acknowledged = await _prepare(context, step, rng)
    stale = rng.choice(cluster.others(reverted))
    intact = [node for node in cluster.brokers.values() if node not in (stale, reverted)]
    quorum = {stale.node_id, reverted.node_id}
    await stale.kill()
    acknowledged |= await _write(context, tps, "late")
    await _stop_and_revert(context, [reverted, *intact], rng)
    await stale.launch()
    await reverted.launch()
    # No wait for readiness: if the stale broker knows a later incarnation, the two must not form a quorum (RF19).
    await asyncio.sleep(max(_START_GAP_SECONDS) + 2 * step.hold)
    if rng.random() < 0.7:  # These records take the offsets of the lost ones, and may have the same leader epoch.
        led = [tp for tp, state in (await cluster.partitions()).items() if tp in tps and {*state.isr} == quorum]
        acknowledged |= await _write(context, led, "meanwhile") if led else set()
    for node in intact:
        await _start_with_other_metadata(context, step, node)
    await _check(context, step, tps, acknowledged, must_serve=False)


async def _start_with_other_metadata(context, step, node):
    """Start a broker whose committed metadata the quorum may have lost. If it exits and says so, let it rejoin."""

    async def is_ready_or_exited():
        return not node.running or not await node.reasons()

    await node.launch()
    node.expect_running = False
    await context.cluster.until(is_ready_or_exited, f"{node!r} is ready or has exited", RECOVERY_SECONDS)
    with contextlib.suppress(TimeoutError):
        await context.cluster.until(lambda: not node.running, "an exit", _METADATA_CHECK_SECONDS)
    node.expect_running = node.running
    if not node.running:
        context.log(f"{node!r} exited: {log_tail(node)}")
        if not _METADATA_CONFLICT.search(node.tail()):
            context.violation(f"{step}: the intact {node!r} exited: {log_tail(node)}")
        shutil.rmtree(node.data / "raft")
        (node.data / "metadata-differs").unlink(missing_ok=True)
        (node.data / "metadata.accept-older").touch()
        await node.launch()


def _kept_values(node, topic):
    """Return the topic's values that a broker keeps outside its logs, by the code that must report them."""
    fs = OsFileSystem()
    tails = [tail for tail in find_tails(fs, str(node.data)) if tail.topic == topic and not tail.acknowledged]
    directories = {
        codes.RECORDS_SET_ASIDE: [tail.path for tail in tails],
        codes.QUARANTINED: {str(file.parent) for file in node.data.glob(f"quarantine/*/{topic}*/*.log")},
    }
    return {
        code: {
            bytes(record.value)
            for path in paths
            for segment in offline.find_segments(fs, path)
            for batch in offline.iter_batches(fs, segment)
            for record in offline.iter_records(batch)
        }
        for code, paths in directories.items()
    }


async def _served_values(context, tps):
    async with (
        flyq.connect(context.cluster.bootstrap) as client,
        client.consumer(tps[0].topic, auto_offset_reset="earliest") as consumer,
    ):
        return {record.value for record in await read_to_end(consumer, tps, RECOVERY_SECONDS)}


async def _check(context, step, tps, acknowledged, *, must_serve):
    """Check the invariant. Every value was on at least two disks, so one of them still held it after the revert."""
    await context.wait_until_healthy()
    acknowledged = acknowledged | await _write(context, tps, "new")  # These make followers truncate what conflicts.
    await context.wait_until_healthy()
    missing = acknowledged - await asyncio.wait_for(repeated(partial(_served_values, context, tps)), RECOVERY_SECONDS)
    context.log(text := f"{len(missing)} of {len(acknowledged)} acknowledged records are not served")
    if missing and must_serve:
        context.violation(f"{step}: {text}: {sorted(missing)[:5]}")
    erased = set(missing)
    for node in context.cluster.brokers.values():
        for code, values in _kept_values(node, tps[0].topic).items():
            if values & missing:
                erased -= values
                context.log(f"{node!r} keeps {len(values & missing)} of them as {code}")
                await reports.expect_shown(context, step, node, reports.about_code(node.node_id, code))
    if erased:
        context.violation(f"{step}: {len(erased)} acknowledged records were erased: {sorted(erased)[:5]}")
    if not context.violations:  # Otherwise keep the data as the violation left it.
        await _acknowledge_tails(context, step)
        await delete_topic(context, tps)


async def _acknowledge_tails(context, step):
    fs = OsFileSystem()
    for node in context.cluster.brokers.values():
        tails = [tail for tail in find_tails(fs, str(node.data)) if not tail.acknowledged]
        for tail in tails:
            acknowledge_tail(fs, tail)
        if tails:
            await reports.expect_cleared(context, step, node, reports.about_code(node.node_id, codes.RECORDS_SET_ASIDE))


FAULTS = {"reverted-disk": revert_one}
QUIET = {"reverted-in-outage": revert_in_outage, "reverted-with-stale": revert_with_stale}
"""The workloads' checks allow no record to be set aside."""
