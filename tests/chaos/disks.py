"""Disk faults. Slow and failing calls work anywhere; full disks, read-only disks and power cuts need loop devices."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import flyq
from flyq.model.errors import FlyqError
from flyq.storage.journal.file import JOURNAL_FILE
from tests.chaos.context import FaultContext, NoEffect, log_tail
from tests.chaos.schedule import Step
from tests.support.clusters.cluster import Node
from tests.support.storage.loop_disk import LoopDisk

_EXIT_SECONDS = 60.0
_REPLAYING_READERS = 8


async def _inject_and_wait(context: FaultContext, node: Node, fault: str) -> None:
    """Inject a disk fault and wait until it has taken effect once."""
    marker = node.disk_file.with_name(f"{node.disk_file.name}.seen")
    marker.unlink(missing_ok=True)
    node.inject_disk_fault(fault)
    await context.wait_for_effect(marker.exists, fault)


async def slow_flushes(context: FaultContext, step: Step) -> None:
    """Each fsync takes up to 0.6 s."""
    rng = step.random()
    node = rng.choice(context.nodes)
    try:
        await _inject_and_wait(context, node, f"slow {rng.uniform(0.05, 0.6):.2f}")
        await asyncio.sleep(2 * step.hold)
    finally:
        node.inject_disk_fault()


async def _replay(context: FaultContext, topic: str) -> None:
    """Read the start of a topic again and again, until cancelled."""
    while True:
        with contextlib.suppress(FlyqError):
            async with (
                flyq.connect(context.cluster.bootstrap, client_id="replay", close_timeout_ms=100) as client,
                client.consumer(topic, auto_offset_reset="earliest", max_partition_fetch_bytes=4096) as consumer,
            ):
                for _ in range(20):
                    await consumer.getmany(timeout_ms=200)
                    await asyncio.sleep(0.2)
        await asyncio.sleep(0.2)


@contextlib.asynccontextmanager
async def reading_slowly(
    context: FaultContext, node: Node, seconds: float, topic: str = "exact"
) -> AsyncIterator[None]:
    """Each read of older records takes `seconds`, while several consumers replay a topic."""
    readers = [asyncio.create_task(_replay(context, topic)) for _ in range(_REPLAYING_READERS)]
    try:
        await _inject_and_wait(context, node, f"read {seconds:.2f}")
        yield
    finally:
        node.inject_disk_fault()
        for reader in readers:
            reader.cancel()
        await asyncio.gather(*readers, return_exceptions=True)


async def slow_reads(context: FaultContext, step: Step) -> None:
    """Each read of older records takes up to a second."""
    rng = step.random()
    async with reading_slowly(context, rng.choice(context.nodes), rng.uniform(0.05, 1.0)):
        await asyncio.sleep(2 * step.hold)


async def _expect_exit_on_fault(context: FaultContext, node: Node, fault: str) -> None:
    """Inject an I/O error, after which the broker must exit at once with code 1 (S3)."""
    try:
        await node.ready()
        node.expect_running = False
        await _inject_and_wait(context, node, fault)
        try:
            code = await node.wait_for_exit(_EXIT_SECONDS)
        except TimeoutError:
            context.violation(f"{node!r} is still running after disk fault {fault!r}")
            await node.kill()
        else:
            if code != 1:
                context.violation(f"{node!r} exited with {code} after disk fault {fault!r}: {log_tail(node)}")
    finally:
        node.inject_disk_fault()
        await context.restart_stopped_brokers()


async def failing_flush(context: FaultContext, step: Step) -> None:
    """fsync fails with EIO."""
    await _expect_exit_on_fault(context, step.random().choice(context.nodes), f"sync {errno.EIO}")


async def failing_write(context: FaultContext, step: Step) -> None:
    """A write fails with EIO."""
    await _expect_exit_on_fault(context, step.random().choice(context.nodes), f"write {errno.EIO}")


async def no_space(context: FaultContext, step: Step) -> None:
    """Appends fail with ENOSPC for a while, although the disk reports free space."""
    node = step.random().choice(context.nodes)
    await node.ready()
    try:
        await _inject_and_wait(context, node, f"write {errno.ENOSPC}")
        await asyncio.sleep(step.hold)
    finally:
        node.inject_disk_fault()


# -- loop device faults -----------------------------------------------------------------------------------


def _fill(filler: Path) -> int:
    """Grow the file until the disk is full, and return its size."""
    fd = os.open(filler, os.O_WRONLY | os.O_CREAT)
    try:
        allocated, size = os.fstat(fd).st_size, 1 << 30
        while size >= 4096:
            try:
                os.posix_fallocate(fd, allocated, size)
                allocated += size
            except OSError:
                size //= 2
        return allocated
    finally:
        os.close(fd)


def use_all_inodes(directory: Path) -> None:
    """Create the directory, and empty files in it until its file system refuses one."""
    directory.mkdir()
    for number in range(os.statvfs(directory).f_files):
        try:
            (directory / str(number)).touch(exist_ok=False)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return
    raise NoEffect("the disk still has free inodes")


@contextlib.asynccontextmanager
async def filled(disk: LoopDisk) -> AsyncIterator[Callable[[], int]]:
    """Take all free space. Yields a blocking function that also takes what has been freed since."""
    filler = disk.directory / "chaos-filler"
    try:
        allocated = await asyncio.to_thread(_fill, filler)
        if not allocated or os.statvfs(disk.directory).f_bavail > 1024:
            raise NoEffect("the disk still has free space")
        yield lambda: _fill(filler)
    finally:
        filler.unlink(missing_ok=True)


async def disk_full(context: FaultContext, step: Step) -> None:
    """Fill the disk completely, then free the space again."""
    async with filled(context.env.disks[step.random().choice(context.nodes).node_id]):
        await asyncio.sleep(2 * step.hold)


async def make_read_only(context: FaultContext, node: Node) -> None:
    """Abort the file system, as the kernel does after an error. `power_on` undoes it."""
    disk = context.env.disks[node.node_id]
    await node.ready()
    node.expect_running = False
    disk.remount("abort")
    try:
        (disk.directory / "probe").touch()
    except OSError as error:
        context.log(f"{node!r}: {error}")
    else:
        raise NoEffect("the disk is still writable")


async def read_only(context: FaultContext, step: Step) -> None:
    """The file system aborts and becomes read-only while the broker is writing."""
    node = step.random().choice(context.nodes)
    await make_read_only(context, node)
    with contextlib.suppress(TimeoutError):  # An idle broker survives, and is killed below.
        await node.wait_for_exit(step.hold * 4)
    await power_on(context, [node])


async def power_on(context: FaultContext, nodes: list[Node]) -> None:
    """Kill the brokers that still run, remount their disks and restart them."""
    for node in nodes:
        if node.running:
            await node.kill()
        node.expect_running = False
    for node in nodes:
        await asyncio.to_thread(remount, context.env.disks[node.node_id])
    context.log(f"brokers with a journal to replay: {sum((node.data / JOURNAL_FILE).exists() for node in nodes)}")
    for node in nodes:
        await node.launch()


def remount(disk: LoopDisk) -> None:
    """Lose the unflushed data of a disk that no process uses."""
    disk.cut_power()
    disk.unmount()
    assert not disk.is_mounted, f"{disk.directory} is still in use"
    disk.mount()


async def cut_power(context: FaultContext, nodes: list[Node], step: Step) -> None:
    """Cut the power of these brokers, which lose their unflushed data, then restart them."""
    if context.has_sole_replicas:  # A broker that outlived its disk would report the failed reads to its clients.
        for node in nodes:
            node.pause()
    for node in nodes:
        node.expect_running = False
        context.env.disks[node.node_id].cut_power()
    try:
        (context.env.disks[nodes[0].node_id].directory / "probe").touch()
    except OSError:
        await asyncio.gather(*(node.kill() for node in nodes if node.running))
        await asyncio.sleep(step.hold / 2)
        await power_on(context, nodes)
    else:
        raise NoEffect("the disk still works")


async def power_cut(context: FaultContext, step: Step) -> None:
    """Cut the power of one broker."""
    await cut_power(context, [step.random().choice(context.nodes)], step)


async def power_cut_all(context: FaultContext, step: Step) -> None:
    """Cut the power of all brokers at once."""
    await cut_power(context, context.nodes, step)


FAULTS = {
    "slow-flushes": slow_flushes,
    "slow-reads": slow_reads,
    "failing-flush": failing_flush,
    "failing-write": failing_write,
    "no-space": no_space,
}
PRIVILEGED = {
    "disk-full": disk_full,
    "read-only": read_only,
    "power-cut": power_cut,
    "power-cut-all": power_cut_all,
}
