"""Process faults: kills, pauses, stalls, graceful restarts and clock jumps. Needs no privileges."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.chaos.context import FaultContext, NoEffect, log_tail
from tests.chaos.schedule import Step
from tests.support.clusters.cluster import Node
from tests.support.commands import CHECKOUT, environment

JUMPS = (-86_400.0, -3600.0, -5.0, 5.0, 3600.0, 86_400.0)


async def _kill(nodes: Sequence[Node], step: Step) -> None:
    """Kill the brokers at the same time, and restart them after `step.hold`."""
    await asyncio.gather(*(node.kill() for node in nodes))
    await asyncio.sleep(step.hold)
    for node in nodes:
        await node.launch()


async def kill_one(context: FaultContext, step: Step) -> None:
    """kill -9 a random broker."""
    await _kill([step.random().choice(context.nodes)], step)


async def kill_raft_leader(context: FaultContext, step: Step) -> None:
    """kill -9 the controller."""
    await _kill([await context.cluster.raft_leader()], step)


async def kill_partition_leader(context: FaultContext, step: Step) -> None:
    """kill -9 the leader of a partition that is being written to."""
    await _kill([await context.cluster.leader("exact", step.random().randrange(3))], step)


async def kill_two(context: FaultContext, step: Step) -> None:
    """kill -9 a majority of the brokers."""
    await _kill(step.random().sample(context.nodes, 2), step)


async def kill_all(context: FaultContext, step: Step) -> None:
    """kill -9 all brokers."""
    await _kill(context.nodes, step)


async def kill_during_recovery(context: FaultContext, step: Step) -> None:
    """kill -9 a broker, then three more times while it recovers."""
    node = step.random().choice(context.nodes)
    for _ in range(3):
        await _kill([node], step._replace(hold=0))
        await asyncio.sleep(step.hold / 2)
    await _kill([node], step)


def _is_stopped(node: Node) -> bool:
    return Path(f"/proc/{node.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


async def _pause(context: FaultContext, nodes: Sequence[Node], step: Step) -> None:
    for node in nodes:
        if not node.running:
            raise NoEffect(f"{node!r} is not running")
        node.pause()
    await context.wait_for_effect(lambda: all(map(_is_stopped, nodes)), "paused")
    await asyncio.sleep(2 * step.hold)
    for node in nodes:
        node.resume()


async def pause(context: FaultContext, step: Step) -> None:
    """SIGSTOP a broker, for more or less than the session timeout."""
    await _pause(context, [step.random().choice(context.nodes)], step)


async def pause_leader(context: FaultContext, step: Step) -> None:
    """SIGSTOP a partition leader, which resumes believing that it is still the leader."""
    await _pause(context, [await context.cluster.leader("exact", step.random().randrange(3))], step)


async def pause_two(context: FaultContext, step: Step) -> None:
    """SIGSTOP a majority of the brokers."""
    await _pause(context, step.random().sample(context.nodes, 2), step)


async def pause_briefly(context: FaultContext, step: Step) -> None:
    """SIGSTOP each broker twice for 0.4 s, which is too short for a failover."""
    for node in 2 * step.random().sample(context.nodes, len(context.nodes)):
        await _pause(context, [node], step._replace(hold=0.2))
        await asyncio.sleep(step.rest)


async def stall(context: FaultContext, step: Step) -> None:
    """Block a broker's event loop for a second while its other threads keep running."""
    node = step.random().choice(context.nodes)
    await node.ready()
    node.stall()
    begin = time.monotonic()
    await node.get("/livez", timeout=5)
    if time.monotonic() - begin < 0.5:
        raise NoEffect("the response was not delayed")


async def jump_clock(context: FaultContext, step: Step) -> None:
    """Shift a broker's wall clock by seconds, an hour or a day, then restore it."""
    rng = step.random()
    node = rng.choice(context.nodes)
    marker = node.clock_file.with_name("clock.seen")
    before = marker.stat().st_size if marker.exists() else 0
    node.jump_clock(rng.choice(JUMPS))
    try:
        await context.wait_for_effect(lambda: marker.exists() and marker.stat().st_size > before, "the clock was read")
        await asyncio.sleep(step.hold)
    finally:
        node.jump_clock(0)


async def rolling_restart(context: FaultContext, step: Step) -> None:
    """Restart the brokers gracefully, one at a time."""
    await context.wait_until_healthy()
    for node in context.nodes:
        await restart(context, node)


async def restart(context: FaultContext, node: Node, **settings: str) -> None:
    """Stop a broker cleanly, and start it with further settings."""
    if code := await node.stop():
        context.violation(f"a clean stop of {node!r} exited with {code}: {log_tail(node)}")
    await node.launch(**settings)
    await node.ready()
    await context.cluster.in_sync()


async def rolling_upgrade(context: FaultContext, step: Step) -> None:
    """Run all brokers on the previous commit, then upgrade them one at a time."""
    old = await asyncio.to_thread(_previous_version_env, context.cluster.directory / "previous")
    await asyncio.gather(*(node.kill() for node in context.nodes))
    for node in context.nodes:
        await node.launch(**old)
    await context.wait_until_healthy()
    for node in context.nodes:
        await restart(context, node)


def _previous_version_env(directory: Path) -> dict[str, str]:
    """Unpack the previous commit and return the variables that run it. Raises `NoEffect` without Git history."""
    if not directory.exists():
        result = subprocess.run(["git", "-C", CHECKOUT, "archive", "HEAD^", "flyq"], capture_output=True, check=False)
        if result.returncode:
            raise NoEffect(f"there is no previous commit: {result.stderr.decode().strip()}")
        directory.mkdir()
        subprocess.run(["tar", "-x", "-C", directory], input=result.stdout, check=True)
    settings = {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}
    command = [sys.executable, "-c", "import flyq; print(flyq.__file__)"]
    found = subprocess.run(command, capture_output=True, text=True, env=environment(**settings), check=True).stdout
    if not found.startswith(str(directory)):
        raise NoEffect(f"{found.strip()} would run instead of the previous version")
    return settings


FAULTS = {
    "kill-one": kill_one,
    "kill-raft-leader": kill_raft_leader,
    "kill-partition-leader": kill_partition_leader,
    "kill-two": kill_two,
    "kill-all": kill_all,
    "kill-again": kill_during_recovery,
    "pause": pause,
    "pause-leader": pause_leader,
    "pause-two": pause_two,
    "pause-briefly": pause_briefly,
    "stall": stall,
    "clock-jump": jump_clock,
    "rolling-restart": rolling_restart,
    "rolling-upgrade": rolling_upgrade,
}
