"""Changing the voters of a running cluster, and recovering from a lost majority, with the documented commands."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from flyq import Client, OffsetAndMetadata
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import InvalidRequest, NotAvailable, RequestTimedOut, UnknownBroker
from flyq.model.ids import TopicPartition
from flyq.storage.datadir.directory import have_voters_changed
from tests.integration.cluster.replicated_metadata import wait_for_metadata
from tests.support import forking
from tests.support.clusters.cluster import TIMEOUT, Node, ProcessCluster
from tests.support.clusters.operations import round_trip
from tests.support.clusters.scaling import adopt, expect_voters, procedure, refusal, shell, with_free_ports
from tests.support.clusters.traffic import Traffic
from tests.support.kafka.admin_requests import QUORUM
from tests.support.kafka.listener import KafkaCluster, raw_client

pytestmark = pytest.mark.slow
forked_python = forking.fixture(*forking.WORKER)


async def write_brokers(cluster: ProcessCluster, command: str, *ids: int) -> list[Node]:
    lines = [f"flyq admin brokers {command} {broker}@127.0.0.1 --dir new" for broker in ids]
    await shell(cluster, with_free_ports("\n".join(lines)))
    return [adopt(cluster, broker) for broker in ids]


async def kill(cluster: ProcessCluster, broker_id: int) -> None:
    """Kill a broker, and wait until the others have fenced it."""
    await cluster.nodes[broker_id].kill()

    async def fenced() -> bool:
        responses = [await node.get("/readyz") for node in cluster.nodes.values() if node.running]
        return all(status == 200 and broker_id not in json.loads(body)["brokers"] for status, body in responses)

    await cluster.until(fenced, f"broker {broker_id} is fenced")


async def has_no_controller(node: Node) -> bool:
    return "no controller is elected" in await node.reasons()


@pytest.mark.heavy
async def test_one_to_three_to_five_and_back_without_a_failed_write(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "new", 1) as cluster, Traffic(cluster, senders=1, rate=10) as traffic:
        admin = (await cluster.client()).admin
        added = await write_brokers(cluster, "add", 2, 3, 4, 5)
        with pytest.raises(UnknownBroker, match="broker 2 has not joined the cluster; start it"):
            await admin.set_voters([1, 2, 3])
        await cluster.start(added)
        plan = json.loads(await shell(cluster, "flyq admin raft voters set 1-3 --dry-run --format json"))
        assert plan["steps"] == [{"action": "add", "broker": 2}, {"action": "add", "broker": 3}]
        assert "the voters changed from 1 to 1,2,3" in await shell(cluster, procedure("Changing the voters"))
        await admin.create_topics(["later"])
        assert {len(state.replicas) for state in await admin.describe_partitions(["traffic", "later"])} == {3}

        await admin.set_voters([1, 2, 3, 4], allow_even=True)
        assert "even-voters" in await shell(cluster, "flyq admin cluster health", code=10)
        for voters in ([1, 2, 3, 4, 5], [3, 4, 5], [2], [1, 2, 3]):
            assert (await admin.set_voters(voters)).voters == voters
            assert not (await admin.set_voters(voters)).steps
            await expect_voters(cluster, *voters)
            assert [b.broker_id for b in (await admin.describe_cluster()).brokers if b.voter] == voters
            await traffic.acknowledged(2)

        await cluster.in_sync()
        await kill(cluster, 3)
        with pytest.raises(NotAvailable, match=r"would have no quorum.*the voters are \[1, 2, 3\]"):
            await admin.set_voters([3], timeout_ms=4_000)
        await admin.set_voters([1, 2, 4])
        await cluster.nodes[3].start()
        await expect_voters(cluster, 1, 2, 4)
        await admin.set_voters([1])
        await traffic.acknowledged(2)
        await traffic.verify(identical=False)
        assert not traffic.errors


@pytest.mark.heavy
async def test_a_cluster_outlives_its_founder(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "new", 1) as cluster:
        client = await cluster.client()
        await client.admin.create_topics({"orders": {"num_partitions": 4}})
        await round_trip(client, b"founder")
        two, three = await write_brokers(cluster, "add", 2, 3)
        await two.start()
        await client.admin.set_voters([2])
        await cluster.start([three])  # it knows only broker 1, which is not the controller
        await client.admin.set_voters([1, 2, 3])
        await shell(cluster, "flyq admin cluster rebalance --min-replication-factor 2 --wait --yes")

        await cluster.nodes[1].kill()
        cluster.nodes[1].wipe()
        await cluster.start([cluster.nodes[1]])
        await cluster.in_sync()
        one = cluster.nodes.pop(1)
        try:
            assert "the voters are 2,3" in await shell(cluster, "flyq admin brokers decommission 1 --yes")
            assert await one.wait_for_exit() == 1
        finally:
            await one.kill()
        assert f'bootstrap_servers = "{two.address},{three.address}"' in (cluster.directory / "client.toml").read_text()
        await shell(cluster, "flyq admin brokers add 4@127.0.0.1:{}:{}:{} --dir new".format(*cluster.ports))
        await cluster.start([adopt(cluster, 4)])  # at the founder's address
        await client.admin.set_voters([2, 3, 4])

        await asyncio.gather(*(node.kill() for node in cluster.nodes.values()))
        for node in cluster.nodes.values():
            (node.data / "raft/hints").unlink()  # as after a power loss, no entry is known to be committed
        await cluster.start()
        await round_trip(client, b"successors")


async def test_recovery_from_a_lost_majority(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "new") as cluster:
        one, two, three = cluster.nodes.values()
        async with cluster.connect("", "") as client:
            await client.admin.create_topics({"orders": {"num_partitions": 4}, "single": {"replication_factor": 1}})
            await client.admin.reassign_partitions({TopicPartition("single", 0): [2]})
            await client.admin.wait_for_reassignments(timeout=TIMEOUT)
            await cluster.start(await write_brokers(cluster, "add", 4))
            await round_trip(client, b"before")
        await cluster.in_sync()
        command, four = "flyq admin raft recover new/1/flyq.toml", cluster.nodes[4]
        assert "in use" in await shell(cluster, f"! {command} --yes")
        await asyncio.gather(two.kill(), three.kill())
        await cluster.until(lambda: has_no_controller(one), "broker 1 has no controller")
        await four.kill()
        async with cluster.connect("", "", one) as client:
            with pytest.raises(RequestTimedOut, match="no controller is elected"):
                await client.admin.set_voters([1], timeout_ms=300)
        await one.kill()

        logs = {path: path.read_bytes() for path in one.data.glob("*/*.log")}
        preview = await shell(cluster, command, code=2)
        assert all(text in preview for text in ("lost brokers: 2,3", "single", "no replica remains", "Pass --yes"))
        assert "broker 1 is the only voter" in await shell(cluster, f"{command} --yes")
        assert logs and logs == {path: path.read_bytes() for path in logs}
        await one.start()
        client = await cluster.client()
        await round_trip(client, b"alone")
        async with asyncio.timeout(TIMEOUT), client.consumer("orders", auto_offset_reset="earliest") as consumer:
            assert sorted([(await consumer.getone()).value for _ in range(80)]) == [b"alone"] * 40 + [b"before"] * 40

        assert "recover" in await refusal(two)
        (four.data / "raft").rename(tmp_path / "raft")
        await four.start()
        with pytest.raises(InvalidRequest, match="is draining"):
            await client.admin.set_voters([1, 2, 4])
        for node in (two, three):
            shutil.rmtree(node.directory)
        await cluster.start(await write_brokers(cluster, "replace", 2, 3))
        await shell(cluster, procedure("Changing the voters"))
        await cluster.in_sync()
        await one.kill()
        await round_trip(client, b"restored")


async def test_a_survivor_that_was_behind_serves_its_records_and_reports_the_loss(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "new") as cluster:
        one, two, three = cluster.nodes.values()
        async with cluster.connect("", "") as client:
            await client.admin.create_topics({"orders": {"num_partitions": 4}})
            await round_trip(client, b"before")
            await cluster.in_sync()
            await one.stop()
            await round_trip(client, b"lost")
        await asyncio.gather(two.kill(), three.kill())
        assert "was not in sync" in await shell(cluster, "flyq admin raft recover new/1/data --yes")
        await one.start()
        client = await cluster.client()
        assert all(state.data_loss_possible for state in await client.admin.describe_partitions(["orders"]))
        await round_trip(client, b"after")
        async with asyncio.timeout(TIMEOUT), client.consumer("orders", auto_offset_reset="earliest") as consumer:
            assert sorted([(await consumer.getone()).value for _ in range(80)]) == [b"after"] * 40 + [b"before"] * 40
        assert "broker 2 removed" in await shell(cluster, "flyq admin brokers decommission 2 --yes")


@pytest.mark.heavy
async def test_a_recovery_from_the_older_of_two_survivors(tmp_path: Path) -> None:
    """Broker 2 has records of leader epochs that broker 1 never heard of, at offsets that broker 1 uses again."""
    async with ProcessCluster(tmp_path / "new") as cluster:
        one, two, three = cluster.nodes.values()
        async with cluster.connect("", "") as client:
            await client.admin.create_topics({"orders": {"num_partitions": 4, "configs": {"min.insync.replicas": 1}}})
            await round_trip(client, b"before")
            await cluster.in_sync()
            await wait_for_metadata(client.admin)  # broker 1 must have the committed offsets
            await kill(cluster, 1)
            await round_trip(client, b"lost")
        command = "flyq admin raft recover new/1/data --lost 3 --yes"
        assert "brokers 2,3 are running" in await shell(cluster, command, code=2)
        assert not (one.data / "raft/history").exists()
        await two.stop()
        await three.kill()
        await shell(cluster, command)
        await one.start()
        client = await cluster.client()
        await round_trip(client, b"after")

        (two.data / "raft").rename(tmp_path / "raft")
        (two.data / "metadata.accept-older").touch()
        await two.start()
        await client.admin.remove_broker(3)
        await cluster.in_sync()
        assert sum(b"lost" in path.read_bytes() for path in two.data.glob("set-aside/**/*.log")) == 4
        await client.admin.set_voters([2])
        await one.stop()
        async with asyncio.timeout(TIMEOUT), client.consumer("orders", auto_offset_reset="earliest") as consumer:
            assert sorted([(await consumer.getone()).value for _ in range(80)]) == [b"after"] * 40 + [b"before"] * 40


async def run_jobs(client: Client, count: int) -> list[bytes]:
    values = []
    async with asyncio.timeout(TIMEOUT), client.worker("jobs", group_id="workers") as worker:
        async for job in worker:
            await job.accept()
            values.append(job.record.value)
            if len(values) == count:
                break
    return sorted(values)


async def send(client: Client, topic: str, *values: bytes) -> None:
    async with asyncio.timeout(TIMEOUT), client.producer() as producer:
        for value in values:
            await producer.send(topic, value)


async def test_no_job_is_skipped_when_the_survivor_lacks_finished_ones(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "new") as cluster:
        one, two, three = cluster.nodes.values()
        async with cluster.connect("", "") as client:
            await client.admin.create_topics({"jobs": {"num_partitions": 1}})
            await send(client, "jobs", b"done", b"next")
            assert await run_jobs(client, 1) == [b"done"]
            await cluster.in_sync()
            await one.stop()
            shutil.copytree(one.data, tmp_path / "copy")
            await send(client, "jobs", b"lost", b"lost")
            assert await run_jobs(client, 3) == [b"lost", b"lost", b"next"]
            await one.start()
            await cluster.in_sync()
            await one.stop()
        await asyncio.gather(two.kill(), three.kill())
        # The metadata knows that four jobs are finished, but the replica has only two.
        [replica] = one.data.glob("jobs*")
        shutil.rmtree(replica)
        for name in (replica.name, "checkpoint"):
            (tmp_path / "copy" / name).rename(one.data / name)
        await shell(cluster, "flyq admin raft recover new/1/data --yes")
        await one.start()
        client = await cluster.client()
        await send(client, "jobs", b"a", b"b", b"c")
        assert await run_jobs(client, 3) == [b"a", b"b", b"c"]


@pytest.mark.extended
async def test_a_second_recovered_survivor_keeps_its_sole_replica_but_not_its_commits(tmp_path: Path) -> None:
    async def commit(client: Client, note: bytes) -> None:
        await client.admin.reset_group_offsets("g", {TopicPartition("jobs", 0): OffsetAndMetadata(0, note.decode())})

    async def has_logged(note: bytes) -> bool:
        return any(note in path.read_bytes() for path in two.data.glob("__consumer_offsets*/*.log"))

    async with ProcessCluster(tmp_path / "new") as cluster:
        one, two, three = cluster.nodes.values()
        async with cluster.connect("", "") as client:
            await client.admin.create_topics({"jobs": {"num_partitions": 1, "replication_factor": 1}})
            await client.admin.reassign_partitions({TopicPartition("jobs", 0): [2]})
            await client.admin.wait_for_reassignments(timeout=TIMEOUT)
            await commit(client, b"common commit")
            await send(client, "jobs", b"before")
        await three.stop()  # both others must store its fencing, and so everything before it
        await asyncio.gather(one.kill(), two.kill())
        await shell(cluster, "flyq admin raft recover new/2/data --lost 3 --yes")
        await two.start()
        async with cluster.connect("", "", two) as client:
            await commit(client, b"lost commit")
            await send(client, "jobs", b"between")
        await cluster.until(lambda: has_logged(b"lost commit"), "the commit is logged")
        await two.stop()

        await shell(cluster, "flyq admin raft recover new/1/data --lost 3 --yes")
        await one.start()
        client = await cluster.client()
        await commit(client, b"kept commit")
        (two.data / "raft").rename(tmp_path / "raft")
        (two.data / "metadata.accept-older").touch()
        await two.start()
        await send(client, "jobs", b"later")
        assert await run_jobs(client, 3) == [b"before", b"between", b"later"]
        await two.stop()
        assert await has_logged(b"kept commit") and not await has_logged(b"lost commit")


@pytest.mark.extended
async def test_a_sole_founder_returns_after_a_recovery_from_its_observer(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "new", 1) as cluster:
        client = await cluster.client()
        await client.admin.create_topics({"orders": {"num_partitions": 4}})
        await round_trip(client, b"before")
        await cluster.start(await write_brokers(cluster, "add", 2))
        one, two = cluster.nodes.values()
        await wait_for_metadata(client.admin)  # no commit waits for an observer
        await asyncio.gather(one.kill(), two.kill())
        await shell(cluster, "flyq admin raft recover new/2/data --yes")
        await two.start()
        assert "Move this directory away" in await refusal(one)
        assert have_voters_changed(OsFileSystem(), str(one.data))  # so older releases refuse the directory
        (one.data / "raft").rename(tmp_path / "raft")
        (one.data / "metadata.accept-older").touch()
        await one.start()
        await round_trip(client, b"after")


@pytest.mark.extended
async def test_a_decommissioned_voter_passes_its_vote_to_an_observer(tmp_path: Path) -> None:
    async with KafkaCluster(tmp_path / "new") as cluster:
        client = await cluster.client()
        await client.admin.create_topics({"orders": {"num_partitions": 4}})
        await round_trip(client, b"before")
        command = "flyq admin brokers decommission 1 --yes"
        assert "orders" in await shell(cluster, f"! {command}")  # two brokers cannot hold its three replicas
        await expect_voters(cluster, 1, 2, 3)
        await cluster.start(await write_brokers(cluster, "add", 4))
        await cluster.make_raft_leader(cluster.nodes[1])
        one = cluster.nodes.pop(1)
        try:
            assert "the voters are 2,3,4" in await shell(cluster, command)
            await one.wait_for_exit()
        finally:
            await one.kill()
        await expect_voters(cluster, 2, 3, 4)
        async with raw_client(cluster.kafka_address(cluster.nodes[3])) as raw:
            response = await raw.call(QUORUM)
        [quorum] = response.topics[0].partitions
        assert [voter.replica_id for voter in quorum.current_voters] == [2, 3, 4] and not quorum.observers
        assert [node.node_id for node in response.nodes] == [2, 3, 4]
        assert "all 3 voters respond" in await shell(cluster, "flyq doctor || true")  # it also judges this machine
        await round_trip(client, b"after")
