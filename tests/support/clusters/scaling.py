"""Run the procedures of docs/operations/scaling.md on a `ProcessCluster` whose directory is named `new`."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys

from flyq.app.config import load_config
from flyq.host.ports import free_ports
from flyq.model.errors import FlyqError
from tests.support.clusters.cluster import Node, ProcessCluster
from tests.support.commands import environment
from tests.support.manual.recipes import recipe


def procedure(heading: str) -> str:
    """The documented commands, with free loopback ports in place of the example hosts."""
    return with_free_ports(recipe(heading, "scaling.md"))


def with_free_ports(text: str) -> str:
    """Replace each `@HOST` with the loopback address and three free ports."""
    ports = iter(free_ports(12))
    return re.sub(r"@[\d.]+", lambda _: f"@127.0.0.1:{next(ports)}:{next(ports)}:{next(ports)}", text)


async def shell(cluster: ProcessCluster, script: str, code: int = 0) -> str:
    """Run a script of `flyq` commands, assert its exit code, and return its standard output and error."""
    if re.fullmatch(r"flyq [\w @:.,/=-]+", script):  # Without a shell, `forking` can apply.
        command = [sys.executable, "-m", *script.split()]
    else:
        command = ["bash", "-ec", f'flyq() {{ "{sys.executable}" -m flyq "$@"; }}\n{script}']
    result = await asyncio.to_thread(
        subprocess.run,
        command,
        cwd=cluster.directory.parent,
        env=environment(FLYQ_CONFIG=str(cluster.directory / "client.toml")),
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def adopt(cluster: ProcessCluster, broker_id: int) -> Node:
    """Add the broker whose directory a command has written."""
    listen = load_config(f"{cluster.directory}/{broker_id}/flyq.toml", {}, {})[0].listen
    node = cluster.nodes[broker_id] = Node(cluster, broker_id, listen.host, listen.port)
    return node


async def refusal(node: Node, **settings: str) -> str:
    """Start a broker that must exit with an error, and return its log."""
    node.log.write_text("")
    await node.launch(**settings)
    node.expect_running = False
    assert await node.wait_for_exit() != 0
    return node.tail()


async def expect_voters(cluster: ProcessCluster, *voters: int) -> None:
    """Wait until every running broker reports these voters, and the role that they imply for itself."""
    admin = (await cluster.client()).admin

    async def agreed() -> bool:
        views = await admin.describe_raft()
        return all(
            not isinstance(view := views.get(node.node_id), FlyqError | None)
            and tuple(voter.node_id for voter in view.voters) == voters
            and view.full == (view.role != "observer") == (node.node_id in voters)
            for node in cluster.brokers.values()
            if node.running
        )

    await cluster.until(agreed, f"every broker has the voters {voters}")
