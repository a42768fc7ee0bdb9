"""`flyq admin backup compare` finds everything that a switch would leave behind."""

import json

import pytest

from flyq.backup.creating.partition_copy import PartitionCopy
from flyq.backup.operations import opened
from flyq.cli.state.backup_comparison import BackupComparison
from tests.support.backup.backups import admin_command, broker, produce
from tests.support.transactions.raw_transactions import transaction_writer

pytestmark = pytest.mark.slow


@pytest.fixture
def path(tmp_path):
    return tmp_path / "backups"


@pytest.fixture
async def source(tmp_path, path):
    async with broker(tmp_path / "source") as client:
        await client.admin.create_topics(["orders", "other"])
        await produce(client, "abc")
        await client.admin.create_backup(path)
        yield client


async def differences(client, path):
    async with opened(str(path)) as directory:
        found = await BackupComparison(client, directory, directory.read_backup(None)).run()
    return "; ".join(f"{difference.name} {difference.message}" for difference in found)


async def consume(client):
    async with client.consumer("orders", group_id="billing", auto_offset_reset="earliest") as consumer:
        await consumer.getone()
        await consumer.commit()


async def test_each_change_is_a_difference_until_the_next_backup(source, path, tmp_path):
    admin = source.admin
    for change, expected in [
        (lambda: produce(source, "d"), "orders-0 ends at offset 4, but at 3 in"),
        (lambda: consume(source), "billing has offset 1 in orders-0, but no offset"),
        (lambda: consume(source), "billing has offset 2 in orders-0, but offset 1"),
        (lambda: admin.create_topics(["new"]), "new is not in the backup"),
        (lambda: admin.delete_topics(["other"]), "other is not in the cluster"),
        (lambda: admin.alter_configs("orders", {"retention.ms": -1}), "orders has other settings"),
        (lambda: admin.create_user("ann", "a long enough password"), "has other users"),
    ]:
        await change()
        assert expected in await differences(source, path)
        await admin.create_backup(path)
        assert await differences(source, path) == ""
    async with broker(tmp_path / "target") as target:
        await target.admin.restore_backup(path, standby=True)
        assert "orders is closed" in await differences(target, path)
        await target.admin.restore_backup(path)
        assert "matches" in await admin_command(target, "backup", "compare", path)
        await admin.create_backup(path)
        printed = await admin_command(target, "backup", "compare", path, "--format", "json", succeeds=False)
        assert [found["name"] for found in json.loads(printed)["differences"]] == ["new", "orders"]


async def test_equal_ends_do_not_hide_a_transaction_that_the_backup_omits(source, path, tmp_path, monkeypatch):
    await source.admin.delete_topics(["orders", "other"])
    async with transaction_writer(source.address, "payments") as writer:
        await writer.write("t", b"paid")
        await source.admin.create_backup(path)
        assert await differences(source, path) == "payments-0 has an open transaction at offset 0"

        async def commit_and_copy(*arguments):
            monkeypatch.undo()
            await writer.finish("t", commit=True)
            return await PartitionCopy.run(*arguments)

        monkeypatch.setattr(PartitionCopy, "run", commit_and_copy)
        await source.admin.create_backup(path)
    assert "committed during the backup" in await differences(source, path)
    await source.admin.create_backup(path)
    assert await differences(source, path) == ""
