"""The requests of Kafka's tools for throttles, log directories, producers, features and the quorum."""

import time

import pytest

from flyq.kafka.config_names import BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, TOPIC
from flyq.kafka.tables import cluster as k
from flyq.kafka.tables import configs as c
from flyq.kafka.tables import group_offsets as o
from flyq.kafka.tables import quorum as q
from flyq.kafka.tables import reassignments as m
from flyq.kafka.tables import replicas as r
from flyq.kafka.tables import topics as t
from flyq.kafka.tables.produce import InitProducerIdRequest
from flyq.model.settings.broker_config import FOLLOWER_RATE, FOLLOWER_REPLICAS, LEADER_RATE, LEADER_REPLICAS
from tests.support.kafka.admin_requests import QUORUM, alter, codes, values
from tests.support.kafka.listener import KafkaCluster, kafka_broker, raw_client
from tests.support.kafka.requests import batch, produce_request, produced
from tests.support.timeouts import LONG_SECONDS


@pytest.fixture
async def raw(tmp_path):
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as client:
        await client.call(t.CreateTopicsRequest([t.NewTopic("t", 2)]))
        yield client


async def move_directory(raw, path, topic, *partitions):
    request = r.AlterReplicaLogDirsRequest([r.TargetDir(path, [r.MovedTopic(topic, partitions)])])
    return codes((await raw.call(request)).results[0].partitions)


async def producers(raw, topic="t", partition=0):
    return (await raw.call(r.DescribeProducersRequest([r.ProducersQuery(topic, [partition])]))).topics[0].partitions[0]


async def test_throttles_are_set_read_and_cleared(raw):
    assert await alter(raw, BROKER, "1", (LEADER_RATE, 1, None)) == 0
    assert await alter(raw, BROKER, "1", (LEADER_RATE, 0, "5"), dry=True) == 0
    assert await alter(raw, BROKER, "1", (LEADER_RATE, 0, "-5")) == 40
    assert await alter(raw, BROKER, "", (LEADER_RATE, 0, "5"), ("log.roll.ms", 0, "x")) == 40
    assert await alter(raw, BROKER, "", (LEADER_RATE, 0, "5"), (FOLLOWER_RATE, 0, "6"), ("log.roll.ms", 0, "9000")) == 0
    assert await alter(raw, BROKER, "1", (LEADER_RATE, 0, "7")) == 0
    assert await values(raw, BROKER, "") == {LEADER_RATE: "5", FOLLOWER_RATE: "6", "log.roll.ms": "9000"}
    assert await values(raw, BROKER, "1", 2) == {LEADER_RATE: "7"}
    for name, remaining in (("1", "5"), ("", str(2**63 - 1))):
        assert codes((await raw.call(c.AlterConfigsRequest([c.ResourceValues(BROKER, name)]), 2)).responses) == [0]
        assert (await values(raw, BROKER, "1"))[LEADER_RATE] == remaining
    many = ",".join(f"{number}:1" for number in range(1000))
    assert await alter(raw, TOPIC, "t", (LEADER_REPLICAS, 0, many), (FOLLOWER_REPLICAS, 0, "0:1")) == 0
    assert await values(raw, TOPIC, "t", 1) == {LEADER_REPLICAS: "*", FOLLOWER_REPLICAS: "0:1"}


@pytest.mark.slow
async def test_config_resources(raw):
    commit = o.OffsetCommitRequest("plain", topics=[o.CommitTopic("t", [o.CommitPartition(0, 0)])])
    while codes((await raw.call(commit)).topics[0].partitions)[0] in (14, 15, 16):
        pass
    assert await alter(raw, GROUP, "configured", ("consumer.session.timeout.ms", 0, "50000")) == 0
    everything = {(TOPIC, "t"), (TOPIC, "__consumer_offsets"), (BROKER, "1"), (GROUP, "configured")}
    for types, expected in (([], everything), ([BROKER, BROKER_LOGGER, CLIENT_METRICS], {(BROKER, "1")})):
        listed = (await raw.call(c.ListConfigResourcesRequest(types))).config_resources
        assert {(one.resource_type, one.resource_name) for one in listed} == expected
    assert (await raw.call(c.ListConfigResourcesRequest([TOPIC, 3]))).error_code == 35
    while (internal := await producers(raw, "__consumer_offsets")).error_code == 6:
        pass
    assert internal == r.PartitionProducers(active_producers=[])


