"""Network faults: two-way and one-way partitions, and flapping, lossy or slow links. Needs privileges."""

from __future__ import annotations

import asyncio
import re
import subprocess

from tests.chaos.field import Field, NoEffect
from tests.chaos.nemesis import Step
from tests.support.cluster import Node

_LOSS = ("INPUT", "-m", "statistic", "--mode", "random", "--probability", "0.3", "-j", "DROP")
_DROPPED = re.compile(r"^\s*(\d+)\s+\d+ DROP", re.MULTILINE)
_OVER_LIMIT = re.compile(r"overlimits (\d+)")


async def _inside(node: Node, *command: str) -> str:
    """Run a command in the broker's network namespace and return its output. Raises `CalledProcessError`."""
    made = await asyncio.to_thread(subprocess.run, [*node.prefix, *command], capture_output=True, text=True, check=True)
    return made.stdout


async def _hears(source: Node, target: Node) -> bool:
    """Return whether `source` can open a TCP connection to `target`."""
    try:
        await _inside(source, "timeout", "0.5", "bash", "-c", f"</dev/tcp/{target.host}/{target.port}")
    except subprocess.CalledProcessError:
        return False
    return True


async def _cut(field: Field, step: Step, how: str) -> None:
    draw = step.random()
    node = draw.choice(field.nodes)
    clients = draw.random() < 0.5
    other = field.cluster.others(node)[0]
    await node.ready()
    await other.ready()
    getattr(field.network, how)(node.node_id, clients=clients)
    try:
        if await _hears(other, node):
            raise NoEffect(f"{other!r} still reaches {node!r}")
        await asyncio.sleep(2 * step.hold)
    finally:
        field.network.heal()


async def cut_off(field: Field, step: Step) -> None:
    """Isolate a broker in both directions from the other brokers and, half of the time, from clients."""
    await _cut(field, step, "cut")


async def deafened(field: Field, step: Step) -> None:
    """Drop a broker's incoming packets only."""
    await _cut(field, step, "deafen")


async def muted(field: Field, step: Step) -> None:
    """Drop a broker's outgoing packets only."""
    await _cut(field, step, "mute")


async def broken_link(field: Field, step: Step) -> None:
    """Two brokers cannot reach each other, but both reach the third."""
    one, two = step.random().sample(field.nodes, 2)
    await one.ready()
    await two.ready()
    field.network.drop(one.node_id, two.node_id)
    field.network.drop(two.node_id, one.node_id)
    try:
        if await _hears(one, two):
            raise NoEffect(f"{one!r} still reaches {two!r}")
        await asyncio.sleep(2 * step.hold)
    finally:
        field.network.heal()


async def flapping(field: Field, step: Step) -> None:
    """Isolate and reconnect a broker four times, each time for a fraction of the session timeout."""
    node = step.random().choice(field.nodes)
    await node.ready()
    silent = 0
    try:
        for _ in range(4):
            field.network.cut(node.node_id)
            silent += (await node.get("/livez", timeout=step.hold / 2))[0] == 0
            field.network.heal()
            await asyncio.sleep(step.hold / 4)
    finally:
        field.network.heal()
    if not silent:
        raise NoEffect(f"{node!r} always answered")


async def loss(field: Field, step: Step) -> None:
    """Drop 30% of a broker's incoming packets."""
    node = step.random().choice(field.nodes)
    await _inside(node, "iptables", "-A", *_LOSS)
    try:
        await asyncio.sleep(2 * step.hold)
        found = _DROPPED.search(await _inside(node, "iptables", "-nvxL", "INPUT"))
    finally:
        await _inside(node, "iptables", "-D", *_LOSS)
    if found is None or not int(found[1]):
        raise NoEffect("nothing was lost")


async def slow_link(field: Field, step: Step) -> None:
    """Limit a broker's outgoing traffic to 400 kbit/s. Packets that would queue for over 0.4 s are dropped."""
    node = step.random().choice(field.nodes)
    await _inside(
        node, "tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "400kbit", "burst", "4k", "latency", "400ms"
    )  # fmt: skip
    try:
        await asyncio.sleep(2 * step.hold)
        found = _OVER_LIMIT.search(await _inside(node, "tc", "-s", "qdisc", "show", "dev", "eth0"))
    finally:
        await _inside(node, "tc", "qdisc", "del", "dev", "eth0", "root")
    if found is None or not int(found[1]):
        raise NoEffect("nothing had to wait")


PRIVILEGED = {
    "cut-off": cut_off,
    "deafened": deafened,
    "muted": muted,
    "broken-link": broken_link,
    "flapping": flapping,
    "loss": loss,
    "slow-link": slow_link,
}
