"""A released broker and one from `cluster init --like` refuse each other, although they share a CA and addresses."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from functools import partial
from pathlib import Path

import pytest

from flyq.security.tls.peer_tls import PeerTlsFiles, load_peer_tls
from tests.compat.deployment import launch
from tests.compat.versions import CURRENT, Version
from tests.support.clusters.cluster import Node, ProcessCluster

pytestmark = pytest.mark.slow


def refuses(node: Node, name: str, port: int, other: Node) -> bool:
    """Connect with the other broker's files. Return whether the handshake succeeds and the broker then disconnects."""
    files = PeerTlsFiles(*(str(other.directory / name) for name in ("authority.pem", "node.pem", "node.key")))
    with (
        contextlib.suppress(ConnectionError),
        socket.create_connection((node.host, port), 30) as plain,
        load_peer_tls(files).client.wrap_socket(plain) as connection,
    ):
        return (
            not connection.recv(1)
            and f"{name} connection (accepted): the certificate is for cluster" in node.log.read_text()
        )
    return False


async def test_brokers_of_two_clusters_form_no_quorum(previous: Version, tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path / "old")
    ports = {number: cluster.ports[3 * number - 3 : 3 * number] for number in cluster.nodes}
    brokers = ",".join(f"{number}@127.0.0.1:{':'.join(map(str, own))}" for number, own in ports.items())
    arguments = "--dir", tmp_path / "new", "--like", cluster.directory, "--brokers", brokers, "--no-security"
    await CURRENT.run("flyq", "admin", "cluster", "init", *arguments)
    old, new = cluster.nodes[1], cluster.nodes[2]
    new.directory = tmp_path / "new/2"
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        await launch(previous, old)
        await launch(CURRENT, new)
        for node, other in ((old, new), (new, old)):
            for name, port in zip(("peer", "Raft"), ports[node.node_id][1:], strict=True):
                await cluster.until(partial(asyncio.to_thread, refuses, node, name, port, other), f"a {name} refusal")
        assert all([(await node.get("/readyz"))[0] != 200 for node in (old, new)])
