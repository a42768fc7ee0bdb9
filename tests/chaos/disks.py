"""Disk faults. Slow and failing calls work anywhere; full disks, read-only disks and power cuts need loop devices."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from tests.chaos.field import Field, NoEffect, log_tail
from tests.chaos.nemesis import Step
from tests.support.cluster import Node
from tests.support.loop_disk import LoopDisk

_END_SECONDS = 60.0


async def _ordered(field: Field, node: Node, what: str) -> None:
    """Inject a disk fault and wait until it has taken effect once."""
    seen = node.disk_file.with_name(f"{node.disk_file.name}.seen")
    seen.unlink(missing_ok=True)
    node.order_disk(what)
    await field.seen(seen.exists, what)


async def slow_flushes(field: Field, step: Step) -> None:
    """Each fsync takes up to 0.6 s."""
    draw = step.random()
    node = draw.choice(field.nodes)
    try:
        await _ordered(field, node, f"slow {draw.uniform(0.05, 0.6):.2f}")
        await asyncio.sleep(2 * step.hold)
    finally:
        node.order_disk()


async def _broken(field: Field, node: Node, what: str) -> None:
    """Inject an I/O error, after which the broker must exit at once with code 1 (S3)."""
    try:
        await node.ready()
        node.wanted = False
        await _ordered(field, node, what)
        try:
            code = await node.gone(_END_SECONDS)
        except TimeoutError:
            field.violation(f"{node!r} lives on after a disk that said {what!r}")
            await node.kill()
        else:
            if code != 1:
                field.violation(f"{node!r} ended with {code} after a disk that said {what!r}: {log_tail(node)}")
    finally:
        node.order_disk()
        await field.mend()


async def failing_flush(field: Field, step: Step) -> None:
    """fsync fails with EIO."""
    await _broken(field, step.random().choice(field.nodes), f"sync {errno.EIO}")


async def failing_write(field: Field, step: Step) -> None:
    """A write fails with EIO."""
    await _broken(field, step.random().choice(field.nodes), f"write {errno.EIO}")


async def no_space(field: Field, step: Step) -> None:
    """Appends fail with ENOSPC for a while, although the disk reports free space."""
    node = step.random().choice(field.nodes)
    await node.ready()
    try:
        await _ordered(field, node, f"write {errno.ENOSPC}")
        await asyncio.sleep(step.hold)
    finally:
        node.order_disk()


# -- loop device faults -----------------------------------------------------------------------------------


def _fill(ballast: Path) -> int:
    """Grow the file until the disk is full, and return its size."""
    fd = os.open(ballast, os.O_WRONLY | os.O_CREAT)
    try:
        taken, size = os.fstat(fd).st_size, 1 << 30
        while size >= 4096:
            try:
                os.posix_fallocate(fd, taken, size)
                taken += size
            except OSError:
                size //= 2
        return taken
    finally:
        os.close(fd)


@contextlib.asynccontextmanager
async def filled(disk: LoopDisk) -> AsyncIterator[Callable[[], int]]:
    """Take all free space. Yields a blocking function that also takes what has been freed since."""
    ballast = disk.directory / "ballast-of-chaos"
    try:
        taken = await asyncio.to_thread(_fill, ballast)
        if not taken or os.statvfs(disk.directory).f_bavail > 1024:
            raise NoEffect("there is room left")
        yield lambda: _fill(ballast)
    finally:
        ballast.unlink(missing_ok=True)


async def disk_full(field: Field, step: Step) -> None:
    """Fill the disk completely, then free the space again."""
    async with filled(field.ground.disks[step.random().choice(field.nodes).node_id]):
        await asyncio.sleep(2 * step.hold)


async def make_read_only(field: Field, node: Node) -> None:
    """Abort the file system, as the kernel does after an error. `power_on` undoes it."""
    disk = field.ground.disks[node.node_id]
    await node.ready()
    node.wanted = False
    disk.remount("abort")
    try:
        (disk.directory / "probe").touch()
    except OSError as error:
        field.say(f"{node!r}: {error}")
    else:
        raise NoEffect("it can still be written")


async def read_only(field: Field, step: Step) -> None:
    """The file system aborts and becomes read-only while the broker is writing."""
    node = step.random().choice(field.nodes)
    await make_read_only(field, node)
    with contextlib.suppress(TimeoutError):  # An idle broker survives, and is killed below.
        await node.gone(step.hold * 4)
    await power_on(field, [node])


async def power_on(field: Field, nodes: list[Node]) -> None:
    """Kill the brokers that still run, remount their disks and restart them."""
    for node in nodes:
        if node.running:
            await node.kill()
        node.wanted = False
    for node in nodes:
        await asyncio.to_thread(_mount_again, field.ground.disks[node.node_id])
    for node in nodes:
        await node.launch()


def _mount_again(disk: LoopDisk) -> None:
    disk.cut_power()
    disk.unmount()
    assert not os.path.ismount(disk.directory), f"{disk.directory} is still in use"
    disk.mount()


async def cut_power(field: Field, nodes: list[Node], step: Step) -> None:
    """Cut the power of these brokers, which lose their unflushed data, then restart them."""
    for node in nodes:
        node.wanted = False
        field.ground.disks[node.node_id].cut_power()
    try:
        (field.ground.disks[nodes[0].node_id].directory / "probe").touch()
    except OSError:
        await asyncio.gather(*(node.kill() for node in nodes if node.running))
        await asyncio.sleep(step.hold / 2)
        await power_on(field, nodes)
    else:
        raise NoEffect("the disk still works")


async def power_cut(field: Field, step: Step) -> None:
    """Cut the power of one broker."""
    await cut_power(field, [step.random().choice(field.nodes)], step)


async def power_cut_all(field: Field, step: Step) -> None:
    """Cut the power of all brokers at once."""
    await cut_power(field, field.nodes, step)


FAULTS = {
    "slow-flushes": slow_flushes,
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
