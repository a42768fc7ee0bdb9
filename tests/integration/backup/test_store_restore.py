"""A remote store outlives its cluster (U16, U17)."""

import asyncio
import json
import re
import shutil
import sys

import pytest

import flyq
from flyq.backup.restoring.steps import Reporter
from flyq.client.bulk import remote
from flyq.client.bulk.remote import Remote
from flyq.model.errors import CorruptState, StorageFull, TopicExists, UsageError
from flyq.model.remote_description import decode_description
from flyq.protocol import apis
from flyq.replica.tiering import descriptions as remote_descriptions
from flyq.replica.tiering import removal as remote_removal
from tests.support.backup.backups import admin_command, broker, contents, produce
from tests.support.brokers.evictions import evict, tiered_broker
from tests.support.commands import ROOT, environment
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ORDINARY = {"remote.storage.enable": False}


@pytest.fixture(autouse=True)
def quick_rounds(monkeypatch):
    monkeypatch.setattr(remote_descriptions, "_POLL_SECONDS", 0.02)
    monkeypatch.setattr(remote_removal, "_POLL_SECONDS", 0.02)


def descriptions(store):
    paths = sorted(store.glob("*/*/0-*/topic-?"))
    return [decode_description(data, "").topic for path in paths if (data := path.read_bytes())]


def snapshot(store):
    return {path: path.is_file() and path.read_bytes() for path in store.rglob("*")}


@pytest.fixture
async def lost(tmp_path):
    """The store of a destroyed cluster, and its 12 records in objects of 4."""
    async with tiered_broker(tmp_path / "old") as old, flyq.connect(old.address) as client:
        await client.admin.create_topics({"events": {"num_partitions": 1, "configs": {"retention.ms": "30d"}}})
        await produce(client, range(12), topic="events")
        await evict(old, "events", (4, 8))
        records = (await contents(client, "events"))[2]
        await client.admin.create_partitions("events", 2)
        await until(lambda: any(it.partitions == 2 for it in descriptions(tmp_path / "old/store")))
    shutil.move(tmp_path / "old/store", tmp_path / "store")
    shutil.rmtree(tmp_path / "old")
    return tmp_path / "store", records


async def command(*arguments):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "flyq", *map(str, arguments), env=environment(), stdout=pipe, stderr=pipe
    )
    out, err = await process.communicate()
    assert process.returncode == 0, err
    return out.decode(), err.decode()


async def test_the_guide_recovers_a_destroyed_cluster(lost, tmp_path):
    (store, records), guide = lost, (ROOT / "docs/guides/tiered-storage.md").read_text()
    [script] = re.findall(r"(?s)```sh\n(.*?)```", guide.split("## Recover from the store")[1].split("\n## ")[0])
    steps, before = (
        [line.split()[1:] for line in script.replace("/mnt/store", str(store)).splitlines()],
        snapshot(store),
    )
    async with broker(tmp_path / "new") as new:
        _, preview = await command(*steps[0], "-b", new.address)
        assert all(text in preview for text in ("newest records", "groups, users", "deleted may return"))
        assert not await new.admin.list_topics()
        for step in steps[1:]:
            await command(*step, "-b", new.address)
        assert await contents(new, "recovered") == (0, 12, records)
        [topic] = (await Remote(new).metadata()).topics
        assert (topic.partitions, topic.configs["retention.ms"]) == (2, str(30 * 86_400_000))
    assert snapshot(store) == before
    out, _ = await command(
        "log", "dump", sorted(store.glob("*/*/*/0*"))[1], "--from-offset=5", "--print-data", "--format=json"
    )
    assert [json.loads(line)["data"][0]["offset"] for line in out.splitlines()] == [5, 6, 7]


async def test_an_interrupted_restore_continues_only_with_the_same_objects(lost, tmp_path, monkeypatch):
    (store, records), call_leader = lost, Remote.call_leader
    middle = sorted(store.glob("*/*/*/0*"))[1]
    shutil.move(middle, tmp_path / "middle")

    async def interrupted(self, topic, api, *arguments):
        response, data = await call_leader(self, topic, api, *arguments)
        if api is apis.RESTORE_RECORDS and response.next_offset == 8:
            raise UsageError("interrupted")
        return response, data

    async with broker(tmp_path / "new") as new:
        with pytest.raises(UsageError, match="need a backup"):
            await new.admin.restore_backup(store, standby=True)
        with monkeypatch.context() as patch, pytest.raises(UsageError, match="interrupted"):
            patch.setattr(Remote, "call_leader", interrupted)
            await new.admin.restore_backup(store, configs=ORDINARY)
        shutil.copy(tmp_path / "middle", middle)
        with pytest.raises(TopicExists, match="partly restored"):
            await new.admin.restore_backup(store, configs=ORDINARY)
        middle.unlink()
        warnings = await new.admin.restore_backup(store, configs=ORDINARY)
        assert "events-0 has a gap: the store lacks offsets 4 to 7" in warnings
        assert await contents(new, "events") == (0, 12, records[:4] + records[8:])


