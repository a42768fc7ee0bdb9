"""Passwords and certificates keep working through a rolling upgrade, and a second rolling restart enables OAuth."""

from __future__ import annotations

import asyncio
import contextlib
import tomllib
from pathlib import Path

import pytest

from flyq.app.offline.new_cluster import encode_toml
from flyq.model.security import Acl, Operation, ResourceKind
from tests.compat.checks import assert_healthy, wait_for_progress
from tests.compat.deployment import deploy, replace, start
from tests.compat.piped_process import PipedProcess
from tests.compat.versions import CURRENT, TIMEOUT, Version, on_releases
from tests.support.clusters.cluster import Node, ProcessCluster
from tests.support.security.issuer import Issuer

pytestmark = pytest.mark.slow

PASSWORD = "password of billing"


def configure(node: Node, section: str, values: dict[str, object]) -> None:
    """Add settings for the broker's next start."""
    path = node.directory / "flyq.toml"
    config = tomllib.loads(path.read_text())
    config[section] = config.get(section, {}) | values
    path.write_bytes(encode_toml(config))


async def create_user(cluster: ProcessCluster, name: str, password: str | None = None) -> None:
    """Create a user who owns the topic and the group of its name."""
    admin = (await cluster.client()).admin
    await admin.create_user(name, password)
    await admin.alter_acls(
        Acl(f"User:{name}", Operation.ALL, kind, name) for kind in (ResourceKind.TOPIC, ResourceKind.GROUP)
    )


def writer(
    version: Version, cluster: ProcessCluster, name: str, **credential: str
) -> contextlib.AbstractAsyncContextManager[PipedProcess]:
    """Start a program that writes and reads until its input ends, and then checks every acknowledged record."""
    directory = cluster.directory / name
    directory.mkdir(exist_ok=True)
    settings = {"bootstrap_servers": cluster.bootstrap, "authority": cluster.access.authority, **credential}
    (directory / "client.toml").write_bytes(encode_toml({"client": settings}))
    return version.spawn_forked("application", "load", directory, name)


async def restart_in_turn(cluster: ProcessCluster, *writers: PipedProcess) -> None:
    """Restart each broker as the current version. The writers must make progress during and after each restart."""
    for node in cluster.nodes.values():
        assert await node.stop() == 0
        await wait_for_progress(*writers)
        await start(CURRENT, node)
        await cluster.in_sync()
        await wait_for_progress(*writers)


@pytest.mark.heavy
@on_releases("0.6.0")
async def test_rolling_upgrade_and_enabling_oauth(
    release: Version, last_low_level: Version, previous: Version, tmp_path: Path
) -> None:
    """The certificates and users are those of a release that dated certificates differently."""
    async with deploy(release, tmp_path, "cluster") as cluster, contextlib.AsyncExitStack() as stack:
        await cluster.stop()
        for node in cluster.nodes.values():
            configure(node, "listen", {"client_authority": "authority.pem"})
        await start(release, *cluster.nodes.values())
        # The certificate is older than its user.
        issue = ("admin", "certificates", "issue-client", "shop", "--dir", tmp_path, "--out", tmp_path / "shop")
        await release.run("flyq", *issue)
        await create_user(cluster, "shop")
        await create_user(cluster, "billing", PASSWORD)
        await create_user(cluster, "reports")
        await (await cluster.client()).admin.create_topics(["orders"])  # `replace` waits for its replicas
        for version in (last_low_level, previous):
            await replace(cluster, version, *cluster.nodes.values())
        writers = [
            await stack.enter_async_context(writer(previous, cluster, "billing", user="billing", password=PASSWORD)),
            await stack.enter_async_context(writer(previous, cluster, "shop", certificate="shop.pem", key="shop.key")),
        ]
        await wait_for_progress(*writers)
        await restart_in_turn(cluster, *writers)

        issuer = stack.enter_context(Issuer(lifetime=3600))
        for node in cluster.nodes.values():
            configure(node, "oauth.sso", issuer.section())
        await restart_in_turn(cluster, *writers)
        token = issuer.mint("reports")
        writers.append(await stack.enter_async_context(writer(CURRENT, cluster, "reports", token=token)))
        await wait_for_progress(*writers)

        for process in writers:
            process.stdin.close()
            assert await asyncio.wait_for(process.wait(), TIMEOUT) == 0
        await assert_healthy(cluster)
