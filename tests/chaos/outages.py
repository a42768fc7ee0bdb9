"""Faults that impair one broker for a long time. Service and reports are checked while the fault lasts.

Each impairment is an async context manager. It raises `NoEffect`, on entry or on exit, if it was not observed.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import time
from functools import partial

import flyq
from flyq.health import codes
from flyq.model.errors import TopicExists, UnknownTopic
from flyq.storage.journal.file import JOURNAL_FILE
from tests.chaos import disks, links, reports
from tests.chaos.context import RECOVERY_SECONDS, NoEffect
from tests.chaos.quiet import expect_idle
from tests.chaos.service import open_probe, repeated

SLOW_FLUSH_SECONDS = 5.0
SLOW_READ_SECONDS = 5.0
QUEUED_FLUSH_SECONDS = 0.4
"""Too short to be a stall by itself."""
QUEUED_PARTITIONS = 120
_ROUND_PAUSE_SECONDS = 1.0


@contextlib.asynccontextmanager
async def dead(context, node):
    """kill -9 a broker, without a restart."""
    await node.kill()
    yield


@contextlib.asynccontextmanager
async def injected(fault, context, node):
    """Apply a fault of `Node.inject_disk_fault`."""
    marker = node.disk_file.with_name(f"{node.disk_file.name}.seen")
    marker.unlink(missing_ok=True)
    node.inject_disk_fault(fault)
    try:
        yield
    finally:
        node.inject_disk_fault()
    if not marker.exists():
        raise NoEffect(f"{node!r} did not write")


def slow(context, node):
    """Each fsync takes 5 s."""
    return injected(f"slow {SLOW_FLUSH_SECONDS}", context, node)


def hung(context, node):
    """Each fsync blocks until the fault ends."""
    return injected("hang", context, node)


def disk_quota(context, node):
    """Writes fail with EDQUOT."""
    return injected(f"write {errno.EDQUOT}", context, node)


@contextlib.asynccontextmanager
async def _extra_topic(context, name, partitions):
    """Yield a coroutine function that writes a value to each partition of a temporary topic."""
    async with flyq.connect(context.cluster.bootstrap, client_id="probe") as client:
        await repeated(lambda: client.admin.create_topics({name: {"num_partitions": partitions}}), TopicExists)
        try:
            async with client.producer() as producer:

                async def write(value):
                    sends = [partial(producer.send_and_wait, name, value, partition=n) for n in range(partitions)]
                    await asyncio.gather(*map(repeated, sends))

                yield write
        finally:
            async with asyncio.timeout(RECOVERY_SECONDS):
                await repeated(lambda: client.admin.delete_topics([name]), UnknownTopic)


@contextlib.asynccontextmanager
async def slow_reads(context, node):
    """Consumers replay a topic of which every broker leads a part, and one broker reads slowly."""
    async with _extra_topic(context, "replayed", 2 * len(context.cluster.brokers)) as write:
        await write(os.urandom(20_000))
        async with disks.reading_slowly(context, node, SLOW_READ_SECONDS, "replayed"):
            yield


def _check_of_queued_flushes(context, node):
    """Moderately slow flushes are a stall only if writes wait for a thread (B6), which depends on the journal."""
    size = context.cluster.settings.get("FLYQ_STORAGE__JOURNAL_BYTES")
    if size == "0":
        return None
    if size is None and (node.data / JOURNAL_FILE).exists():
        return reports.expect_absent  # one flush serves all partitions
    return reports.expect_agreement  # logs sync their own files while the journal is full or not yet created (S10)


@contextlib.asynccontextmanager
async def flush_queue(context, node):
    """Flushes are moderately slow, and many partitions need one at the same time.

    Yields a `check_stall`.
    """
    async with _extra_topic(context, "wide", QUEUED_PARTITIONS) as write:

        async def keep_writing():
            while True:
                await write(b"x")
                await asyncio.sleep(_ROUND_PAUSE_SECONDS)

        await write(b"x")
        writer = asyncio.create_task(keep_writing())
        try:
            # `expect_absent` must see a demotion.
            async with context.marks_kept, injected(f"slow {QUEUED_FLUSH_SECONDS}", context, node):
                yield _check_of_queued_flushes(context, node)
        finally:
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)


@contextlib.asynccontextmanager
async def full(context, node):
    """Another program takes all free space, including what the broker frees later."""
    async with disks.filled(context.env.disks[node.node_id]) as refill:

        async def keep_full():
            while not done.is_set():
                await asyncio.to_thread(refill)
                await asyncio.sleep(0.5)

        done = asyncio.Event()
        task = asyncio.create_task(keep_full())
        try:
            yield
        finally:
            done.set()
            await task


@contextlib.asynccontextmanager
async def no_inodes(context, node):
    """Another program takes all free inodes, while most of the disk's space stays free."""
    directory = context.env.disks[node.node_id].directory / "chaos-inodes"
    try:
        await asyncio.to_thread(disks.use_all_inodes, directory)
        yield
    finally:
        await asyncio.to_thread(shutil.rmtree, directory)


@contextlib.asynccontextmanager
async def read_only(context, node):
    """The file system becomes read-only. The broker exits at its next write, and is not restarted."""
    await disks.make_read_only(context, node)
    yield
    await disks.power_on(context, [node])


