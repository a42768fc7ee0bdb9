"""The documented recovery: from the loss of a cluster, through apply and restore, to the next backup."""

from __future__ import annotations

import shutil

import aiohttp
import pytest

from flyq import errors
from flyq.client.backup.remote import Remote
from flyq.client.backup.restore import RestoreRun
from tests.support.backups import ORDERS, admin_command, broker, contents, produce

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
    assert "takes over the location" in await admin_command(new, *scheduled)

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
