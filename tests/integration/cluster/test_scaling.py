"""The documented procedures that add, remove and replace brokers."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from flyq.model.errors import InvalidRequest
from flyq.model.ids import TopicPartition
from flyq.testing import LocalCluster
from tests.support import forking
from tests.support.clusters.cluster import TIMEOUT, ProcessCluster
from tests.support.clusters.operations import round_trip
from tests.support.clusters.scaling import adopt, procedure, refusal, shell

pytestmark = pytest.mark.slow
forked_python = forking.fixture(*forking.WORKER)


async def test_add_replace_and_remove(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "new", security=True) as cluster:
        client = await cluster.client()
        await shell(cluster, procedure("Adding a broker"))
        four = adopt(cluster, 4)
        await cluster.start([four])
        await client.admin.create_topics({"orders": {"num_partitions": 4}})
        await round_trip(client, b"added")
        added = json.loads(await shell(cluster, "flyq admin brokers list --format json"))["brokers"][3]
        assert (added["voter"], added["rack"], added["replicas"] > 0) == (False, "host-d", True)
        with pytest.raises(InvalidRequest, match="is a voter"):
            await client.admin.drain_broker(1)

        await client.admin.create_topics({"single": {"num_partitions": 1, "replication_factor": 1}})
        await client.admin.reassign_partitions({TopicPartition("single", 0): [1]})
        await client.admin.wait_for_reassignments(timeout=TIMEOUT)
        await cluster.in_sync()
        await cluster.nodes[1].kill()

        async def fenced() -> bool:
            responses = [await node.get("/readyz") for node in cluster.others(cluster.nodes[1])]
            return all(status == 200 and 1 not in json.loads(body)["brokers"] for status, body in responses)

        await cluster.until(fenced, "broker 1 is fenced")
        assert "cannot fetch: single-0. " in await shell(cluster, procedure("Replacing a broker"))
        await cluster.start([adopt(cluster, 1)])
        await cluster.in_sync()
        await shell(cluster, "flyq admin topics delete single --yes")
        await four.restart()  # its configuration has the old address of broker 1
        await cluster.in_sync()
        await round_trip(client, b"replaced")

        await client.admin.drain_broker(4)
        assert "broker 4 kept" in await shell(cluster, "flyq admin brokers decommission 4 --cancel")
        assert not await client.admin.drain_broker(4, cancel=True)
        four.expect_running = False
        assert "broker 4 removed" in await shell(cluster, procedure("Removing a broker"))
        assert await four.wait_for_exit() == 1
        log = four.log.read_text()
        assert "the broker must stop: broker 4 was decommissioned" in log and "CRITICAL" not in log.upper()
        assert "broker 4 was decommissioned" in await refusal(four)
        del cluster.nodes[4]
        await cluster.in_sync()
        assert {frozenset(state.replicas) for state in (await cluster.partitions()).values()} == {frozenset((1, 2, 3))}
        await round_trip(client, b"removed")


@pytest.mark.heavy
async def test_a_local_cluster_removes_a_killed_observer(tmp_path: Path) -> None:
    async with LocalCluster(str(tmp_path)) as cluster, cluster.connect("test") as client:
        assert await cluster.add_broker() == 4
        await client.admin.create_topics({"orders": {"num_partitions": 4}})
        await round_trip(client, b"before")
        await cluster.kill(4)
        await cluster.guard(cluster.decommission(4))
        assert cluster.ids == [1, 2, 3]
        await round_trip(client, b"after")


@pytest.mark.parametrize("voter", [False, True])
async def test_a_broker_that_was_removed_while_down_stops(tmp_path: Path, voter: bool) -> None:
    async with ProcessCluster(tmp_path / "new", 3 if voter else 1, security=True) as cluster:
        if not voter:
            await shell(cluster, procedure("Adding a broker"))
            await cluster.start([adopt(cluster, 4)])
        removed = cluster.nodes[1 if voter else 4]
        await removed.stop()
        await shell(cluster, f"flyq admin brokers decommission {removed.node_id} --yes")
        assert f"the broker must stop: broker {removed.node_id} was decommissioned" in await refusal(removed)
