"""The effects and rejections of metadata commands (M1, M5, M7). Nothing else changes the image."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from flyq.metadata.commands.commands import (
    AddPartitions,
    AlterClusterConfigs,
    AlterTopicConfigs,
    BrokerEndpoint,
    Command,
    CreateTopic,
    DeleteTopic,
    RegisterBroker,
    SetFeatureLevel,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.controller import handle
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.metadata.image.records import ConfigsChanged, PartitionsChanged
from flyq.metadata.image.replay import replay_all
from flyq.model.errors import (
    FlyqError,
    InternalTopic,
    InvalidConfig,
    InvalidName,
    InvalidPartitions,
    InvalidReplicationFactor,
    InvalidRequest,
    MetadataConflict,
    NotEnoughBrokers,
    TopicExists,
    UnknownTopicId,
)
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_PARTITIONS_PER_CLUSTER, MAX_PARTITIONS_PER_TOPIC, MAX_VOTERS


class Cluster:
    """An image and the next index."""

    def __init__(self, brokers: int = 1) -> None:
        self.image = MetadataImage("cluster-1")
        self.index = 0
        for broker_id in range(brokers):
            self.do(register(broker_id))

    def reply(self, command: Command) -> Reply:
        self.index += 1
        records, reply = handle(self.image, self.index, command)
        assert reply.ok or not records
        self.image = replay_all(self.image, self.index, records)
        return reply

    def do(self, command: Command) -> dict[str, Any]:
        return self.reply(command).unwrap()

    def create(self, name: str = "orders", partitions: int = 3, factor: int = 1, **configs: str) -> TopicState:
        named = {key.replace("_", "."): value for key, value in configs.items()}
        topic_id = self.do(CreateTopic(name, partitions, factor, named, 1_700_000_000_000))["topic_id"]
        topic = self.image.topic_by_id(topic_id)
        assert topic is not None
        return topic

    def fence(self, broker_id: int) -> None:
        """As a later command will do it."""
        broker = msgspec.structs.replace(self.image.brokers[broker_id], fenced=True)
        self.image = self.image.with_broker(self.image.index, broker)

    def refused(self, command: Command, error: type[FlyqError], match: str | None = None) -> FlyqError:
        before = self.image
        with pytest.raises(error, match=match) as caught:
            self.do(command)
        assert self.image is before
        return caught.value


def register(broker_id: int, incarnation: int = 1, rack: str | None = None) -> RegisterBroker:
    return RegisterBroker(
        broker_id,
        incarnation,
        b"nonce-%02d" % broker_id,
        {"client": BrokerEndpoint("localhost", 7171 + broker_id)},
        rack,
    )


# -- topics -----------------------------------------------------------------------------------------------


def test_create_gives_the_commands_index_as_id_and_first_epochs() -> None:
    cluster = Cluster()
    topic = cluster.create("orders", 3, retention_ms="7d")
    assert topic.topic_id == cluster.index == cluster.image.index
    assert topic.configs == {"retention.ms": "604800000"}
    assert topic.created_ms == 1_700_000_000_000
    for number, partition in enumerate(topic.partitions):
        assert partition.id == PartitionId(topic.topic_id, number)
        assert (partition.replicas, partition.isr, partition.elr, partition.leader) == ((0,), (0,), (), 0)
        assert (partition.leader_epoch, partition.partition_epoch) == (1, 1)
    assert cluster.image.topic("orders") is cluster.image.topic_by_id(topic.topic_id)
    assert cluster.image.topics == ("orders",)
    assert cluster.image.partition_count == 3


def test_a_name_is_unique_and_a_recreated_topic_gets_a_new_id() -> None:
    cluster = Cluster()
    first = cluster.create()
    error = cluster.refused(CreateTopic("orders", 1, 1), TopicExists, "orders")
    assert error.details == {"topic_id": first.topic_id}
    cluster.do(DeleteTopic(first.topic_id))
    assert cluster.image.topic("orders") is None
    assert cluster.image.partition(PartitionId(first.topic_id, 0)) is None
    assert cluster.image.partition_count == 0
    second = cluster.create()
    assert second.topic_id > first.topic_id
    cluster.refused(DeleteTopic(first.topic_id), UnknownTopicId, str(first.topic_id))


@pytest.mark.parametrize(
    ("command", "error", "match"),
    [
        (CreateTopic("", 1, 1), InvalidName, "empty"),
        (CreateTopic("a/b", 1, 1), InvalidName, "'/'"),
        (CreateTopic("..", 1, 1), InvalidName, r"\.\."),
        (CreateTopic("x" * 250, 1, 1), InvalidName, "249"),
        (CreateTopic("über", 1, 1), InvalidName, "ü"),
        (CreateTopic("__mine", 1, 1), InternalTopic, "__mine"),
        (CreateTopic("a", 0, 1), InvalidPartitions, "1 to 10000"),
        (CreateTopic("a", -1, 1), InvalidPartitions, "-1"),
        (CreateTopic("a", MAX_PARTITIONS_PER_TOPIC + 1, 1), InvalidPartitions, "10001"),
        (CreateTopic("a", 1, 0), InvalidReplicationFactor, "1 to 3"),
        (CreateTopic("a", 1, 4), InvalidReplicationFactor, "not 4"),
        (CreateTopic("a", 1, 1, {"retention.m": "1"}), InvalidConfig, "retention.ms"),
        (CreateTopic("a", 1, 1, {"retention.ms": "soon"}), InvalidConfig, "soon"),
        (CreateTopic("a", 1, 1, {"retention.ms": "٣"}), InvalidConfig, "ASCII"),
        (CreateTopic("a", 1, 1, {"segment.bytes": "9" * 900 + ".5"}), InvalidConfig, "segment.bytes"),
    ],
)
def test_create_refuses(command: CreateTopic, error: type[FlyqError], match: str) -> None:
    Cluster(3).refused(command, error, match)


def test_names_with_two_underscores_are_refused_below_level_6_as_in_older_versions() -> None:
    cluster = Cluster(0)
    cluster.do(msgspec.structs.replace(register(0), level=6))
    cluster.do(SetFeatureLevel(5))
    cluster.refused(CreateTopic("__mine", 1, 1), InternalTopic, "level 6")
    cluster.do(SetFeatureLevel(6))
    cluster.do(DeleteTopic(cluster.create("__mine").topic_id))
    for name in "__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata":
        cluster.refused(CreateTopic(name, 1, 1), InternalTopic, "reserved")


@pytest.mark.parametrize("level", [4, 5, 6])
def test_record_settings_are_refused_below_level_6_as_in_older_versions(level: int) -> None:
    cluster = Cluster(0)
    cluster.do(msgspec.structs.replace(register(0), level=6))
    cluster.do(SetFeatureLevel(level))
    topic_id = cluster.create().topic_id
    for key, default, other in (
        ("compression.type", "producer", "lz4"),
        ("message.timestamp.type", "CreateTime", "LogAppendTime"),
        ("message.timestamp.before.max.ms", str(2**63 - 1), "5"),
        ("message.timestamp.after.max.ms", str(2**63 - 1), "5"),
    ):
        for needed, command in (
            (5, AlterTopicConfigs(topic_id, remove=[key])),
            (5, AlterTopicConfigs(topic_id, {key: default})),
            (6, AlterTopicConfigs(topic_id, {key: other})),
            (6, CreateTopic(key, 1, 1, {key: other})),
            (6, AlterClusterConfigs(remove=[key])),
            (6, AlterClusterConfigs({key: default})),
        ):
            assert cluster.reply(command).ok == (level >= needed), command
        if level == 5:
            assert cluster.image.topic("orders").configs[key] == default


def test_without_brokers_no_topic() -> None:
    Cluster(0).refused(CreateTopic("a", 1, 1), InvalidReplicationFactor, "0")


@pytest.mark.slow
def test_the_clusters_partitions_are_bounded() -> None:
    cluster = Cluster()
    for n in range(MAX_PARTITIONS_PER_CLUSTER // MAX_PARTITIONS_PER_TOPIC):
        cluster.create(f"t{n}", MAX_PARTITIONS_PER_TOPIC - (n == 9))
    cluster.refused(CreateTopic("one-too-many", 2, 1), InvalidPartitions, str(MAX_PARTITIONS_PER_CLUSTER))
    last = cluster.image.topic("t9")
    assert last is not None
    cluster.do(AddPartitions(last.topic_id, MAX_PARTITIONS_PER_TOPIC, MAX_PARTITIONS_PER_TOPIC - 1))
    assert cluster.image.partition_count == MAX_PARTITIONS_PER_CLUSTER


def test_replicas_that_are_fenced_stand_outside_the_isr() -> None:
    """M7: ISR := replicas, then settle(unfenced replicas). M0: with |ISR| < M the others are eligible."""
    cluster = Cluster(3)
    cluster.fence(1)
    topic = cluster.create("a", 3, 3, min_insync_replicas="2")
    for partition in topic.partitions:
        assert set(partition.isr) == {0, 2}
        assert partition.elr == ()
        assert partition.leader == next(r for r in partition.replicas if r != 1)
    strict = cluster.create("b", 1, 3, min_insync_replicas="3")
    assert strict.partitions[0].elr == (1,)


def test_every_replica_set_needs_a_live_broker() -> None:
    cluster = Cluster(3)
    cluster.fence(1)
    cluster.refused(CreateTopic("a", 3, 1), NotEnoughBrokers, r"\[1\]")


# -- configurations ---------------------------------------------------------------------------------------


def test_configs_are_set_and_removed() -> None:
    cluster = Cluster()
    topic = cluster.create(retention_ms="7d", flush_policy="os")
    reply = cluster.do(AlterTopicConfigs(topic.topic_id, {"segment.bytes": "1MiB"}, ["flush.policy"]))
    changed = cluster.image.topic("orders")
    assert changed is not None
    assert changed.configs == reply["configs"] == {"retention.ms": "604800000", "segment.bytes": "1048576"}
    assert changed.partitions is topic.partitions
    before = cluster.image
    cluster.do(AlterTopicConfigs(topic.topic_id, {"segment.bytes": "1024KiB"}, ["flush.ms"]))
    assert cluster.image is before


def test_alter_compares_before_it_sets() -> None:
    cluster = Cluster()
    topic = cluster.create(retention_ms="7d")
    alter = AlterTopicConfigs(topic.topic_id, {"retention.ms": "1d"}, expected={"retention.ms": "604800000"})
    cluster.do(alter)
    cluster.refused(alter, MetadataConflict, "86400000")
    cluster.refused(
        AlterTopicConfigs(topic.topic_id, {"flush.ms": "5"}, expected={"flush.ms": "1"}), MetadataConflict, "None"
    )
    cluster.do(AlterTopicConfigs(topic.topic_id, {"flush.ms": "5"}, expected={"flush.ms": None}))


@pytest.mark.parametrize(
    ("change", "match"),
    [
        ({"set": {"flush.policy": "never"}}, "flush.policy"),
        ({"set": {"flush.policy": "os\n"}}, "ASCII"),
        ({"remove": ["flush.polic"]}, "flush.policy"),
        ({"set": {"flush.ms": "5"}, "remove": ["flush.ms"]}, "flush.ms"),
    ],
)
def test_alter_refuses(change: dict[str, Any], match: str) -> None:
    cluster = Cluster()
    topic = cluster.create()
    cluster.refused(AlterTopicConfigs(topic.topic_id, **change), InvalidConfig, match)
    cluster.refused(AlterTopicConfigs(999, **change), UnknownTopicId)


def test_another_min_insync_settles_the_partitions() -> None:
    """M5: a lower M empties the ELR in the same command."""
    cluster = Cluster(3)
    cluster.fence(2)
    topic = cluster.create("a", 2, 3, min_insync_replicas="3")
    assert [p.elr for p in topic.partitions] == [(2,), (2,)]
    cluster.index += 1
    command = AlterTopicConfigs(topic.topic_id, {"min.insync.replicas": "2"})
    records, reply = handle(cluster.image, cluster.index, command)
    assert reply.ok
    assert [type(record) for record in records] == [ConfigsChanged, PartitionsChanged]
    after = replay_all(cluster.image, cluster.index, records).topic("a")
    assert after is not None
    for old, new in zip(topic.partitions, after.partitions, strict=True):
        assert new.elr == ()
        assert (new.leader, new.leader_epoch) == (old.leader, old.leader_epoch)
        assert new.partition_epoch == old.partition_epoch + 1


# -- partitions -------------------------------------------------------------------------------------------


def test_partitions_are_added_behind_the_others() -> None:
    cluster = Cluster(3)
    topic = cluster.create("a", 2, 2)
    assert cluster.do(AddPartitions(topic.topic_id, 7, 2)) == {"partitions": 7}
    grown = cluster.image.topic("a")
    assert grown is not None
    assert grown.partitions[:2] == topic.partitions
    assert [p.partition for p in grown.partitions] == list(range(7))
    assert {p.leader_epoch for p in grown.partitions} == {1}
    leaders = [p.leader for p in grown.partitions]
    assert max(leaders.count(b) for b in range(3)) - min(leaders.count(b) for b in range(3)) <= 1


@pytest.mark.parametrize(
    ("total", "expected", "error"),
    [(4, 2, MetadataConflict), (3, 3, InvalidPartitions), (2, 3, InvalidPartitions), (10_001, 3, InvalidPartitions)],
)
def test_add_partitions_refuses(total: int, expected: int, error: type[FlyqError]) -> None:
    cluster = Cluster()
    topic = cluster.create()
    cluster.refused(AddPartitions(topic.topic_id, total, expected), error)
    cluster.refused(AddPartitions(999, total, expected), UnknownTopicId)


# -- brokers ----------------------------------------------------------------------------------------------


def test_a_broker_registers_its_incarnations_in_order() -> None:
    cluster = Cluster()
    cluster.do(register(0, 5, "rack-a"))
    broker = cluster.image.brokers[0]
    assert (broker.incarnation, broker.rack, broker.endpoints["client"].port) == (5, "rack-a", 7171)
    for stale in (5, 4):
        assert cluster.refused(register(0, stale), MetadataConflict).details == {"incarnation": 5}


def test_brokers_are_bounded() -> None:
    cluster = Cluster(MAX_VOTERS)
    cluster.refused(register(MAX_VOTERS), InvalidRequest, str(MAX_VOTERS))
    cluster.do(register(0, 2))


def test_a_racks_name_is_plain() -> None:
    Cluster().refused(register(0, 2, "räck"), InvalidRequest, "ASCII")
