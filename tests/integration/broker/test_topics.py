"""Topics through a real broker: create, alter, delete, describe, and what is refused."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.model.errors import (
    InternalTopic,
    InvalidConfig,
    InvalidName,
    InvalidPartitions,
    InvalidReplicationFactor,
    TopicExists,
    UnknownTopic,
    UnknownTopicId,
)
from flyq.model.messages import core as m
from flyq.protocol import apis

pytestmark = pytest.mark.slow


async def create(rig: Any, *topics: m.NewTopic, **fields: Any) -> list[m.TopicResult]:
    response, _ = await rig.call(apis.CREATE_TOPICS, m.CreateTopicsRequest(list(topics), **fields))
    return list(response.topics)


async def names(rig: Any) -> list[str]:
    response, _ = await rig.call(apis.METADATA, m.MetadataRequest())
    return [topic.name for topic in response.topics]


async def test_each_topic_gets_its_own_result(rig: Any) -> None:
    wanted = [
        (m.NewTopic("good", 3), None),
        (m.NewTopic("bad/name"), InvalidName),
        (m.NewTopic("../../etc"), InvalidName),
        (m.NewTopic(""), InvalidName),
        (m.NewTopic("__transaction_state"), InternalTopic),
        (m.NewTopic("good", 1), TopicExists),
        (m.NewTopic("none", 0), InvalidPartitions),
        (m.NewTopic("minus", -1), InvalidPartitions),
        (m.NewTopic("many", 10_001), InvalidPartitions),
        (m.NewTopic("copies", 1, 2), InvalidReplicationFactor),
        (m.NewTopic("key", configs={"retention.mss": "1"}), InvalidConfig),
        (m.NewTopic("value", configs={"segment.bytes": "-5"}), InvalidConfig),
        (m.NewTopic("strategy", configs={"index.strategy": "sparse-byte"}), InvalidConfig),
        (m.NewTopic("strategy", configs={"retention.strategy": "x"}), InvalidConfig),
        (m.NewTopic("strategy", configs={"partitioner": "x"}), InvalidConfig),
        (m.NewTopic("strategy", configs={"validators": "key-required,x"}), InvalidConfig),
    ]
    results = await create(rig, *[topic for topic, _ in wanted])
    expected = [0 if error is None else error.code for _, error in wanted]
    assert [result.error for result in results] == expected
    assert [result.name for result in results] == [topic.name for topic, _ in wanted]
    assert all(result.message for result in results if result.error)
    assert await names(rig) == ["good"]


async def test_a_dry_run_changes_nothing(rig: Any) -> None:
    results = await create(rig, m.NewTopic("a"), m.NewTopic("b", 0), validate_only=True)
    assert [result.error for result in results] == [0, InvalidPartitions.code]
    assert await names(rig) == []
    await rig.create("a")
    alter = m.AlterTopicsRequest([m.TopicAlteration("a", partitions=5)], validate_only=True)
    response, _ = await rig.call(apis.ALTER_TOPICS, alter)
    assert response.topics[0].error == 0
    response, _ = await rig.call(apis.METADATA, m.MetadataRequest(["a"]))
    assert len(response.topics[0].partitions) == 1


async def test_new_topics_are_writable_when_the_response_arrives(rig: Any) -> None:
    for n in range(20):
        await rig.create(f"t{n}", 3)
        for partition in range(3):
            assert (await rig.produce(f"t{n}", b"x", partition=partition)).error == 0


async def test_alter_partitions_and_configs(rig: Any) -> None:
    await rig.create("a", 1, retention_ms="5000")
    change = m.TopicAlteration("a", {"segment.bytes": "1MiB"}, ["retention.ms"], 3)
    response, _ = await rig.call(apis.ALTER_TOPICS, m.AlterTopicsRequest([change]))
    assert (response.topics[0].error, response.topics[0].partitions) == (0, 3)
    assert (await rig.produce("a", b"x", partition=2)).error == 0
    response, _ = await rig.call(apis.DESCRIBE_TOPICS, m.DescribeTopicsRequest(["a"]))
    configs = response.topics[0].configs
    assert (configs["segment.bytes"].value, configs["segment.bytes"].origin) == ("1048576", "topic")
    assert (configs["retention.ms"].value, configs["retention.ms"].origin) == ("604800000", "default")
    assert [p.partition for p in response.topics[0].partitions] == [0, 1, 2]


async def test_an_alteration_is_atomic(rig: Any) -> None:
    await rig.create("a", 2)
    changes = [
        (m.TopicAlteration("a", {"retention.ms": "x"}, [], 5), InvalidConfig),
        (m.TopicAlteration("a", {"retention.ms": "5000"}, [], 1), InvalidPartitions),
        (m.TopicAlteration("a", {"validators": "nothing"}, [], 5), InvalidConfig),
        (m.TopicAlteration("missing", {"retention.ms": "1"}), UnknownTopic),
    ]
    for change, error in changes:
        response, _ = await rig.call(apis.ALTER_TOPICS, m.AlterTopicsRequest([change]))
        assert response.topics[0].error == error.code
    response, _ = await rig.call(apis.DESCRIBE_TOPICS, m.DescribeTopicsRequest(["a"]))
    assert len(response.topics[0].partitions) == 2
    assert {config.origin for config in response.topics[0].configs.values()} == {"default"}


async def test_a_per_partition_strategy_requires_an_existing_partition(rig: Any) -> None:
    own = {"index.strategy.partitions": "0=per-batch,2=sparse-time"}
    with pytest.raises(InvalidConfig, match="there is no partition 2, the topic has 2"):
        await rig.create("t", 2, **own)
    await rig.create("t", 2)

    async def altered(partitions: int) -> Any:
        wanted = m.AlterTopicsRequest([m.TopicAlteration("t", own, partitions=partitions)])
        return (await rig.call(apis.ALTER_TOPICS, wanted))[0].topics[0]

    refused = await altered(0)
    assert refused.error == InvalidConfig.code and "there is no partition 2" in refused.message
    assert not (await altered(3)).error, "it is added by the same request"
    assert not (await altered(0)).error


async def test_a_changed_configuration_is_in_effect_when_the_response_arrives(rig: Any) -> None:
    await rig.create("a")
    assert (await rig.produce("a", b"x" * 2000)).error == 0
    change = m.TopicAlteration("a", {"max.message.bytes": "1024"})
    await rig.call(apis.ALTER_TOPICS, m.AlterTopicsRequest([change]))
    assert (await rig.produce("a", b"x" * 2000)).error


async def test_delete_and_recreate(rig: Any) -> None:
    old = await rig.create("a")
    await rig.produce("a", b"old")
    response, _ = await rig.call(apis.DELETE_TOPICS, m.DeleteTopicsRequest(["a", "missing"]))
    assert [topic.error for topic in response.topics] == [0, UnknownTopic.code]
    assert (await rig.produce("a", b"late")).error == UnknownTopicId.code
    new = await rig.create("a")
    assert new > old
    assert await rig.values("a") == []
    rig.topics["a"] = old
    assert (await rig.fetch("a"))[0].error == UnknownTopicId.code


async def test_metadata_is_paginated_and_names_missing_topics(rig: Any) -> None:
    for n in range(5):
        await rig.create(f"t{n}")
    response, _ = await rig.call(apis.METADATA, m.MetadataRequest(after="t2"))
    assert [topic.name for topic in response.topics] == ["t3", "t4"]
    response, _ = await rig.call(apis.METADATA, m.MetadataRequest(["t9", "t1", "a/b"]))
    assert [topic.error for topic in response.topics] == [UnknownTopic.code, 0, InvalidName.code]
    assert "t" in response.topics[0].message
    assert response.index > 0 and response.controller == 1
    assert [(b.broker_id, b.host, b.port) for b in response.brokers] == [(1, "127.0.0.1", rig.port)]


async def test_unknown_topics_in_describe_logs(rig: Any) -> None:
    with pytest.raises(UnknownTopic):
        await rig.call(apis.DESCRIBE_LOGS, m.DescribeLogsRequest(["nothing"]))
