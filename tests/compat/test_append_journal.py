"""A release's append journal is replayed (S12). Releases without one refuse it, until a clean stop (S14)."""

from __future__ import annotations

import asyncio

import pytest

from flyq.model.ids import TopicPartition
from tests.compat.checks import assert_healthy
from tests.compat.deployment import deploy, launch, start
from tests.compat.versions import CURRENT, JOURNAL_RELEASES, TIMEOUT, on_releases
from tests.support.brokers.journal_writes import PARTITIONS, write, write_until

pytestmark = pytest.mark.slow


@on_releases("0.4.0")
async def test_a_rollback_needs_a_clean_stop_or_a_replay(release, tmp_path):
    async with deploy(CURRENT, tmp_path, "standalone", at_lowest_level=True) as cluster:
        [node], client = cluster.nodes.values(), await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS}})
        journal = node.data / "append-journal"
        count = await write_until(client, journal.exists)
        await node.kill()
        await launch(release, node)
        node.expect_running = False
        assert await node.wait_for_exit() != 0
        assert "has data format 4" in node.tail()

        await CURRENT.run("flyq", "log", "replay", node.data)
        await start(release, node)
        assert await node.stop() == 0
        await start(CURRENT, node)
        count += await write_until(client, journal.exists)
        assert await node.stop() == 0
        await start(release, node)
        async with asyncio.timeout(60), client.consumer("t", auto_offset_reset="earliest") as consumer:
            assert [(await consumer.getone()).value for _ in range(count)] == [b"x"] * count


@on_releases(*JOURNAL_RELEASES)
@pytest.mark.parametrize("direction", ["upgrade", "rollback"])
async def test_a_journal_restores_its_records_in_the_other_version(release, tmp_path, direction):
    writer, reader = (release, CURRENT) if direction == "upgrade" else (CURRENT, release)
    async with deploy(writer, tmp_path, "standalone", at_lowest_level=True) as cluster, asyncio.timeout(TIMEOUT):
        [node], client = cluster.nodes.values(), await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS}})
        journal = node.data / "append-journal"
        count, value = await write_until(client, journal.exists), b"none"
        async with client.producer() as producer:
            while not journal.exists() or journal.read_bytes().count(value) < PARTITIONS:
                await write(producer, value := b"<after %d>" % count)
                count += PARTITIONS
        await node.kill()
        # As after a power failure, only the journal has each partition's last record.
        for segment in node.data.glob("t-*/*.log"):
            data = segment.read_bytes()
            assert value in data
            segment.write_bytes(data.replace(value, bytes(len(value))))
        await start(reader, node)
        async with client.consumer("t", auto_offset_reset="earliest") as consumer:
            assert [(await consumer.getone()).value for _ in range(count)].count(value) == PARTITIONS
        await assert_healthy(cluster)


def has_both_journals(node):
    data = (node.data / "raft/journal").read_bytes()
    return data.endswith(bytes(1000)) and (node.data / "append-journal").exists()


@on_releases("0.10.0")
@pytest.mark.parametrize("kind", ["standalone", "cluster"])
async def test_a_rolling_upgrade_is_rolled_back_after_a_kill(release, tmp_path, kind):
    """The release gets a lone producer's append journal, and a Raft journal that ends with zeros."""
    partition, values = TopicPartition("t", 0), []
    async with deploy(release, tmp_path, kind) as cluster, asyncio.timeout(TIMEOUT):
        nodes, client = list(cluster.nodes.values()), await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": 1, "replication_factor": len(nodes)}})

        async def write_and_commit(upgraded):
            """Return once the `upgraded` brokers have those files."""
            async with client.producer() as producer:
                while True:
                    for _ in range(20):
                        values.append(b"%d" % len(values))
                        await producer.send_and_wait("t", values[-1])
                    await client.admin.reset_group_offsets("g", {partition: len(values)})
                    if all(map(has_both_journals, upgraded)):
                        return

        for count, node in enumerate(nodes, 1):
            assert await node.stop() == 0
            await start(CURRENT, node)
            await cluster.in_sync()
            await write_and_commit(nodes[:count])
        for node in nodes:  # all at once, so that no broker can repair another
            await node.kill()
        await start(release, *nodes)
        await cluster.in_sync()
        assert (await client.admin.group_offsets("g"))[partition].offset == len(values)
        await write_and_commit([])
        async with client.consumer("t", auto_offset_reset="earliest") as consumer:
            assert [(await consumer.getone()).value for _ in values] == values
        await assert_healthy(cluster)