async def test_a_drill_finishes_while_the_oldest_objects_expire(lost, tmp_path, monkeypatch):
    store, records = lost
    oldest = sorted(store.glob("*/*/*/0*"))[0]
    monkeypatch.setattr(Reporter, "approve", lambda _, plan: oldest.unlink() or True)
    async with broker(tmp_path / "new") as new:
        warnings = await new.admin.restore_backup(store, configs=ORDINARY)
        assert "events-0 lacks offsets 0 to 3, which expired in the store during the restore" in warnings
        assert await contents(new, "events") == (0, 12, records[4:])


@pytest.mark.parametrize("interface", ["command", "asyncio", "sync"])
async def test_without_the_precheck_damage_stops_the_restore_midway(lost, tmp_path, interface):
    store, records = lost
    shutil.rmtree(store / "markers")
    middle = sorted(store.glob("*/*/*/0*"))[1]
    data = bytearray(middle.read_bytes())
    data[70] ^= 1
    middle.write_bytes(data)

    def restore_blocking(**options):
        with flyq.sync.connect(new.address) as client:
            client.admin.restore_backup(store, **options)

    async def restore(skipped=(), replace=False):
        """Return the error's message, if any."""
        if interface == "command":
            flags = [*(f"--skip-object={name}" for name in skipped), *["--replace"] * replace]
            arguments = store, "-c", "remote.storage.enable=false", "--skip-precheck", "--yes", *flags
            return await admin_command(new, "backup", "restore", *arguments, succeeds=bool(skipped))
        options = {"configs": ORDINARY, "skip_precheck": True, "skip_objects": skipped, "replace": replace}
        try:
            if interface == "sync":
                await asyncio.to_thread(restore_blocking, **options)
            else:
                await new.admin.restore_backup(store, **options)
        except (CorruptState, UsageError) as error:
            return error.message
        return ""

    async with broker(tmp_path / "new") as new:
        assert "cannot be combined with --replace" in await restore(replace=True)
        assert re.search(f"{middle.name} is damaged.*delete the incomplete topics", await restore())
        await new.admin.delete_topics(["events"])
        await restore(skipped=[middle.name])
        assert await contents(new, "events") == (0, 12, records[:4] + records[8:])


async def test_replace_leaves_the_topic_open_if_its_copy_does_not_fit(tmp_path, monkeypatch):
    async with broker(tmp_path / "data") as client:
        await client.admin.create_topics(["orders"])
        await client.admin.create_backup(tmp_path / "backup")
        await produce(client, "abc")
        before = await contents(client)
        with monkeypatch.context() as patch, pytest.raises(StorageFull, match="Nothing was changed"):
            patch.setattr(remote, "free_bytes", lambda broker: 7000)
            await client.admin.restore_backup(tmp_path / "backup", replace=True)
        assert await contents(client) == before
        await client.admin.restore_backup(tmp_path / "backup", replace=True)
        assert await contents(client) == (0, 0, [])


async def test_descriptions_follow_the_topic_and_go_with_it(tmp_path):
    store = tmp_path / "store"
    async with tiered_broker(tmp_path) as running, flyq.connect(running.address) as client:
        await client.admin.create_topics({"orders": {"num_partitions": 1}})
        await produce(client, range(2))
        await evict(running, "orders")
        for size in "100000", "200000", "300000":
            await client.admin.alter_configs("orders", {"retention.bytes": size})
            await until(lambda size=size: size in [it.configs.get("retention.bytes") for it in descriptions(store)])
        assert sorted(it.configs["retention.bytes"] for it in descriptions(store)) == ["200000", "300000"]
        [check] = await client.admin.verify_remote_store(await client.admin.describe_partitions(["orders"]))
        assert (check.objects, list(check.faults), check.error) == (1, [], None)
        await client.admin.delete_topics(["orders"])
        await until(lambda: [path.name for path in store.iterdir()] == ["markers"], "the removal")


async def test_a_restore_does_not_replace_the_topic_whose_objects_it_reads(tmp_path):
    store = tmp_path / "store"
    async with tiered_broker(tmp_path) as running, flyq.connect(running.address) as client:
        await client.admin.create_topics({"orders": {"num_partitions": 1}})
        await produce(client, range(8))
        await evict(running, "orders", (4,))
        await until(lambda: descriptions(store))
        before, records = snapshot(store), await contents(client, "orders")
        with pytest.raises(UsageError, match=r"would delete its objects.*--rename"):
            await client.admin.restore_backup(store, replace=True)
        await client.admin.restore_backup(store, ["orders"], rename={"orders": "copy"})
        assert await contents(client, "copy") == await contents(client, "orders") == records
        assert before.items() <= snapshot(store).items()
