"""Kafka's admin APIs, request by request."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import flyq
from flyq.kafka.codec import Message, fields
from flyq.kafka.config_names import BROKER, GROUP, TOPIC
from flyq.kafka.tables import acls as a
from flyq.kafka.tables import cluster as k
from flyq.kafka.tables import configs as c
from flyq.kafka.tables import topics as t
from flyq.kafka.tables import users as u
from flyq.kafka.tables.handshake import ApiVersionsRequest
from flyq.model.settings.kafka_topic_config import UNSTORED_KEYS
from tests.support.kafka.admin_requests import alter, codes, values
from tests.support.kafka.listener import RawClient, kafka_broker, raw_client
from tests.support.kafka.requests import batch, produce_request
from tests.support.kafka.samples import ADMIN_APIS, served_versions

REQUIRED = {
    0: (0, 11), 1: (4, 16), 2: (1, 9), 3: (0, 12), 8: (2, 9), 9: (1, 9), 10: (0, 6), 11: (0, 9), 12: (0, 4), 13: (0, 5),
    14: (0, 5), 15: (0, 6), 16: (0, 5), 17: (0, 1), 18: (0, 4), 19: (2, 7), 20: (1, 6), 21: (0, 2), 22: (0, 5),
    23: (2, 4), 29: (1, 3), 30: (1, 3), 31: (1, 3), 32: (1, 4), 33: (0, 2), 35: (1, 4), 36: (0, 2), 37: (0, 3),
    42: (0, 2), 43: (0, 2), 44: (0, 1), 47: (0, 0), 50: (0, 0), 51: (0, 0), 60: (0, 2), 68: (0, 1), 69: (0, 1),
    75: (0, 0), 34: (1, 2), 55: (0, 2), 61: (0, 0), 74: (1, 1),
}  # fmt: skip


@pytest.fixture
async def raw(tmp_path: Path) -> AsyncIterator[RawClient]:
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as client:
        await client.call(t.CreateTopicsRequest([t.NewTopic("t", 3)]))
        yield client


async def test_the_versions_that_clients_need_are_advertised(raw: RawClient) -> None:
    advertised = {api.api_key: api for api in (await raw.call(ApiVersionsRequest())).api_keys}
    for key, (lowest, highest) in REQUIRED.items():
        assert advertised[key].min_version <= lowest <= highest <= advertised[key].max_version, key


async def test_each_topic_is_created_or_refused_on_its_own(raw: RawClient) -> None:
    cases = [
        (t.NewTopic("t"), 36),
        (t.NewTopic("a b"), 17),
        (t.NewTopic("a", 0), 37),
        (t.NewTopic("b", 1, 0), 38),
        (t.NewTopic("c", 1, 2), 38),
        (t.NewTopic("d", assignments=[t.ReplicaAssignment(0, [77])]), 39),
        (t.NewTopic("e", configs=[t.NewConfig("remote.storage.enable", "true")]), 40),
        (t.NewTopic("f", configs=[t.NewConfig("retention.ms")]), 40),
        (t.NewTopic("twice"), 42),
        (t.NewTopic("good", configs=[t.NewConfig("preallocate", "true")]), 0),
    ]
    for dry_run in (True, False):
        request = t.CreateTopicsRequest([*(topic for topic, _ in cases), t.NewTopic("twice")], 0, dry_run)
        created = (await raw.call(request)).topics
        assert codes(created) == [code for _, code in cases]
        assert t.CreatedConfig("preallocate", "true", False, 1) in created[-1].configs
    by_id = t.DeleteTopicsRequest([t.TopicToDelete(None, created[-1].topic_id)])
    assert (await raw.call(by_id)).responses == [t.DeletedTopic("good", created[-1].topic_id)]
    await raw.call(t.CreateTopicsRequest([t.NewTopic("good")]))
    assert codes((await raw.call(by_id)).responses) == [100]
    many = t.DeleteTopicsRequest(topic_names=[*map(str, range(1100)), "good"])
    assert codes((await raw.call(many, 5)).responses) == [3] * 1100 + [0]


async def test_partitions_in_pages_their_sizes_and_record_deletion(raw: RawClient) -> None:
    await raw.call(
        t.CreateTopicsRequest([t.NewTopic("u", 1, 1, (), [t.NewConfig("cleanup.policy", "compact")]), t.NewTopic("v")])
    )
    pages, cursor = [], k.Cursor()
    while cursor:
        page = await raw.call(k.DescribeTopicPartitionsRequest((), 2, cursor))
        pages.append([f"{topic.name}{p.partition_index}" for topic in page.topics for p in topic.partitions])
        cursor = page.next_cursor
    assert pages == [["t0", "t1"], ["t2", "u0"], ["v0"]]
    await raw.call(produce_request(records := batch(b"a", b"b")))
    [directory] = (await raw.call(k.DescribeLogDirsRequest([k.TopicPartitions("t", [0, 9])]))).results
    assert directory.topics == [k.LogDirTopic("t", [k.LogDirPartition(0, len(records))])]
    for name, offset, expected in (("t", 3, (-1, 1)), ("t", -1, (2, 0)), ("u", 0, (-1, 44)), ("x", 0, (-1, 3))):
        request = t.DeleteRecordsRequest([t.DeleteRecordsTopic(name, [t.DeleteRecordsPartition(0, offset)])])
        assert (await raw.call(request)).topics[0].partitions == [t.LowWatermark(0, *expected)]


async def test_topic_configs(raw: RawClient) -> None:
    assert await alter(raw, TOPIC, "t", ("preallocate", 1, None)) == 0
    assert await alter(raw, TOPIC, "t", ("validators", 2, "key-required"), ("preallocate", 0, "true")) == 0
    assert await alter(raw, TOPIC, "t", ("cleanup.policy", 2, "compact")) == 0
    assert await alter(raw, TOPIC, "t", ("cleanup.policy", 3, "delete")) == 0
    for change in (("retention.ms", 2, "1"), ("compression.type", 0, "brotli"), ("unknown", 0, "1")):
        assert await alter(raw, TOPIC, "t", change) == 40
    shown = await values(raw, TOPIC, "t")
    assert (shown["cleanup.policy"], shown["max.compaction.lag.ms"]) == ("compact", str(2**63 - 1))
    for given, expected in (({}, {"validators": "key-required"}), (shown, shown)):
        resource = c.ResourceValues(TOPIC, "t", [c.ConfigValue(*item) for item in given.items()])
        assert codes((await raw.call(c.AlterConfigsRequest([resource]))).responses) == [0]
        assert await values(raw, TOPIC, "t", 1) == {key: expected[key] for key in expected.keys() - UNSTORED_KEYS}
    assert await values(raw, TOPIC, "t") == shown


async def test_broker_and_group_configs(raw: RawClient) -> None:
    for kind, name, key, source in ((BROKER, "", "log.roll.ms", 3), (GROUP, "g", "consumer.session.timeout.ms", 8)):
        for dry, expected in ((True, {}), (False, {key: "50000"})):
            assert await alter(raw, kind, name, (key, 0, "50000"), dry=dry) == 0
            assert await values(raw, kind, name, source) == expected
    assert await values(raw, TOPIC, "t", 3) == {"segment.ms": "50000"}
    assert await alter(raw, BROKER, "1", ("log.roll.ms", 0, "1")) == 40
    assert await alter(raw, BROKER, "1", ("leader.replication.throttled.rate", 1, None)) == 0


async def test_acls_and_kafka_only_keys_survive_a_restart(tmp_path: Path) -> None:
    good = [
        a.AclBinding(5, "tx", 4, "User:ann", "*", 4, 3),
        a.AclBinding(4, "kafka-cluster", 3, "User:ANONYMOUS", "*", 12, 2),
    ]
    bad = [replace(good[0], **change) for change in ({"host": "127.0.0.1"}, {"principal": "ann"}, {"operation": 3})]
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        assert codes((await raw.call(a.CreateAclsRequest(bad + good))).results) == [42, 42, 42, 0, 0]
        await raw.call(t.CreateTopicsRequest([t.NewTopic("t", configs=[t.NewConfig("preallocate", "true")])]))
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        assert await values(raw, TOPIC, "t", 1) == {"preallocate": "true"}
        async with flyq.connect(broker.address) as client:
            assert list(map(str, await client.admin.describe_acls())) == [
                "allow User:ann write on transactional_id tx*",
                "deny anonymous idempotent_write on cluster cluster",
            ]
        many = [replace(good[0], resource_name=f"tx{n}") for n in range(1100)]
        assert not any(codes((await raw.call(a.CreateAclsRequest(many))).results))
        for pattern_type, names in ((1, ["tx12"]), (2, ["tx", "tx1", "tx12"]), (3, [])):
            found = await raw.call(a.AclFilter(5, "tx12", pattern_type))
            assert [resource.resource_name for resource in found.resources] == names
        [deleted] = (await raw.call(a.DeleteAclsRequest([a.AclFilter()]))).filter_results
        assert codes(deleted.matching_acls) == [0] * 1102
        assert not (await raw.call(a.AclFilter())).resources


async def test_invalid_credentials(raw: RawClient) -> None:
    cases = [
        ("a", 3, 4096),
        ("short", 2, 4096),
        ("b", 1, 4095),
        ("c d", 1, 4096),
        ("good", 1, 4096),
        *[("twice", 1, 4096)] * 2,
    ]
    request = u.AlterCredentialsRequest(
        [u.Deletion("x", 1)], [u.Upsertion(*case, bytes(8), bytes(32)) for case in cases]
    )
    assert codes((await raw.call(request)).results) == [91, 33, 93, 93, 93, 0, 92]


_TEXTS = ["t", "t", "", "1", "*", "é\0", "x" * 32_767, "__consumer_offsets", "cleanup.policy", "preallocate", "User:a"]
_VALUES = {
    str: _TEXTS,
    bytes: [b"", bytes(32)],
    "16s": [bytes(16), b"\1" * 16],
    "?": [False, True],
    "d": [-1.0, 0.0, 0.5, 1e6, 1e300, float("inf"), float("nan")],
    "b": [-1, 0, 1, 2, 2, 3, 4, 32],
}
_VALUES |= {kind: [-(2**bits), -1, -1, 0, 1, 4, 2**bits - 1] for kind, bits in (("h", 15), ("i", 31), ("q", 63))}


def extreme(kind: Any, version: int, rng: random.Random, nullable: bool = False) -> Any:
    if nullable and rng.random() < 0.3:
        return None
    if isinstance(kind, list):
        return [extreme(kind[0], version, rng) for _ in range(rng.randrange(3))]
    if isinstance(kind, type) and issubclass(kind, Message):
        return kind(**{f.name: extreme(f.kind, version, rng, f.nullable) for f in fields(kind, version)})
    return rng.choice(_VALUES[kind])


@pytest.mark.slow
async def test_boundary_values_get_a_specific_response(raw: RawClient) -> None:
    rng = random.Random(1)
    for api in sorted(ADMIN_APIS, key=lambda api: api.title == "DeleteTopics"):
        for _ in range(15 if api.title == "ListTransactions" else 100):  # each pattern starts a process
            version = rng.choice(served_versions(api))
            assert "error_code=-1" not in repr(await raw.call(extreme(api.request, version, rng), version))
