"""A group that starts at "latest" skips nothing during and after a rolling upgrade."""

import asyncio
from pathlib import Path

import pytest

from flyq import TopicPartition
from flyq.client.cluster.cluster import Cluster
from flyq.model.errors import NotAvailable, UnknownPartition
from flyq.model.messages.core import ListOffsetsResponse, OffsetResult, error_fields
from flyq.protocol import apis
from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, TIMEOUT, Version
from tests.support.clusters.cluster import ProcessCluster

pytestmark = pytest.mark.slow

LATEST = {"auto_offset_reset": "latest"}


def connect(cluster: ProcessCluster, **options):
    """The cluster's shared client has a short request timeout, and would give up storing start offsets after 1.25 s."""
    return cluster.connect(cluster.access.user, cluster.access.password, **options)


async def write_then_read(cluster: ProcessCluster, partitions: int, value: bytes) -> None:
    client = await cluster.client()
    async with client.producer() as producer:
        for partition in range(partitions):
            await producer.send_and_wait("t", value, partition=partition)
    async with client.consumer("t", group_id="g", **LATEST) as consumer:
        assert [(await consumer.getone()).value for _ in range(partitions)] == [value] * partitions


async def test_start_offsets_across_a_rolling_upgrade(previous: Version, tmp_path: Path) -> None:
    async with deploy(previous, tmp_path, "cluster") as cluster, asyncio.timeout(TIMEOUT):
        client = await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        for partitions, node in enumerate(cluster.nodes.values(), 2):
            await client.admin.create_partitions("t", partitions)
            async with connect(cluster) as first, first.consumer("t", group_id="g", **LATEST) as consumer:
                consumer._session.set_auto_commits(False)  # leaves only the start offsets, as a crash does
            assert await node.stop() == 0
            await start(CURRENT, node)
            await cluster.in_sync()
            await write_then_read(cluster, partitions, b"step %d" % partitions)
        await client.admin.create_partitions("t", 6)
        await write_then_read(cluster, 6, b"upgraded")


class LaggingBrokers:
    """Replaces `Cluster.request`. A broker responds with the `stale` metadata until it has served a read barrier."""

    def __init__(self, stale, leader_lags):
        self._request, self._stale, self._current = Cluster.request, stale, set()
        self._leader_lags = leader_lags

    async def request(self, cluster, connection, api, message, response, **options):
        if api is apis.METADATA and self._stale and connection.hello.broker_id not in self._current:
            return self._stale, b""
        if api is apis.LIST_OFFSETS and self._leader_lags and any(query.partition for query in message.partitions):
            self._leader_lags = False
            unknown = OffsetResult(**error_fields(UnknownPartition()))
            return ListOffsetsResponse([unknown] * len(message.partitions)), b""
        if api is apis.FIND_COORDINATOR:  # otherwise the member could store the start offset later
            raise NotAvailable
        result = await self._request(cluster, connection, api, message, response, **options)
        if api is apis.OFFSET_FETCH:
            self._current.add(connection.hello.broker_id)
        return result


async def subscribe_on_lagging_brokers(cluster: ProcessCluster, topic: str) -> list[int]:
    """Return the partitions in which a new group skips a record that is written after it has subscribed."""
    async with connect(cluster) as client:
        await client.admin.create_topics({topic: {"num_partitions": 1}})
        views = [await node.metadata(TIMEOUT) for node in cluster.nodes.values()]
        stale = max(filter(None, views), key=lambda view: view.index)
        await client.admin.create_partitions(topic, 2)
    brokers = LaggingBrokers(stale if topic == "metadata" else None, topic == "leader")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Cluster, "request", lambda *args, **options: brokers.request(*args, **options))
        async with connect(cluster, close_timeout_ms=1_000) as client:
            async with client.consumer(topic, group_id=topic, **LATEST) as consumer:
                consumer._session.set_auto_commits(False)
            patch.undo()
            partitions = [TopicPartition(topic, partition) for partition in range(2)]
            async with client.producer() as producer:
                for tp in partitions:
                    await producer.send_and_wait(topic, b"value", partition=tp.partition)
            async with client.consumer(group_id=topic, **LATEST) as consumer:
                await consumer.assign(partitions)
                return [tp.partition for tp in partitions if await consumer.position(tp)]


async def test_start_offsets_cover_a_partition_that_a_broker_does_not_know_yet(tmp_path):
    async with deploy(CURRENT, tmp_path, "cluster") as cluster, asyncio.timeout(TIMEOUT):
        skipped = {lag: await subscribe_on_lagging_brokers(cluster, lag) for lag in ("metadata", "leader")}
        assert skipped == {"metadata": [], "leader": []}
