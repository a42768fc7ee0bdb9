"""A release's remote objects, topic descriptions and demotions open in the working tree."""

import asyncio

import pytest

from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, DESCRIPTION_RELEASES, PREVIOUS, TIERED_RELEASES, on_releases
from tests.support.backup.backups import broker, contents, produce
from tests.support.clusters.demotion import described, until_out_of_path
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TIERED = {"segment.bytes": 4096, "retention.ms": -1, "remote.storage.enable": True, "local.retention.bytes": 0}


async def until_evicted(client, offset):
    async def is_evicted():
        return (await client.admin.describe_logs(["orders"]))[0].log.local_start_offset >= offset

    await until(is_evicted, f"the eviction up to offset {offset}")


@on_releases(*TIERED_RELEASES)
async def test_remote_records_are_read_and_continued(release, previous, tmp_path):
    (store := tmp_path / "store").mkdir()
    async with deploy(release, tmp_path / "broker", "standalone") as cluster:
        node, client = cluster.nodes[1], await cluster.client()
        with (node.directory / "flyq.toml").open("a") as config:
            config.write(f'[storage]\nremote_url = "{store}"\n')
        assert await node.stop() == 0
        await start(release, node)
        await client.admin.create_topics({"orders": {"num_partitions": 1, "configs": TIERED}})
        await produce(client, range(12))
        await until_evicted(client, 10)
        expected = await contents(client)

        await node.kill()
        await start(CURRENT, node)
        assert await contents(client) == expected
        await produce(client, range(12, 24))
        await until_evicted(client, 22)
        command = "consume", "orders", "-o", "start", "-n", 24, "-f", r"%k\n", "-b", cluster.bootstrap
        assert (await previous.run("flyq", *command)).split() == [str(key) for key in range(24)]


@on_releases(*DESCRIPTION_RELEASES)
async def test_a_store_is_restored_by_its_descriptions(release, tmp_path):
    (store := tmp_path / "store").mkdir()
    async with deploy(release, tmp_path / "broker", "standalone") as cluster, broker(tmp_path / "new") as new:
        node, client = cluster.nodes[1], await cluster.client()
        with (node.directory / "flyq.toml").open("a") as config:
            config.write(f'[storage]\nremote_url = "{store}"\n')
        assert await node.stop() == 0
        await start(release, node)
        await client.admin.create_topics({"orders": {"num_partitions": 1, "configs": TIERED}})
        await produce(client, range(12))
        await until_evicted(client, 10)
        await until(lambda: list(store.glob("*/*/*/topic-a")), "the description")
        written = (await contents(client))[2]
        await node.kill()

        await new.admin.restore_backup(store, configs={"remote.storage.enable": False})
        restored = (await contents(new))[2]
        assert len(restored) >= 10 and restored == written[: len(restored)]
        assert (await new.admin.describe_topics(["orders"]))["orders"].configs["segment.bytes"].value == "4096"


@pytest.mark.extended_except("0.9.0", PREVIOUS)
@on_releases(*TIERED_RELEASES)
async def test_a_demotion_outlasts_the_upgrade(release, tmp_path):
    async with deploy(release, tmp_path, "cluster") as cluster:
        client, nodes = await cluster.client(), cluster.nodes.values()
        await client.admin.create_topics({"orders": {"num_partitions": 1}})
        await produce(client, range(3))
        await client.admin.demote_broker(1)
        await until_out_of_path(cluster, cluster.nodes[1])
        demoted, expected = (await described(cluster, cluster.nodes[1])).demoted, await contents(client)

        await asyncio.gather(*(node.kill() for node in nodes))
        await start(CURRENT, *nodes)
        assert (await described(cluster, cluster.nodes[1])).demoted == demoted
        assert await client.admin.demote_broker(1, cancel=True)
        await cluster.in_sync()
        assert await contents(client) == expected
