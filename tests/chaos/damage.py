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

from flyq.storage.journal.file import JOURNAL_FILE
from flyq.storage.journal.format import BLOCK, decode_journal
from tests.chaos.context import FaultContext, NoEffect
from tests.chaos.disks import remount
from tests.chaos.schedule import Step
from tests.chaos.transactions.journal import OUTPUT
from tests.support.clusters.cluster import Node

TOPICS = ("exact", "plain", "quick", OUTPUT)
_START_SECONDS = 60.0


def flip_bit(file: Path, rng: random.Random) -> str:
    """Flip one random bit."""
    position = rng.randrange(file.stat().st_size)
    with file.open("r+b") as stream:
        stream.seek(position)
        byte = stream.read(1)[0]
        stream.seek(position)
        stream.write(bytes([byte ^ 1 << rng.randrange(8)]))
    return f"flipped a bit of byte {position}"


def truncate(file: Path, rng: random.Random) -> str:
    """Truncate the file by up to half its size."""
    size = file.stat().st_size
    new_size = size - rng.randrange(1, size // 2 + 2)
    with file.open("r+b") as stream:
        stream.truncate(max(new_size, 0))
    return f"truncated from {size} to {new_size} bytes"


def zero_block(file: Path, rng: random.Random) -> str:
    """Zero up to 4096 bytes at a random position."""
    size = file.stat().st_size
    position = rng.randrange(size)
    length = min(4096, size - position)
    with file.open("r+b") as stream:
        stream.seek(position)
        stream.write(bytes(length))
    return f"zeroed {length} bytes at {position}"


CORRUPTIONS: tuple[Callable[[Path, random.Random], str], ...] = (flip_bit, truncate, zero_block)


def corrupt_file(
    files: list[Path], rng: random.Random, corruption: Callable[[Path, random.Random], str] | None = None
) -> str:
    """Corrupt one of `files` and describe the change. Raises `NoEffect` if all are empty or nothing changed."""
    non_empty = sorted(file for file in files if file.is_file() and file.stat().st_size)
    if not non_empty:
        raise NoEffect("no such file, or all are empty")
    file = rng.choice(non_empty)
    before = file.read_bytes()
    description = (corruption or rng.choice(CORRUPTIONS))(file, rng)
    if file.read_bytes() == before:
        raise NoEffect(f"{file} is unchanged")
    return f"{file}: {description}"


async def _directories(context: FaultContext) -> list[Path]:
    """Return the directories of the partitions whose preferred leader is the corruption target.

    The target is finally elected and these partitions are read in full, so no corruption goes unnoticed. A replica that
    is never read is only checked once a week.
    """
    corruption_target = context.corruption_target
    found = await context.cluster.partitions()
    return [
        corruption_target.data / str(tp)
        for tp, state in found.items()
        if tp.topic in TOPICS and state.replicas[0] == corruption_target.node_id
    ]


async def _corrupt_while_down(context: FaultContext, step: Step, *patterns: str) -> None:
    """Kill or stop the broker, corrupt a partition file that matches one of `patterns`, and restart the broker."""
    await context.wait_until_healthy()
    directories = await _directories(context)
    await _corrupt_and_restart(
        context, step, lambda: [file for directory in directories for p in patterns for file in directory.glob(p)]
    )


async def _corrupt_and_restart(context: FaultContext, step: Step, find: Callable[[], list[Path]]) -> None:
    rng, node = step.random(), context.corruption_target
    await (node.kill() if rng.random() < 0.7 else node.stop())
    try:
        context.log(f"corrupted {corrupt_file(find(), rng)}")
    finally:
        await node.launch()
    await _ensure_started(context, node)


async def _ensure_started(context: FaultContext, node: Node) -> None:
    """Wait until the broker is ready. If it refuses to start, check its error message and apply the suggested repair.

    See docs/internals/raft.md and docs/reference/file-formats.md.
    """
    waiting = asyncio.ensure_future(node.wait_for_exit(_START_SECONDS))
    node.expect_running = False
    try:
        await context.wait_for_effect(
            lambda: _ready_or_exited(node), f"{node!r} has started or refused", _START_SECONDS
        )
    finally:
        waiting.cancel()
    if node.running:
        node.expect_running = True
        return
    error_line = node.log.read_text().splitlines()[-1]  # earlier lines may be from an earlier failed start
    if not re.match(r"flyq: error: .*/data/\S+ .*(damaged|missing|is too short)", error_line):
        context.violation(f"{node!r} refused to start without saying what is damaged: {error_line}")
    context.log(f"{node!r} refused: {error_line}")
    if "manifest.rebuild" in error_line:
        (node.data / "manifest.rebuild").touch()
    else:
        if "/data/raft away" not in error_line:
            context.violation(f"{node!r} refused to start without saying how to repair it: {error_line}")
        shutil.rmtree(node.data / "raft")
    sync_directory(node.data)
    await node.launch()


def sync_directory(directory: Path) -> None:
    """Sync the directory, so that a later power cut does not undo the repair."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


async def _ready_or_exited(node: Node) -> bool:
    return not node.running or await node._is_ready()


async def segment(context: FaultContext, step: Step) -> None:
    """Corrupt a log segment while the broker is down."""
    await _corrupt_while_down(context, step, "*.log")


async def segment_in_use(context: FaultContext, step: Step) -> None:
    """Flip a bit in a log segment while the broker runs."""
    await context.wait_until_healthy()
    files = [file for directory in await _directories(context) for file in directory.glob("*.log")]
    context.log(f"corrupted {corrupt_file(files, step.random(), flip_bit)}")


async def torn_tail(context: FaultContext, step: Step) -> None:
    """Drop the last bytes of every segment, as a disk that ignores flushes would."""
    rng = step.random()
    await context.wait_until_healthy()
    node, directories = context.corruption_target, await _directories(context)
    await node.kill()
    torn = 0
    try:
        for file in [file for directory in directories for file in directory.glob("*.log")]:
            if size := file.stat().st_size:
                with file.open("r+b") as stream:
                    stream.truncate(max(size - rng.randrange(1, 200), 0))
                torn += 1
        if not torn:
            raise NoEffect("all logs are empty")
    finally:
        await node.launch()
    await _ensure_started(context, node)


async def index(context: FaultContext, step: Step) -> None:
    """Corrupt an offset or time index."""
    await _corrupt_while_down(context, step, "*.index", "*.timeindex")


async def partition_state(context: FaultContext, step: Step) -> None:
    """Corrupt one of a partition's state files."""
    await _corrupt_while_down(context, step, "log.state", "leader-epochs", "*.psnap", "*.txn", "*.meta")


async def checkpoint(context: FaultContext, step: Step) -> None:
    """Corrupt one of the data directory's files that list partitions and record the last shutdown."""
    names = ("checkpoint", "manifest", "clean-shutdown", "unflushed")
    await context.wait_until_healthy()
    await _corrupt_and_restart(context, step, lambda: [context.corruption_target.data / name for name in names])


async def consensus(context: FaultContext, step: Step) -> None:
    """Corrupt the Raft journal, snapshot, term file or marker."""
    await context.wait_until_healthy()
    await _corrupt_and_restart(context, step, lambda: _raft_files(context.corruption_target.data / "raft"))


def _raft_files(directory: Path) -> list[Path]:
    """Return the files, after shortening the zeros at the journal's end, so that most damage hits its entries."""
    journal = directory / "journal"
    data = journal.read_bytes()
    os.truncate(journal, min(len(data), len(data.rstrip(b"\0")) + BLOCK))
    return [*directory.iterdir()]


def damage_journal(file: Path, rng: random.Random) -> str:
    """Damage the journal. Most of it is padding, so bits and blocks are chosen among the used ones."""
    data = bytearray(file.read_bytes())
    position = rng.choice([at for at in range(0, len(data), BLOCK) if any(data[at : at + 32])])
    how = rng.choice(("flipped a bit", "flipped a bit", "zeroed the block", "truncated", "removed"))
    if how == "removed":
        file.unlink()
        return how
    if how == "flipped a bit":
        data[position + rng.randrange(len(data[position : position + BLOCK].rstrip(b"\0")))] ^= 1 << rng.randrange(8)
    elif how == "zeroed the block":
        data[position : position + BLOCK] = bytes(BLOCK)
    else:
        del data[position:]
    file.write_bytes(data)
    return f"{how} at {position}"


async def journal(context: FaultContext, step: Step) -> None:
    """Damage the append journal after a kill or, on a loop disk, a power cut. A loss must be reported (S13)."""
    node = context.corruption_target
    file = node.data / JOURNAL_FILE
    await context.wait_until_healthy()
    await context.wait_for_effect(file.exists, f"{node!r} has an append journal")
    await asyncio.sleep(step.hold / 2)
    await node.kill()
    try:
        if disk := context.env.disks.get(node.node_id):
            await asyncio.to_thread(remount, disk)
        if not file.exists():
            raise NoEffect("the journal was just removed")
        context.log(f"corrupted {file}: {damage_journal(file, step.random())}")
        loss = decode_journal(file.read_bytes()).damage if file.exists() else "is missing"
        logged = node.log.stat().st_size
    finally:
        await node.launch()
    await _ensure_started(context, node)
    if loss and f"{JOURNAL_FILE} {loss}".encode() not in node.log.read_bytes()[logged:]:
        context.violation(f"{node!r} did not report that its journal {loss}")


async def new_disk(context: FaultContext, step: Step) -> None:
    """Restart the broker with an empty disk."""
    await context.wait_until_healthy()
    await context.corruption_target.kill()
    context.corruption_target.wipe()
    await context.corruption_target.launch()


FAULTS = {
    "damaged-segment": segment,
    "damaged-segment-in-use": segment_in_use,
    "torn-tails": torn_tail,
    "damaged-index": index,
    "damaged-partition-state": partition_state,
    "damaged-checkpoint": checkpoint,
    "damaged-consensus": consensus,
    "damaged-journal": journal,
    "new-disk": new_disk,
}
