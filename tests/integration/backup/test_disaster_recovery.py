"""The documented recovery: from the loss of a cluster, through apply and restore, to the next backup."""

from __future__ import annotations

import asyncio
import json
import shutil

import aiohttp
import pytest

from flyq import errors
from flyq.backup.manifest import decode_manifest, encode_manifest
from flyq.backup.restoring.execution import RestoreRun
from flyq.cli.root import run
from flyq.client.bulk.remote import Remote
from tests.support.backup.backups import ORDERS, admin_command, broker, contents, produce

pytestmark = pytest.mark.slow

FILE = """
topics.orders = {partitions = 2}
topics.audit = {configs = {"cleanup.policy" = "delete"}}
"""
DEFAULTS = {"retention.ms": "31536000000", "cleanup.policy": "compact"}


async def settings(client) -> tuple[dict, dict]:
    metadata = await Remote(client).metadata()
    return metadata.configs, {topic.name: topic.configs for topic in metadata.topics}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "backups"


@pytest.fixture
async def old(tmp_path, path):
    async with broker(tmp_path / "old") as client:
        await client.admin.alter_cluster_configs(DEFAULTS)
        await client.admin.create_topics(["orders", "audit"])
        await produce(client, "ab")
        await client.admin.create_backup(path)
        yield client


@pytest.fixture
async def new(tmp_path):
    async with broker(tmp_path / "new") as client:
        yield client


async def test_from_total_loss_to_the_next_backup(tmp_path, path, new):
    file = tmp_path / "cluster.toml"
    file.write_text(FILE)
    apply, scheduled = ("apply", file, "--yes"), ("backup", "create", path, "--keep-for", "30d")
    async with broker(tmp_path / "old") as old:
        await admin_command(old, *apply)
        await old.admin.alter_cluster_configs(DEFAULTS)
        await produce(old, "abc")
        await old.admin.reset_group_offsets("billing", {ORDERS: 2})
        await admin_command(old, *scheduled)
        expected = await contents(old), await settings(old)
    shutil.rmtree(tmp_path / "old")

    await admin_command(new, *apply)
    assert "restore all of it first" in await admin_command(new, *scheduled, succeeds=False)
    await admin_command(new, "backup", "restore", path, "--yes")
    await admin_command(new, *apply)
    assert (await contents(new), await settings(new)) == expected
    assert (await new.admin.group_offsets("billing"))[ORDERS].offset == 2
    await produce(new, "d")
    assert "takes over the location" in await admin_command(new, *scheduled, "--take-over")

    async with aiohttp.request("GET", f"http://{new.address}/metrics") as response:
        assert "\nflyq_last_backup_timestamp_seconds " in await response.text()
    latest, earlier = await new.admin.list_backups(path)
    assert earlier.held and earlier.cluster_id != latest.cluster_id
    await new.admin.verify_backup(path, backup_id=earlier.backup_id)
    async with broker(tmp_path / "third") as third:
        await third.admin.restore_backup(path)
        assert await contents(third) == await contents(new)


@pytest.mark.parametrize("after_the_preview", [False, True])
async def test_early_records_are_kept_and_the_defaults_restored(old, new, path, monkeypatch, after_the_preview):
    await new.admin.create_topics(["orders", "newer"])
    if after_the_preview:
        monkeypatch.setattr(RestoreRun, "validate", lambda _: produce(new, "xx"))
    else:
        await produce(new, "xx")
        with pytest.raises(errors.TopicExists, match="--replace"):
            await new.admin.restore_backup(path)
    await new.admin.restore_backup(path, replace=not after_the_preview)
    defaults, topics = await settings(new)
    [kept] = (name for name in topics if ".replaced-" in name)
    assert (defaults, topics["orders"], topics[kept]["cleanup.policy"]) == (DEFAULTS, {}, "delete")
    assert [record.key for record in (await contents(new, kept))[2]] == [b"x", b"x"]


async def test_defaults_do_not_change_for_another_topic_with_records(old, new, path):
    await new.admin.create_topics(["orders", "newer"])
    await produce(new, "x", topic="newer")
    await new.admin.restore_backup(path)
    assert await settings(new) == ({}, {"orders": DEFAULTS, "audit": DEFAULTS, "newer": {}})


async def test_the_same_command_continues_after_the_topics_were_closed(old, new, path, monkeypatch):
    async def fail(*_):
        raise errors.StorageFull

    await new.admin.create_topics(["orders"])
    with monkeypatch.context() as patch, pytest.raises(errors.StorageFull):
        patch.setattr(RestoreRun, "_create_topic", fail)
        await new.admin.restore_backup(path)
    await new.admin.restore_backup(path)
    assert (await contents(new), await settings(new)) == (await contents(old), await settings(old))


@pytest.mark.parametrize("partial", [False, True])
async def test_a_partial_restore_or_a_copy_of_a_live_cluster_does_not_take_over(old, new, path, partial):
    await new.admin.restore_backup(path, ["orders"] if partial else None)
    if not partial:
        await old.admin.create_backup(path)
    with pytest.raises(errors.ForeignFolder, match="--take-over"):
        await new.admin.create_backup(path)
    await new.admin.create_backup(path, take_over=True)
    with pytest.raises(errors.ForeignFolder):
        await old.admin.create_backup(path)


async def test_a_restore_of_an_earlier_backup_takes_over(old, new, path):
    [first] = await old.admin.list_backups(path)
    await old.admin.create_backup(path)
    await new.admin.restore_backup(path, backup_id=first.backup_id)
    await new.admin.create_backup(path)
    assert [backup.held for backup in await new.admin.list_backups(path)] == [False, True, False]


