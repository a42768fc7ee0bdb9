"""A release's append journal is replayed (S12)."""

from __future__ import annotations

import asyncio

import pytest

from flyq.model.ids import TopicPartition
from tests.compat.checks import assert_healthy
from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, JOURNAL_RELEASES, PREVIOUS, TIMEOUT, on_releases
from tests.support.brokers.journal_writes import PARTITIONS, write, write_until

pytestmark = pytest.mark.slow


@pytest.mark.extended_except("0.5.0", PREVIOUS)
@on_releases(*JOURNAL_RELEASES)
async def test_a_journal_restores_its_records_after_an_upgrade(release, tmp_path):
    async with deploy(release, tmp_path, "standalone") as cluster, asyncio.timeout(TIMEOUT):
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
        await start(CURRENT, node)
        async with client.consumer("t", auto_offset_reset="earliest") as consumer:
            assert [(await consumer.getone()).value for _ in range(count)].count(value) == PARTITIONS
        await assert_healthy(cluster)


def has_both_journals(node):
    data = (node.data / "raft/journal").read_bytes()
    return data.endswith(bytes(1000)) and (node.data / "append-journal").exists()


async def test_a_rolling_upgrade_is_rolled_back_after_a_kill(previous, tmp_path):
    """The release gets a lone producer's append journal, and a Raft journal that ends with zeros."""
    partition, values = TopicPartition("t", 0), []
    async with deploy(previous, tmp_path, "cluster") as cluster, asyncio.timeout(TIMEOUT):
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

        *upgraded, last = nodes  # the last broker's upgrade would end rollbacks
        for count, node in enumerate(upgraded, 1):
            assert await node.stop() == 0
            await start(CURRENT, node)
            await cluster.in_sync()
            await write_and_commit(nodes[:count])
        for node in nodes:  # all at once, so that no broker can repair another
            await node.kill()
        await start(previous, *upgraded)
        assert (await client.admin.group_offsets("g"))[partition].offset == len(values)
        async with client.consumer("t", auto_offset_reset="earliest") as consumer:
            assert [(await consumer.getone()).value for _ in values] == values
        await start(previous, last)
        await cluster.in_sync()
        await write_and_commit([])
        async with client.consumer("t", auto_offset_reset="earliest") as consumer:
            assert [(await consumer.getone()).value for _ in values] == values
        await assert_healthy(cluster)
