"""Network faults: two-way and one-way partitions, and flapping, lossy or slow links. Needs privileges."""

from __future__ import annotations

import asyncio
import contextlib
import re
import subprocess
from collections.abc import AsyncIterator, Sequence

from tests.chaos import shaping
from tests.chaos.context import FaultContext, NoEffect
from tests.chaos.schedule import Step
from tests.support.clusters.cluster import Node

_DROPPED = re.compile(r"^\s*(\d+)\s+\d+ DROP", re.MULTILINE)


async def _run_in_namespace(node: Node, *command: str) -> str:
    """Run a command in the broker's network namespace and return its output. Raises `CalledProcessError`."""
    result = await asyncio.to_thread(
        subprocess.run, [*node.prefix, *command], capture_output=True, text=True, check=True
    )
    return result.stdout


async def _can_connect(source: Node, target: Node) -> bool:
    """Return whether `source` can open a TCP connection to `target`."""
    try:
        await _run_in_namespace(source, "timeout", "0.5", "bash", "-c", f"</dev/tcp/{target.host}/{target.port}")
    except subprocess.CalledProcessError:
        return False
    return True


async def _partition_broker(context: FaultContext, step: Step, method: str) -> None:
    rng = step.random()
    node = rng.choice(context.nodes)
    clients = rng.random() < 0.5
    other = context.cluster.others(node)[0]
    await node.ready()
    await other.ready()
    getattr(context.network, method)(node.node_id, clients=clients)
    try:
        if await _can_connect(other, node):
            raise NoEffect(f"{other!r} still reaches {node!r}")
        await asyncio.sleep(2 * step.hold)
    finally:
        context.network.heal()


async def isolate(context: FaultContext, step: Step) -> None:
    """Isolate a broker in both directions from the other brokers and, half of the time, from clients."""
    await _partition_broker(context, step, "cut")


async def drop_incoming(context: FaultContext, step: Step) -> None:
    """Drop a broker's incoming packets only."""
    await _partition_broker(context, step, "deafen")


async def drop_outgoing(context: FaultContext, step: Step) -> None:
    """Drop a broker's outgoing packets only."""
    await _partition_broker(context, step, "mute")


async def broken_link(context: FaultContext, step: Step) -> None:
    """Two brokers cannot reach each other, but both reach the third."""
    first, second = step.random().sample(context.nodes, 2)
    await first.ready()
    await second.ready()
    context.network.drop(first.node_id, second.node_id)
    context.network.drop(second.node_id, first.node_id)
    try:
        if await _can_connect(first, second):
            raise NoEffect(f"{first!r} still reaches {second!r}")
        await asyncio.sleep(2 * step.hold)
    finally:
        context.network.heal()


async def flapping(context: FaultContext, step: Step) -> None:
    """Isolate and reconnect a broker four times, each time for a fraction of the session timeout."""
    node = step.random().choice(context.nodes)
    await node.ready()
    timeouts = 0
    try:
        for _ in range(4):
            context.network.cut(node.node_id)
            timeouts += (await node.get("/livez", timeout=step.hold / 2))[0] == 0
            context.network.heal()
            await asyncio.sleep(step.hold / 4)
    finally:
        context.network.heal()
    if not timeouts:
        raise NoEffect(f"{node!r} always responded")


@contextlib.asynccontextmanager
async def dropping(node: Node, *rules: Sequence[str]) -> AsyncIterator[None]:
    """Drop the packets that match a rule: an iptables chain and its options. Raises `NoEffect` if there were none."""
    async with contextlib.AsyncExitStack() as stack:
        for rule in rules:
            await _run_in_namespace(node, "iptables", "-A", *rule, "-j", "DROP")
            stack.push_async_callback(_run_in_namespace, node, "iptables", "-D", *rule, "-j", "DROP")
        yield
        counts = _DROPPED.findall(await _run_in_namespace(node, "iptables", "-nvxL"))
    if not any(map(int, counts)):
        raise NoEffect("no packet was dropped")


async def loss(context: FaultContext, step: Step) -> None:
    """Drop 30% of a broker's incoming packets."""
    node = step.random().choice(context.nodes)
    with shaping.lossy(context.network.names[node.node_id], 0.3) as has_dropped:
        await asyncio.sleep(2 * step.hold)
        if not has_dropped():
            raise NoEffect("no packet was dropped")


async def slow_link(context: FaultContext, step: Step) -> None:
    """Limit a broker's outgoing traffic to 400 kbit/s."""
    node = step.random().choice(context.nodes)
    async with shaping.limited(context.network.names[node.node_id], "eth0", 50_000) as has_delayed:
        await asyncio.sleep(2 * step.hold)
        if not has_delayed():
            raise NoEffect("no packet was delayed")


PRIVILEGED = {
    "cut-off": isolate,
    "deafened": drop_incoming,
    "muted": drop_outgoing,
    "broken-link": broken_link,
    "flapping": flapping,
    "loss": loss,
    "slow-link": slow_link,
}
