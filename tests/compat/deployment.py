"""Broker processes whose version can change between starts."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

from flyq.app.config import load_settings
from flyq.host.ports import free_ports
from flyq.security.tls.port_tls import client_tls
from tests.compat.fork_servers import start_server
from tests.compat.versions import CURRENT, Version
from tests.support.clusters.cluster import Node, ProcessCluster

INITIAL_LEVEL_RELEASES = ("0.10.0", "0.11.0")
"""The releases with the setting `broker.initial_feature_level`."""


async def launch(version: Version, *nodes: Node, **settings: str) -> None:
    """Start brokers without waiting for them."""
    for node in nodes:
        command = ("flyq", "serve", "-c", node.directory / "flyq.toml")
        env = version.environment(FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS="500", **settings)
        if version.can_fork:
            node.process = version.fork(command, env, node.log, network=node.network)
        else:
            with node.log.open("ab") as log:
                node.process = await asyncio.create_subprocess_exec(
                    *node.prefix, *version.command(*command), env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
        node.expect_running = True


async def start(version: Version, *nodes: Node, **settings: str) -> None:
    """Start brokers and wait until they are ready."""
    await launch(version, *nodes, **settings)
    for node in nodes:
        await node.ready()


async def replace(cluster: ProcessCluster, version: Version, *nodes: Node) -> None:
    """Restart brokers one at a time with another version."""
    for node in nodes:
        assert await node.stop() == 0
        await start(version, node)
        await cluster.in_sync()


def enable_kafka(cluster: ProcessCluster, *nodes: Node) -> list[int]:
    """Configure the Kafka listener for the next start, and return its ports."""
    ports = free_ports(len(nodes))
    for node, port in zip(nodes, ports, strict=True):
        with (node.directory / "flyq.toml").open("a") as file:
            file.write(f"\n[kafka]\nenabled = true\nport = {port}\n")
    return ports


@contextlib.asynccontextmanager
async def deploy(
    version: Version, directory: Path, kind: str, *, kafka: bool = False, at_lowest_level: bool = False
) -> AsyncIterator[ProcessCluster]:
    """Run a `standalone` broker or a secured `cluster` of three. `version` writes all data and certificates.

    With `at_lowest_level`, a release up to 0.11.0 starts at the lowest feature level, as those up to 0.9.0 always do.
    """
    start_server(CURRENT.root, CURRENT.environment())  # Waiting for it later would block the clients of the test.
    cluster = ProcessCluster(directory, 1 if kind == "standalone" else 3, shim=False)
    if kind == "standalone":
        node = cluster.nodes[1]
        node.wipe()
        (node.directory / "flyq.toml").write_text(f'[broker]\ndata_dir = "data"\n[listen]\nport = {node.port}\n')
    else:
        await _initialize(version, cluster)
    if kafka:
        enable_kafka(cluster, *cluster.nodes.values())
    settings = {}
    if at_lowest_level and version.name in INITIAL_LEVEL_RELEASES:
        settings["FLYQ_BROKER__INITIAL_FEATURE_LEVEL"] = "1"
    try:
        await start(version, *cluster.nodes.values(), **settings)
        yield cluster
    finally:
        print(cluster.logs())  # pytest shows this if the test fails
        await cluster.close()


async def _initialize(version: Version, cluster: ProcessCluster) -> None:
    """Replace the cluster's files with those of `version`, keeping the ports."""
    brokers = []
    for node in cluster.nodes.values():
        peer = load_settings(str(node.directory / "flyq.toml"), {}, {}).section("peer")
        brokers.append(f"{node.node_id}@{node.address}:{peer.port}:{peer.raft_port}")
    shutil.rmtree(cluster.directory)
    await version.run("flyq", "admin", "cluster", "init", "--dir", cluster.directory, "--brokers", ",".join(brokers))
    cluster.access = load_settings(str(cluster.directory / "client.toml"), {}, {}).section("client")
    cluster.tls = client_tls(cluster.access.authority)
