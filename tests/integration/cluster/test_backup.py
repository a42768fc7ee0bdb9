"""The procedures of docs/operations/backup.md with access control, and broker failures during both directions."""

from __future__ import annotations

import asyncio
import contextlib
import json
from pathlib import Path

import pytest

from flyq.backup.creating import partition_copy
from flyq.backup.directory import BackupDirectory
from flyq.model.errors import FlyqError, NotAuthorized
from flyq.model.ids import TopicPartition
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis
from tests.support.backup.backups import back_up, contents, produce, restore
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.scaling import shell
from tests.support.manual.recipes import recipe
from tests.support.timeouts import LONG_SECONDS

pytestmark = pytest.mark.slow

PASSWORD = "a long enough password"


def everything(user: str, allow: bool = True) -> Acl:
    return Acl(f"User:{user}", Operation.ALL, ResourceKind.ALL, "*", allow=allow)


@pytest.mark.heavy
async def test_backup_and_restore(tmp_path, monkeypatch):
    monkeypatch.setattr(partition_copy, "CHUNK_BYTES", 1)
    monkeypatch.setattr(partition_copy, "FILE_BYTES", 1)
    path = tmp_path / "backups" / "flyq"
    async with (
        ProcessCluster(tmp_path / "old", security=True) as old,
        ProcessCluster(tmp_path / "new", 1, security=True) as new,
    ):
        source, target = await old.client(), await new.client()

        async def kill_leader():
            leader = await old.leader("orders")
            await leader.kill()
            await leader.launch()

        await source.admin.create_topics(["orders"])
        await produce(source, range(6))
        await source.admin.delete_records({TopicPartition("orders", 0): 1})
        assert "orders" in await shell(old, "flyq admin backup create backups/flyq --dry-run")
        assert not path.parent.exists()
        await back_up(source, path, kill_leader)
        assert len(BackupDirectory(str(path)).read_manifest().lineages) > 1
        await old.in_sync()
        await produce(source, range(6, 9))
        expected = await contents(source)
        await check_permissions(old, path)
        await source.admin.reset_group_offsets("billing", {TopicPartition("orders", 0): 7})
        await source.admin.alter_acls([everything("operator", allow=False)])
        assert "verified" in await shell(old, recipe("Create a backup", "backup.md"))
        assert any(b"export metadata" in file.read_bytes() for file in old.directory.glob("*/**/audit/*"))

        await target.admin.create_user("operator", PASSWORD)
        await target.admin.alter_acls([everything("operator")])
        login = f"export FLYQ_CLIENT__USER=operator FLYQ_CLIENT__PASSWORD='{PASSWORD}'\n"
        output = await shell(new, login + recipe("2. Restore the backup", "backup.md"))
        assert "from 3 to 1, with an effective min.insync.replicas of 1" in output
        assert "user admin already exists" in output
        assert "would lock you out" in output
        assert await contents(target) == expected
        await target.admin.delete_topics(["orders"])
        command = recipe("Restore a topic", "backup.md").strip() + " --format json 2>/dev/null"
        assert json.loads(await shell(new, login + command))["added"]["groups"] == 1
        async with new.connect("ann", PASSWORD) as ann, ann.consumer("orders", group_id="billing") as consumer:
            assert (await anext(aiter(consumer))).offset == 7

        await source.admin.delete_topics(["orders"])
        await restore(source, path, kill_leader)
        assert await contents(source) == expected


async def check_permissions(cluster, path):
    admin = (await cluster.client()).admin
    denial = Acl("User:ann", Operation.READ, ResourceKind.TOPIC, "orders", allow=False)

    async def refused(acls, message):
        await admin.alter_acls(acls)
        for node in cluster.nodes.values():  # an export waits until that broker has applied the change
            async with cluster.connect(cluster.access.user, cluster.access.password, node) as client:
                connection = await client._require_open_cluster().connection(node.node_id)
                await connection.start_call(apis.EXPORT_METADATA, apis.EXPORT_METADATA.request())
        async with cluster.connect("ann", PASSWORD) as ann:
            with pytest.raises(NotAuthorized, match=message):
                await back_up(ann, path)

    await admin.create_user("ann", PASSWORD)
    await refused([Acl("User:ann", Operation.ALL, ResourceKind.CLUSTER, "*")], "require a superuser")
    await refused([everything("ann"), denial], "may not read topic orders")
    await admin.alter_acls(remove=[denial])


async def test_replacing_a_topic_under_load_loses_nothing(cluster: ProcessCluster, tmp_path: Path) -> None:
    client, acknowledged = await cluster.client(), set()
    await client.admin.create_topics(["orders"])
    await client.admin.create_backup(tmp_path / "backup")
    async with client.producer(linger_ms=0) as producer:

        async def send(key: bytes) -> None:
            with contextlib.suppress(FlyqError):  # records that are in flight when the topic is replaced may fail
                await producer.send_and_wait("orders", b"", key=key)
                acknowledged.add(key)

        await send(b"first")
        restoring = asyncio.create_task(client.admin.restore_backup(tmp_path / "backup", ["orders"], replace=True))
        while not restoring.done():
            await send(b"%d" % len(acknowledged))
    kept = (await restoring)[-1].split()[-1]
    assert acknowledged <= {record.key for name in (kept, "orders") for record in (await contents(client, name))[2]}
    assert b"first" in {record.key for record in (await contents(client, kept))[2]}
    for node in cluster.nodes.values():

        async def has_metric(node=node) -> bool:
            return "\nflyq_last_backup_timestamp_seconds " in (await node.get("/metrics", LONG_SECONDS))[1]

        await cluster.until(has_metric, "every broker knows the time of the backup")