@contextlib.asynccontextmanager
async def frozen(context, node):
    """Every change to the file system blocks in the kernel."""
    disk = context.env.disks[node.node_id]
    with disk.frozen():
        write = asyncio.ensure_future(asyncio.to_thread((disk.directory / "probe").touch))
        yield
        blocked = not write.done()
    await write
    if not blocked:
        raise NoEffect("a write did not block")


async def choose_broker(context, step, probe, *, excluded_hosts=()):
    """The controller in half of the steps. Otherwise another voter, if possible one that coordinates a probe group."""
    rng, controller = step.random(), await context.cluster.raft_leader()
    others = [node for node in context.cluster.others(controller) if node.host not in excluded_hosts]
    coordinators = [node for node in others if node.node_id in probe.groups]
    takes_controller = (rng.random() < 0.5 and controller.host not in excluded_hosts) or not others
    node = controller if takes_controller else rng.choice(coordinators or others)
    roles = ["controller"] * (node is controller) + ["coordinator"] * (node.node_id in probe.groups)
    context.log(f"impairing {node!r}: {', '.join(roles) or 'replica'}")
    return node


async def _check_service(context, step, probe, node, *, quiet, shown_by=None, check_stall=None):
    """Check service until the reports have been checked and the fault has been held long enough.

    The reports must show the fault, unless the impairment gives its own `check_stall`.
    """
    end = time.monotonic() + context.limits.hold
    if quiet:
        await asyncio.sleep(min(2 * step.hold, context.limits.hold))
    late = await probe.run_round(context.limits.service)
    healthy_node = context.cluster.others(node)[0]
    shown_by = shown_by or reports.about_broker(node.node_id)
    if check_stall:
        stall = reports.about_code(node.node_id, codes.DISK_STALLED)
        expected = check_stall(context, step, healthy_node, stall, until=end)
    else:
        expected = reports.expect_shown(context, step, healthy_node, shown_by)
    shown = asyncio.create_task(expected)
    try:
        if quiet:
            await shown
            await expect_idle(context, f"{step}, during the fault")
            await asyncio.sleep(max(end - time.monotonic(), 0))
            late = late or await probe.run_round(context.limits.service)
        while not late and (time.monotonic() < end or not shown.done()):
            await asyncio.sleep(_ROUND_PAUSE_SECONDS)
            late = await probe.run_round(context.limits.service)
        for text in late:
            context.violation(f"{step}: no service: {text}")
        await shown
    finally:
        shown.cancel()
    context.log(f"the slowest of {probe.rounds - 1} rounds of service took {probe.slowest:.1f} s")


async def outage(impair, context, step, *, quiet=False):
    """Impair one broker of a healthy cluster. If `quiet`, nothing is written before the fault or between two rounds."""
    await context.wait_until_healthy()
    async with open_probe(context.cluster, RECOVERY_SECONDS) as probe:
        node = await choose_broker(context, step, probe)
        async with impair(context, node) as check_stall:
            await _check_service(context, step, probe, node, quiet=quiet, check_stall=check_stall)
        await context.wait_until_healthy()
        await reports.expect_cleared(context, step, node)


async def link_fault(impair, context, step, *, pair):
    """Impair one broker's links to one other broker, or to all. Service must continue, and the reports show a link."""
    await context.wait_until_healthy()
    async with open_probe(context.cluster, RECOVERY_SECONDS) as probe:
        node, rng = await choose_broker(context, step, probe), step.random()
        rng.random()  # The first number chose the broker.
        chosen = links.choose(context, node, rng, pair=pair)
        async with impair(context, chosen) as expected:
            shown_by = partial(chosen.is_shown_by, codes=expected)
            await _check_service(context, step, probe, node, quiet=False, shown_by=shown_by)
        await context.wait_until_healthy()
        await reports.expect_cleared(context, step, node)


async def port_cut(context, step):
    """Cut one broker's replication or Raft port from all other brokers, in one direction or both."""
    await link_fault(links.cut, context, step, pair=False)


async def link_cut(context, step):
    """Cut the replication port, the Raft port or both between two brokers, in one direction or both."""
    await link_fault(links.cut, context, step, pair=True)


async def link_delay(context, step):
    """Delay one broker's replication packets, Raft packets or both to another broker by 0.4 s."""
    await link_fault(links.delay, context, step, pair=True)


_UNPRIVILEGED = {
    "dead": dead,
    "slow": slow,
    "hung": hung,
    "disk-quota": disk_quota,
    "slow-reads": slow_reads,
    "flush-queue": flush_queue,
}
_PRIVILEGED = {"full": full, "no-inodes": no_inodes, "read-only": read_only, "frozen": frozen}

FAULTS = {f"held-{name}": partial(outage, impair) for name, impair in _UNPRIVILEGED.items()}
PRIVILEGED = {f"held-{name}": partial(outage, impair) for name, impair in _PRIVILEGED.items()}
PRIVILEGED |= {"held-port-cut": port_cut, "held-link-cut": link_cut, "held-link-delay": link_delay}
QUIET = {f"quiet-{name}": partial(outage, _UNPRIVILEGED[name], quiet=True) for name in ("dead", "hung")}
QUIET_PRIVILEGED = {f"quiet-{name}": partial(outage, _PRIVILEGED[name], quiet=True) for name in ("full", "frozen")}