async def test_producers_directories_and_a_quorum_of_one(raw):
    number, before = (await raw.call(InitProducerIdRequest(), 5)).producer_id, time.time()
    assert produced(await raw.call(produce_request(batch(b"a", b"b", producer=(number, 0, 0))))) == (0, 0)
    [found] = (await producers(raw)).active_producers
    assert found == r.ActiveProducer(number, 0, 1, found.last_timestamp, -1, -1)
    assert before - 1 < found.last_timestamp / 1000 < time.time() + 1
    assert codes([await producers(raw, *name) for name in (("t", 1), ("t", 2), ("t", -1), ("x", 0))]) == [0, 3, 3, 3]
    [directory] = (await raw.call(k.DescribeLogDirsRequest())).results
    assert await move_directory(raw, directory.log_dir, "t", 0, 2) == [0, 3]
    assert await move_directory(raw, "/other", "t", 0) == [57]
    [quorum] = (await raw.call(QUORUM)).topics[0].partitions
    assert [(one.replica_id, one.log_end_offset) for one in quorum.current_voters] == [(1, quorum.high_watermark)]
    other = q.DescribeQuorumRequest([q.TopicQuery("t", [q.PartitionQuery(0)])])
    assert codes((await raw.call(other)).topics[0].partitions) == [3]


@pytest.mark.slow
async def test_a_throttled_move_and_the_quorum_of_a_cluster(tmp_path):
    async with (
        KafkaCluster(tmp_path, 3, security=False) as cluster,
        raw_client(cluster.kafka_address(cluster.nodes[1])) as first,
        raw_client(cluster.kafka_address(cluster.nodes[2])) as second,
    ):
        await cluster.make_raft_leader(cluster.nodes[1])
        admin = (await cluster.client()).admin
        await first.call(t.CreateTopicsRequest([t.NewTopic("t", assignments=[t.ReplicaAssignment(0, [1])])]))
        number = (await first.call(InitProducerIdRequest())).producer_id
        for sequence in range(5):
            assert produced(
                await first.call(produce_request(batch(bytes(200_000), producer=(number, 0, sequence))))
            ) == (0, sequence)
        assert await alter(first, TOPIC, "t", (FOLLOWER_REPLICAS, 0, "0:2")) == 0
        assert await alter(second, BROKER, "2", (FOLLOWER_RATE, 0, "100")) == 0
        [directory] = (await second.call(k.DescribeLogDirsRequest())).results
        assert await move_directory(second, directory.log_dir, "t", 0) == [9]
        move = m.ReassignableTopic("t", [m.ReassignablePartition(0, [1, 2])])
        await first.call(m.AlterPartitionReassignmentsRequest(topics=[move]))
        while not (await producers(second)).active_producers:  # until the first batch has used up the rate
            pass
        assert await move_directory(second, directory.log_dir, "t", 0) == [0]

        await cluster.nodes[3].kill()
        assert await alter(first, TOPIC, "t", ("retention.ms", 0, "900000000")) == 0
        response = await second.call(QUORUM)
        [quorum] = response.topics[0].partitions
        leader, follower, dead = quorum.current_voters
        assert (quorum.leader_id, [node.node_id for node in response.nodes]) == (1, [1, 2, 3])
        assert leader.log_end_offset >= follower.log_end_offset >= quorum.high_watermark > dead.log_end_offset
        assert leader.last_fetch_timestamp >= follower.last_caught_up_timestamp >= dead.last_fetch_timestamp > 0

        assert [one.throttle for one in await admin.list_reassignments()] == [100]
        assert (await producers(second)).active_producers[0].last_sequence == 0
        assert await alter(second, BROKER, "2", (FOLLOWER_RATE, 1, None)) == 0
        await admin.wait_for_reassignments(timeout=LONG_SECONDS)
        assert (await producers(second)).active_producers[0].last_sequence == 4
