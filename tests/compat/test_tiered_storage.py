"""A released broker's topic becomes tiered after an upgrade, and stores continue through upgrades and rollbacks."""

import pytest

from flyq.model.errors import UsageError
from tests.compat.deployment import deploy, replace
from tests.compat.versions import CURRENT, on_releases
from tests.support.backup.backups import broker, contents, produce
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@on_releases("0.8.0")
async def test_an_upgraded_topic_becomes_tiered(release, previous, tmp_path):
    (store := tmp_path / "store").mkdir()
    async with deploy(release, tmp_path / "broker", "standalone") as cluster:
        node, client = cluster.nodes[1], await cluster.client()
        with (node.directory / "flyq.toml").open("a") as file:
            file.write(f'[storage]\nremote_url = "{store}"\n')
        configs = {"segment.bytes": 4096, "retention.ms": -1}
        await client.admin.create_topics({"orders": {"num_partitions": 1, "configs": configs}})
        await produce(client, range(6))
        await replace(cluster, CURRENT, node)
        await produce(client, range(6, 12))
        expected = await contents(client)

        await client.admin.alter_configs("orders", {"remote.storage.enable": True, "local.retention.bytes": 0})

        async def is_evicted():
            return (await client.admin.describe_logs(["orders"]))[0].log.local_start_offset >= 10

        await until(is_evicted, "the eviction")
        assert await contents(client) == expected
        access = "-b", cluster.bootstrap
        keys = await previous.run("flyq", "consume", "orders", "-o", "start", "-n", 12, "-f", r"%k\n", *access)
        assert keys.split() == [str(key) for key in range(12)]
        assert "orders" in await previous.run("flyq", "admin", "topics", "describe", "orders", *access)
        assert await previous.run("flyq", "admin", "cluster", "health", *access) == "healthy\n"


@pytest.mark.heavy
async def test_lost_objects_are_repaired_across_a_rolling_upgrade_and_a_rollback(previous, tmp_path):
    (store := tmp_path / "store").mkdir()
    async with deploy(previous, tmp_path / "brokers", "cluster") as cluster:
        for node in cluster.nodes.values():
            with (node.directory / "flyq.toml").open("a") as file:
                file.write(f'\n[storage]\nremote_url = "{store}"\nhousekeeping_interval_ms = 200\n')
        client, configs = await cluster.client(), {"segment.bytes": 4096, "retention.ms": -1}
        await client.admin.create_topics({"orders": {"num_partitions": 1, "configs": configs}})
        await replace(cluster, previous, *cluster.nodes.values())
        await client.admin.alter_configs("orders", {"remote.storage.enable": True})
        written = 0

        async def grow(*, evict):
            nonlocal written
            first, written = written, written + 6

            async def is_done():
                logs = [it.log for it in await client.admin.describe_logs(["orders"])]
                return all((log.local_start_offset if evict else log.remote_end_offset) > first + 3 for log in logs)

            await client.admin.alter_configs("orders", {"local.retention.bytes": 0 if evict else -2})
            await produce(client, range(first, written))
            await until(is_done, "the eviction" if evict else "the uploads")

        await grow(evict=False)
        originals = {path: path.read_bytes() for path in sorted(store.glob("*/*/*/0*"))[:2]}
        missing, truncated = originals
        missing.unlink()
        truncated.write_bytes(originals[truncated][:100])
        upgraded = list(cluster.nodes.values())[:-1]  # the last broker's upgrade would end rollbacks
        for node in upgraded:
            await replace(cluster, CURRENT, node)
            await grow(evict=False)
        await until(lambda: missing.exists() and truncated.stat().st_size > 100, "the repair")
        assert {path: path.read_bytes() for path in originals} == originals

        for node in upgraded:
            await grow(evict=True)
            await replace(cluster, previous, node)
        await grow(evict=True)
        states = await client.admin.describe_partitions(["orders"])
        [check] = await client.admin.verify_remote_store(states, contents=True)
        assert check.error is None and not check.faults
        assert [record.offset for record in (await contents(client))[2]] == list(range(written))


@on_releases("0.9.0")
async def test_a_released_store_is_restored_and_gets_descriptions_after_an_upgrade(release, tmp_path):
    (store := tmp_path / "store").mkdir()
    async with deploy(release, tmp_path / "broker", "standalone") as cluster, broker(tmp_path / "new") as new:
        node, client = cluster.nodes[1], await cluster.client()
        with (node.directory / "flyq.toml").open("a") as file:
            file.write(f'\n[storage]\nremote_url = "{store}"\n')
        configs = {"segment.bytes": 4096, "retention.ms": -1}
        await client.admin.create_topics({"orders": {"num_partitions": 2, "configs": configs}})
        await replace(cluster, release, node)
        await client.admin.alter_configs("orders", {"remote.storage.enable": True, "local.retention.bytes": 0})

        async def grow(first):
            async def is_evicted():
                return any(it.log.local_start_offset > first + 3 for it in await client.admin.describe_logs(["orders"]))

            await produce(client, range(first, first + 6))
            await until(is_evicted, "the eviction")

        await grow(0)
        await replace(cluster, release, node)
        [directory] = {str(path.parent.parent.relative_to(store)) for path in store.glob("*/*/*/0*")}
        with pytest.raises(UsageError, match=f"no description of {directory} .*--store-topic"):
            await new.admin.restore_backup(store)
        await new.admin.restore_backup(store, store_topics={directory: "orders:2"})
        restored = (await contents(new))[2]
        assert len(restored) >= 4 and restored == (await contents(client))[2][: len(restored)]

        await replace(cluster, CURRENT, node)
        await until(lambda: len(list(store.glob("*/*/*/topic-a"))) == 2, "the descriptions")
        await grow(6)
        assert [record.offset for record in (await contents(client))[2]] == list(range(12))
        await new.admin.restore_backup(store, rename={"orders": "later"}, configs={"remote.storage.enable": False})
        assert len((await contents(new, "later"))[2]) >= 10
        await client.admin.delete_topics(["orders"])
        await until(lambda: not list(store.glob("*/*/*/0*")), "the removal")
        assert await CURRENT.run("flyq", "admin", "cluster", "health", "-b", cluster.bootstrap) == "healthy\n"
