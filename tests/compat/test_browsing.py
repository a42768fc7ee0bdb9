"""Lookups, backward reads and HTTP pages work in a cluster that is partly upgraded, with clients of both versions."""

from __future__ import annotations

from pathlib import Path

import aiohttp
import pytest

from flyq import TopicPartition
from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, Version
from tests.support.clusters.cluster import Node, ProcessCluster

pytestmark = pytest.mark.slow

PARTITIONS = 30
RECORDS = 2 * PARTITIONS


async def values(cluster: ProcessCluster, node: Node, token: str, route: str, **query: str | int) -> list[int]:
    """Return the values on all pages of a route."""
    found: list[int] = []
    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}, raise_for_status=True) as session:
        while True:
            url = f"https://{node.address}/v1/topics/t/{route}"
            async with session.get(url, params=query, ssl=cluster.tls) as response:
                page = await response.json()
            found += [int(record["value"]) for record in page["records"]]
            if not page.get("more", page["cursor"]):
                return found
            query["cursor"] = page["cursor"]


async def test_browsing_during_a_rolling_upgrade(previous: Version, tmp_path: Path) -> None:
    async with deploy(previous, tmp_path, "cluster") as cluster:
        assert await cluster.nodes[1].stop() == 0
        await start(CURRENT, cluster.nodes[1])
        client = await cluster.client()
        token = await client.admin.create_token(cluster.access.user)
        configs = {"index.secondary": "key", "retention.ms": "-1"}
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS, "configs": configs}})
        async with client.producer() as producer:
            for n in range(RECORDS):
                key, timestamp = b"k%d" % (n % 7), 1_700_000_000_000 + n
                await producer.send("t", b"%d" % n, key=key, partition=n % PARTITIONS, timestamp=timestamp)
        assert {it.leader for tp, it in (await cluster.partitions()).items() if tp.topic == "t"} == {1, 2, 3}
        newest_first = list(range(RECORDS))[::-1]
        matches = [n for n in newest_first if n % 7 == 3]

        assert [int(record.value) async for record in client.lookup("t", "key", "k3")] == matches
        async with client.consumer() as consumer:
            tps = [TopicPartition("t", number) for number in range(PARTITIONS)]
            assert [int(record.value) async for record in consumer.backwards(RECORDS, *tps)] == newest_first

        settings = ("--config", cluster.directory / "client.toml")
        printed = await previous.run("flyq", "tail", "t", "-n", RECORDS, *settings)
        assert list(map(int, printed.split())) == newest_first[::-1]
        printed = await previous.run("flyq", "consume", "t", "--where", "key=k3", "--order", "newest", *settings)
        assert list(map(int, printed.split())) == matches

        for node in (cluster.nodes[1], cluster.nodes[2]):  # each forwards to leaders of both versions
            assert await values(cluster, node, token, "records", backwards=1, limit=25) == newest_first
            # An old broker returns one partition after another.
            expected = matches if node is cluster.nodes[1] else sorted(matches, key=lambda n: n % PARTITIONS)
            assert await values(cluster, node, token, "lookup", field="key", value="k3") == expected