@pytest.mark.parametrize("applied", [[], ["orders", *"abcdefgh"]])
async def test_a_cluster_that_is_rebuilt_with_the_same_id_must_restore_first(tmp_path, path, applied):
    async with broker(tmp_path / "old", "production") as old:
        await old.admin.create_topics(["orders"])
        await produce(old, "ab")
        await old.admin.create_backup(path, keep=1)
        expected = await contents(old)
    async with broker(tmp_path / "new", "production") as new:
        for name in applied:
            await new.admin.create_topics([name])
        with pytest.raises(errors.ForeignFolder, match="before it lost its data"):
            await new.admin.create_backup(path, keep=1)
        await new.admin.restore_backup(path)
        await new.admin.create_backup(path, keep=1)
        assert await contents(new) == expected
        await new.admin.delete_topics(applied or ["orders"])
        assert (await new.admin.create_backup(path)).topics == ()


async def test_a_rehearsal_does_not_end_the_backups_of_production(old, new, path):
    [last] = await old.admin.list_backups(path)
    await new.admin.restore_backup(path)
    for _ in range(3):
        await new.admin.create_backup(path, keep=2)
    await new.admin.verify_backup(path, backup_id=last.backup_id)
    await old.admin.create_backup(path, keep=2)
    with pytest.raises(errors.ForeignFolder):
        await new.admin.create_backup(path)
    assert last.backup_id in (await old.admin.create_backup(path, keep=2)).removed


async def test_a_confirmed_takeover_is_final(old, new, path):
    await new.admin.restore_backup(path)
    await new.admin.create_backup(path)
    await new.admin.create_backup(path, take_over=True)
    with pytest.raises(errors.ForeignFolder):
        await old.admin.create_backup(path)
    assert len((await new.admin.create_backup(path, keep=1)).removed) == 3


async def backup_ids(client, path, *, unconfirmed=False) -> list[str]:
    return [b.backup_id for b in await client.admin.list_backups(path) if b.unconfirmed == unconfirmed]


async def rehearse(client, path) -> None:
    await client.admin.restore_backup(path)
    await produce(client, "x")
    assert (await client.admin.create_backup(path)).unconfirmed


@pytest.mark.parametrize("released_format", [False, True])
async def test_each_cluster_expires_only_its_own_backups_by_its_own_retention(old, new, path, released_format):
    for _ in range(3):
        await old.admin.create_backup(path, keep=5)
    real = await backup_ids(old, path)
    await rehearse(new, path)
    if released_format:
        manifest = decode_manifest((path / "manifest").read_bytes(), "")
        manifest.guest, manifest.lineages = 0, []
        next(backup for backup in manifest.history if not backup.guest).pinned = True
        (path / "manifest").write_bytes(encode_manifest(manifest))
    for keep in 1, 2, None, None:
        await new.admin.create_backup(path, keep=keep)
    for client in old, new:
        with pytest.raises(errors.UsageError, match="--take-over"):
            await client.admin.create_backup(path, erase_deleted=True)
    rehearsed = await backup_ids(old, path, unconfirmed=True)
    assert (await backup_ids(old, path), len(rehearsed)) == (real, 2 + released_format)  # an upgrade protects one
    assert [(await old.admin.create_backup(path)).removed for _ in range(2)] == [(), (real[-1],)]
    await old.admin.create_backup(path, keep=1)
    for backup_id in rehearsed:
        assert (await old.admin.verify_backup(path, backup_id=backup_id)).unconfirmed
        (path / f"manifest-{backup_id}").unlink()
    assert "unconfirmed" not in str((await old.admin.create_backup(path, erase_deleted=True)).warnings)


async def test_a_restore_skips_unconfirmed_backups(tmp_path, old, new, path, capsys):
    await old.admin.create_backup(path)
    await rehearse(new, path)
    assert await asyncio.to_thread(run, ["admin", "backup", "verify", str(path), "--format=json"]) == 0
    assert json.loads("".join(capsys.readouterr()))["unconfirmed"]
    async with broker(tmp_path / "third") as third:
        assert "using the older backup" in await admin_command(third, "backup", "restore", path, "--yes")
        assert await contents(third) == await contents(old)
        second = await third.admin.create_backup(path)
    for backup_id in await backup_ids(old, path):
        await new.admin.create_backup(path, keep=1)
        warnings = await old.admin.restore_backup(path, ["orders"], rename={"orders": backup_id})
        assert backup_id in warnings[0] and len((await contents(old, backup_id))[2]) == 2
        (path / f"manifest-{backup_id}").unlink()
    with pytest.raises(errors.UsageError, match="--backup"):
        await old.admin.restore_backup(path)
    await new.admin.create_backup(path, take_over=True)
    assert not (await new.admin.verify_backup(path, backup_id=second.backup_id)).unconfirmed
    await old.admin.restore_backup(path, ["orders"], rename={"orders": "confirmed"})
    assert len((await contents(old, "confirmed"))[2]) == 3


@pytest.mark.parametrize("last_is_empty", [False, True])
async def test_a_rebuilt_cluster_with_a_longer_raft_log_expires_nothing(tmp_path, path, last_is_empty):
    async with broker(tmp_path / "old", "production") as old:
        await old.admin.create_topics(["orders"])
        await produce(old, "ab")
        await old.admin.create_backup(path)
        if last_is_empty:
            await old.admin.delete_topics(["orders"])
        assert not (await old.admin.create_backup(path)).unconfirmed
        real = await backup_ids(old, path)
    async with broker(tmp_path / "new", "production") as new:
        for number in range(20):
            await new.admin.alter_cluster_configs({"retention.ms": 10**9 + number})
        await new.admin.create_topics(["orders"])
        for _ in range(3):
            await new.admin.create_backup(path, keep=1)
        assert await backup_ids(new, path) == real
