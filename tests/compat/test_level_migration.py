"""Clusters and clients that are too old: a broker raises the level or says what it waits for (M9)."""

import asyncio
import subprocess

import pytest

from flyq.model.feature_levels import BASE_LEVEL, HIGHEST_LEVEL
from flyq.model.releases import OLDEST_RELEASE, UPGRADE_PROCEDURE, is_too_old, outdated_peer_text
from tests.compat.checks import assert_healthy, dump, feature_level
from tests.compat.deployment import deploy, launch, replace, start
from tests.compat.versions import CURRENT, RELEASES, TIMEOUT, on_releases
from tests.support.backup.backups import produce

pytestmark = pytest.mark.slow

FENCING = "fencing this broker until the feature level is raised"
TOO_OLD = list(RELEASES)[: list(RELEASES).index(OLDEST_RELEASE)]
EACH_THAT_IS_TOO_OLD = on_releases(
    TOO_OLD[0], *(pytest.param(name, marks=pytest.mark.heavy) for name in TOO_OLD[1:-1]), TOO_OLD[-1]
)


async def until_it_waits_for(cluster, node, brokers):
    reason = f"{brokers} last ran a release without feature level {BASE_LEVEL}; {UPGRADE_PROCEDURE}"

    async def is_reported():
        status, body = await node.get("/readyz")
        return status == 503 and reason in body

    await cluster.until(is_reported, f"{node!r} waits for {brokers}")
    assert node.log.read_text().count(reason) == 1


async def failure(version, *arguments):
    options = {"env": version.environment(), "capture_output": True, "text": True, "timeout": TIMEOUT}
    result = await asyncio.to_thread(subprocess.run, version.command("flyq", *arguments), **options)
    assert result.returncode, result.stdout
    return result.stderr


async def is_fenced(client, node):
    return any(it.fenced for it in (await client.admin.describe_cluster()).brokers if it.broker_id == node.node_id)


async def has_no_groups(client):
    return not await client.admin.list_groups()


def test_only_the_releases_before_the_oldest_accepted_one_are_refused():
    assert list(filter(is_too_old, RELEASES)) == TOO_OLD


@pytest.mark.extended
@on_releases(pytest.param("0.1.0", marks=pytest.mark.heavy), "0.8.0")
async def test_a_broker_that_skipped_a_release_waits_and_can_go_through_it(release, last_low_level, previous, tmp_path):
    async with deploy(release, tmp_path, "cluster") as cluster:
        await release.run("application", "populate", tmp_path)
        before, level = await dump(release, cluster), await feature_level(cluster)
        one, two, three = cluster.nodes.values()
        assert await one.stop() == 0
        await launch(CURRENT, one)
        await until_it_waits_for(cluster, one, "brokers 2, 3")
        client = await cluster.client()
        await cluster.until(lambda: is_fenced(client, one), "it has fenced itself")
        await client.admin.create_topics({"meanwhile": {"num_partitions": 3, "replication_factor": 3}})
        async with client.producer() as producer:
            for partition in range(3):
                await producer.send_and_wait("meanwhile", b"the others still serve", partition=partition)
        assert await feature_level(cluster) == level

        assert await one.stop() == 0
        await start(last_low_level, one)
        await cluster.in_sync()
        await replace(cluster, last_low_level, two, three)
        await replace(cluster, previous, one, two, three)
        await replace(cluster, CURRENT, one)
        assert await feature_level(cluster) == BASE_LEVEL
        assert await dump(CURRENT, cluster) == before
        await assert_healthy(cluster)


@on_releases("0.1.0", pytest.param("0.8.0", marks=pytest.mark.heavy))
async def test_a_lost_broker_starts_empty_after_a_full_stop(release, tmp_path):
    async with deploy(release, tmp_path, "cluster") as cluster:
        await release.run("application", "populate", tmp_path)
        before, (one, two, lost) = await dump(release, cluster), cluster.nodes.values()
        await asyncio.gather(*(node.kill() for node in (one, two, lost)))
        lost.wipe()
        await launch(CURRENT, one, two)
        for node in (one, two):
            await until_it_waits_for(cluster, node, "broker 3")
        await cluster.until(lambda: all(FENCING in node.log.read_text() for node in (one, two)), "they are fenced")
        await start(CURRENT, lost)
        await asyncio.gather(one.ready(), two.ready())
        assert await feature_level(cluster) == HIGHEST_LEVEL
        assert await dump(CURRENT, cluster) == before
        await CURRENT.run("application", "resume", tmp_path)
        await assert_healthy(cluster)


