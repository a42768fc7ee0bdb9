"""Securing and growing a standalone broker whose directory a release wrote."""

from __future__ import annotations

from pathlib import Path

import pytest

import flyq
from flyq.app.config import load_settings
from flyq.model.errors import NotAuthorized
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.security.tls.port_tls import client_tls
from tests.compat.application import PASSWORD
from tests.compat.checks import assert_healthy, dump
from tests.compat.deployment import deploy
from tests.compat.versions import CURRENT, HEAVY_EXCEPT_ON_NEWEST, Version
from tests.support.clusters.scaling import adopt, expect_voters, shell, with_free_ports

pytestmark = pytest.mark.slow


@HEAVY_EXCEPT_ON_NEWEST
async def test_a_secured_broker_keeps_its_data_and_grows(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path / "new", "standalone") as cluster:
        await release.run("application", "populate", cluster.directory)
        before, old = await dump(release, cluster), cluster.nodes[1]
        async with flyq.connect(old.address) as plain:  # `dump` logs in as this user once the broker is secured
            await plain.admin.create_user("alice", PASSWORD)
            await plain.admin.alter_acls([Acl("User:alice", Operation.READ, ResourceKind.TOPIC, "orders")])
            (cluster.directory / "token").write_text(await plain.admin.create_token("alice"))
        await cluster.close()
        cluster._client = None
        for path in (*cluster.directory.glob("authority.*"), cluster.directory / "client.toml"):
            path.unlink()
        old.directory.rename(tmp_path / "plain")
        ports = ":".join(map(str, cluster.ports))
        await shell(cluster, f"flyq admin cluster secure plain/flyq.toml --dir new --brokers 1@127.0.0.1:{ports} --yes")
        cluster.access = load_settings(str(cluster.directory / "client.toml"), {}, {}).section("client")
        cluster.tls = client_tls(cluster.access.authority)
        await cluster.start()
        with pytest.raises(NotAuthorized):
            async with flyq.connect(old.address, ssl=cluster.tls) as anonymous:
                await anonymous.admin.describe_cluster()
        assert (await dump(CURRENT, cluster)).items() > before.items()

        script = "".join(f"flyq admin brokers add {number}@10.0.0.{number} --dir new\n" for number in (2, 3))
        assert "flyq admin raft voters set 1,2,3" in await shell(cluster, with_free_ports(script))
        await cluster.start([adopt(cluster, 2), adopt(cluster, 3)])
        await (await cluster.client()).admin.set_voters([1, 2, 3])
        await expect_voters(cluster, 1, 2, 3)
        await CURRENT.run("application", "resume", cluster.directory)
        await assert_healthy(cluster)
        assert all(node.address in (cluster.directory / "client.toml").read_text() for node in cluster.nodes.values())
