"""A restore keeps the credentials of deleted users revoked."""

from pathlib import Path

import pytest

from flyq.client.bulk.remote import Remote
from flyq.model.messages.backup import RestoreRevocationsRequest
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis
from tests.support.backup.backups import admin_command, broker

pytestmark = pytest.mark.slow


async def test_another_cluster_gets_the_record(tmp_path: Path) -> None:
    async with broker(tmp_path / "old") as old, broker(tmp_path / "new") as new:
        for name in ("veteran", "shop", "gone"):
            await old.admin.create_user(name)
        assert await old.admin.delete_user("shop") and await old.admin.delete_user("gone")
        await old.admin.create_user("shop")
        await Remote(old).call(apis.RESTORE_REVOCATIONS, RestoreRevocationsRequest(forgotten_ms=5))
        await old.admin.create_backup(tmp_path / "backup")
        assert (tmp_path / "backup/manifest").read_bytes().startswith(b"flyq-backup 4 ")

        for name in ("shop", "native"):
            await new.admin.create_user(name)
        warnings = await new.admin.restore_backup(tmp_path / "backup")
        assert any("user shop already exists; as in the original cluster" in text for text in warnings)
        before, after = await Remote(old).metadata(), await Remote(new).metadata()
        assert before.revocations.keys() == {"shop", "gone"}
        assert (after.revocations, after.forgotten_ms) == (before.revocations | {"native": 5}, 5)


async def test_an_earlier_backup_revives_nothing_for_a_recreated_user(tmp_path: Path) -> None:
    async with broker(tmp_path / "data") as client:
        admin = client.admin
        for name in ("shop", "mistake"):
            await admin.create_user(name)
            await admin.create_token(name)
        await admin.create_backup(tmp_path / "backup")
        assert (tmp_path / "backup/manifest").read_bytes().startswith(b"flyq-backup 1 ")
        for name in ("shop", "mistake"):
            await admin.delete_user(name)
        await admin.create_user("shop")

        warnings = "\n".join(await admin.restore_backup(tmp_path / "backup"))
        assert "the tokens of user shop are skipped" in warnings and "user mistake is skipped" in warnings
        assert list(await admin.describe_users()) == ["shop"] and not await admin.describe_tokens()
        warnings = "\n".join(await admin.restore_backup(tmp_path / "backup", include_revoked=True))
        assert "user mistake was deleted after" in warnings
        assert [token.user for token in (await admin.describe_tokens()).values()] == ["mistake"]
        assert (await Remote(client).metadata()).revocations.keys() == {"shop", "mistake"}


async def test_the_original_cluster_gets_revoked_access_only_on_request(tmp_path: Path) -> None:
    async def access(client):
        metadata = await Remote(client).metadata()
        return [token.token_id for token in metadata.tokens], {(acl.principal, acl.allow) for acl in metadata.acls}

    path = tmp_path / "backup"
    async with broker(tmp_path / "data") as client:
        admin = client.admin
        for name in ("shop", "kim"):
            await admin.create_user(name)
        grants = [Acl(f"User:{name}", Operation.ALL, ResourceKind.ALL, "*") for name in ("shop", "kim")]
        await admin.alter_acls([*grants, Acl("User:kim", Operation.READ, ResourceKind.TOPIC, "pay", allow=False)])
        await admin.create_token("shop")
        [token], acls = everything = await access(client)
        backup = await admin.create_backup(path)
        await admin.delete_token(token)
        await admin.delete_user("kim")
        await admin.create_user("kim")

        assert sum("--include-revoked" in warning for warning in await admin.restore_backup(path)) == 3
        assert await access(client) == ([], acls - {("User:kim", True), ("User:kim", False)})
        output = await admin_command(client, "backup", "restore", path, "--include-revoked", "--yes")
        for text in f"backup {backup.backup_id} of 2", " s old", f"back token {token}", f"back ACL `{grants[1]}`":
            assert text in output
        assert await access(client) == everything

    async with broker(tmp_path / "rebuilt", backup.cluster_id) as rebuilt:
        for name in ("shop", *(f"user{number}" for number in range(20))):  # its Raft index passes the backup's
            await rebuilt.admin.create_user(name)
        await rebuilt.admin.restore_backup(path)
        assert await access(rebuilt) == everything


async def test_a_repeated_restore_does_not_revive_a_token(tmp_path: Path) -> None:
    path = tmp_path / "backup"
    async with broker(tmp_path / "old") as old, broker(tmp_path / "new") as new:
        await old.admin.create_topics(["orders"])
        await old.admin.create_user("shop", "a long enough password")
        for client in old, new:
            await client.admin.create_user("kim")
        await old.admin.create_token("kim")
        await old.admin.create_backup(path)
        await new.admin.restore_backup(path, access=False)
        await new.admin.restore_backup(path)
        [token] = await new.admin.describe_tokens()
        await new.admin.delete_token(token)
        assert "--include-revoked" in "".join(await new.admin.restore_backup(path))
        assert not await new.admin.describe_tokens()
        await new.admin.restore_backup(path, include_revoked=True)
        assert list(await new.admin.describe_tokens()) == [token]