@on_releases("0.1.0")
async def test_a_journal_replays_as_at_its_own_level(release, tmp_path):
    """At the current level, the same commands would create the topic and keep the group."""
    async with deploy(release, tmp_path, "standalone") as cluster:
        client, node = await cluster.client(), cluster.nodes[1]
        await client.admin.create_topics(["orders"])
        await failure(release, "admin", "topics", "create", "__refused", "-b", cluster.bootstrap)
        options = {"group_id": "left", "auto_offset_reset": "earliest", "enable_auto_commit": False}
        async with client.consumer("orders", **options) as consumer:
            await cluster.until(lambda: consumer.assignment, "the consumer has joined")
        await cluster.until(lambda: has_no_groups(client), "the group is deleted")
        await node.kill()
        journal = (node.data / "raft/journal").read_bytes()
        assert b"__refused" in journal and b"left" in journal

        await start(CURRENT, node)
        assert {topic.name for topic in await client.admin.list_topics()} == {"orders", "__consumer_offsets"}
        assert await has_no_groups(client)


@on_releases("0.11.0")
async def test_each_broker_of_the_last_refused_release_is_named_once(release, tmp_path):
    async with deploy(release, tmp_path, "cluster") as cluster:
        await (await cluster.client()).admin.create_topics({"orders": {"num_partitions": 1}})
        one, two, three = cluster.nodes.values()
        await replace(cluster, CURRENT, one)
        errors = [outdated_peer_text(node.node_id) for node in (two, three)]
        await cluster.until(lambda: all(error in one.log.read_text() for error in errors), "it names the others")
        await replace(cluster, release, two)
        lines = [line for line in one.log.read_text().splitlines() if UPGRADE_PROCEDURE in line]
        assert len(lines) == 2 and all("ERROR" in line for line in lines)


@on_releases(pytest.param("0.9.0", marks=pytest.mark.heavy), "0.10.0")
async def test_an_older_leader_that_has_the_level_is_named_once(release, tmp_path):
    async with deploy(release, tmp_path, "cluster") as cluster:
        client = await cluster.client()
        await client.admin.create_topics({"orders": {"num_partitions": 1}})
        leader = await cluster.leader("orders")
        follower = cluster.others(leader)[0]
        assert await follower.stop() == 0
        await start(CURRENT, follower)
        await produce(client, range(5))
        await cluster.until(lambda: UPGRADE_PROCEDURE in follower.log.read_text(), "the follower names the leader")
        await produce(client, range(5))
        [line] = [
            line
            for line in follower.log.read_text().splitlines()
            if UPGRADE_PROCEDURE in line and f"broker {leader.node_id} " in line
        ]
        assert "ERROR" in line


@EACH_THAT_IS_TOO_OLD
async def test_an_old_command_is_refused(release, flyq_broker):
    error = await failure(release, "admin", "topics", "list", "-b", flyq_broker.bootstrap_servers)
    assert f"the broker needs {OLDEST_RELEASE} or later; upgrade the client" in error


@on_releases("0.6.0")
async def test_an_old_command_writes_no_backup(release, flyq_broker, tmp_path):
    await flyq_broker.aio.create_topic("orders")
    error = await failure(release, "admin", "backup", "create", tmp_path, "-b", flyq_broker.bootstrap_servers)
    assert "upgrade the client" in error
    assert not list(tmp_path.glob("manifest*"))


@EACH_THAT_IS_TOO_OLD
async def test_a_command_refuses_an_old_broker(release, tmp_path):
    async with deploy(release, tmp_path, "standalone") as cluster:
        error = await failure(CURRENT, "admin", "topics", "list", "-b", cluster.bootstrap)
    assert cluster.bootstrap in error and OLDEST_RELEASE in error and "upgrade" in error
