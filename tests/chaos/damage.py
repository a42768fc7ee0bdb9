"""Faults that corrupt one designated broker: flipped bits, torn writes, emptied files, a replaced disk.

Each fault starts with every replica in sync, so both other brokers have the damaged data intact.
"""

from __future__ import annotations

import asyncio
import os
import random
import re
import shutil
from collections.abc import Callable
from pathlib import Path

from tests.chaos.field import Field, NoEffect
from tests.chaos.nemesis import Step
from tests.support.cluster import Node

_TOPICS = ("exact", "plain", "quick")
_START_SECONDS = 60.0


def flip(file: Path, draw: random.Random) -> str:
    """Flip one random bit."""
    at = draw.randrange(file.stat().st_size)
    with file.open("r+b") as disk:
        disk.seek(at)
        byte = disk.read(1)[0]
        disk.seek(at)
        disk.write(bytes([byte ^ 1 << draw.randrange(8)]))
    return f"a bit of byte {at}"


def cut(file: Path, draw: random.Random) -> str:
    """Truncate the file by up to half its size."""
    size = file.stat().st_size
    left = size - draw.randrange(1, size // 2 + 2)
    with file.open("r+b") as disk:
        disk.truncate(max(left, 0))
    return f"what came after byte {left} of {size}"


def zero(file: Path, draw: random.Random) -> str:
    """Zero up to 4096 bytes at a random position."""
    size = file.stat().st_size
    at = draw.randrange(size)
    length = min(4096, size - at)
    with file.open("r+b") as disk:
        disk.seek(at)
        disk.write(bytes(length))
    return f"{length} bytes from {at}, now zero"


HOW: tuple[Callable[[Path, random.Random], str], ...] = (flip, cut, zero)


def harm(files: list[Path], draw: random.Random, how: Callable[[Path, random.Random], str] | None = None) -> str:
    """Corrupt one of `files` and describe the change. Raises `NoEffect` if all are empty or nothing changed."""
    full = sorted(file for file in files if file.is_file() and file.stat().st_size)
    if not full:
        raise NoEffect("there is no such file")
    file = draw.choice(full)
    before = file.read_bytes()
    what = (how or draw.choice(HOW))(file, draw)
    if file.read_bytes() == before:
        raise NoEffect(f"{file} is as it was")
    return f"{file}: {what}"


async def _directories(field: Field) -> list[Path]:
    """Return the directories of the partitions whose preferred leader is the corruption target.

    The target is finally elected and these partitions are read in full, so no corruption goes unnoticed. A replica that
    is never read is only checked once a week.
    """
    weak = field.weak
    found = await field.cluster.partitions()
    return [
        weak.data / str(tp) for tp, state in found.items() if tp.topic in _TOPICS and state.replicas[0] == weak.node_id
    ]


async def _while_down(field: Field, step: Step, *patterns: str) -> None:
    """Kill or stop the broker, corrupt a partition file that matches one of `patterns`, and restart the broker."""
    await field.calm()
    directories = await _directories(field)
    await _harmed(
        field, step, lambda: [file for directory in directories for p in patterns for file in directory.glob(p)]
    )


async def _harmed(field: Field, step: Step, find: Callable[[], list[Path]]) -> None:
    draw, node = step.random(), field.weak
    await (node.kill() if draw.random() < 0.7 else node.stop())
    try:
        field.say(f"harmed {harm(find(), draw)}")
    finally:
        await node.launch()
    await _starts(field, node)


async def _starts(field: Field, node: Node) -> None:
    """Wait until the broker is ready. If it refuses to start, check its error message and apply the suggested repair.

    See docs/internals/raft.md and docs/reference/file-formats.md.
    """
    waiting = asyncio.ensure_future(node.gone(_START_SECONDS))
    node.wanted = False
    try:
        await field.seen(lambda: _ready_or_ended(node), f"{node!r} has started or refused", _START_SECONDS)
    finally:
        waiting.cancel()
    if node.running:
        node.wanted = True
        return
    told = node.log.read_text().splitlines()[-1]  # earlier lines may be from an earlier failed start
    if not re.match(r"flyq: error: .*/data/\S+ .*(damaged|missing|is too short)", told):
        field.violation(f"{node!r} refused to start without saying what is damaged: {told}")
    field.say(f"{node!r} refused: {told}")
    if "manifest.rebuild" in told:
        (node.data / "manifest.rebuild").touch()
    else:
        if "/data/raft away" not in told:
            field.violation(f"{node!r} refused to start without saying how to repair it: {told}")
        shutil.rmtree(node.data / "raft")
    make_durable(node.data)
    await node.launch()


def make_durable(directory: Path) -> None:
    """Sync the directory, so that a later power cut does not undo the repair."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


async def _ready_or_ended(node: Node) -> bool:
    return not node.running or await node._is_ready()


async def segment(field: Field, step: Step) -> None:
    """Corrupt a log segment while the broker is down."""
    await _while_down(field, step, "*.log")


async def segment_in_use(field: Field, step: Step) -> None:
    """Flip a bit in a log segment while the broker runs."""
    await field.calm()
    files = [file for directory in await _directories(field) for file in directory.glob("*.log")]
    field.say(f"harmed {harm(files, step.random(), flip)}")


async def torn_tail(field: Field, step: Step) -> None:
    """Drop the last bytes of every segment, as a disk that ignores flushes would."""
    draw = step.random()
    await field.calm()
    node, directories = field.weak, await _directories(field)
    await node.kill()
    torn = 0
    try:
        for file in [file for directory in directories for file in directory.glob("*.log")]:
            if size := file.stat().st_size:
                with file.open("r+b") as disk:
                    disk.truncate(max(size - draw.randrange(1, 200), 0))
                torn += 1
        if not torn:
            raise NoEffect("all logs are empty")
    finally:
        await node.launch()
    await _starts(field, node)


async def index(field: Field, step: Step) -> None:
    """Corrupt an offset or time index."""
    await _while_down(field, step, "*.index", "*.timeindex")


async def partition_state(field: Field, step: Step) -> None:
    """Corrupt one of a partition's state files."""
    await _while_down(field, step, "log.state", "leader-epochs", "*.psnap", "*.meta")


async def checkpoint(field: Field, step: Step) -> None:
    """Corrupt one of the data directory's files that list partitions and record the last shutdown."""
    names = ("checkpoint", "manifest", "clean-shutdown", "unflushed")
    await field.calm()
    await _harmed(field, step, lambda: [field.weak.data / name for name in names])


async def consensus(field: Field, step: Step) -> None:
    """Corrupt the Raft journal, snapshot, term file or marker."""
    await field.calm()
    await _harmed(field, step, lambda: [*(field.weak.data / "raft").iterdir()])


async def new_disk(field: Field, step: Step) -> None:
    """Restart the broker with an empty disk."""
    await field.calm()
    await field.weak.kill()
    field.weak.wipe()
    await field.weak.launch()


FAULTS = {
    "damaged-segment": segment,
    "damaged-segment-in-use": segment_in_use,
    "torn-tails": torn_tail,
    "damaged-index": index,
    "damaged-partition-state": partition_state,
    "damaged-checkpoint": checkpoint,
    "damaged-consensus": consensus,
    "new-disk": new_disk,
}
