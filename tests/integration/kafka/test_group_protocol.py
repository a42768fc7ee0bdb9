"""The group APIs, request by request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import flyq
from flyq.app.broker import Broker
from flyq.kafka.errors import Code
from flyq.kafka.tables import group_admin as a
from flyq.kafka.tables import group_offsets as o
from flyq.kafka.tables import groups as g
from flyq.metadata.image.consumer_protocol import encode_assignment
from flyq.model.errors import GroupHasMembers, InvalidConfig, InvalidSessionTimeout
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.admin_requests import JOIN
from tests.support.kafka.listener import RawClient, kafka_broker, raw_client

CONSUMER_JOIN = g.ConsumerGroupHeartbeatRequest("g", "m", 0, None, None, 60_000, ["t"], topic_partitions=[])
ASSIGNMENT = encode_assignment({"t": [0, 1]})
T0, T1 = flyq.TopicPartition("t", 0), flyq.TopicPartition("t", 1)


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    async with kafka_broker(tmp_path) as broker:
        yield broker


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[flyq.Client]:
    async with flyq.connect(broker.address) as client:
        await client.admin.create_topics({"t": {"num_partitions": 2}, "u": None})
        yield client


@pytest.fixture
async def raw(broker: Broker, client: flyq.Client) -> AsyncIterator[RawClient]:
    async with raw_client(broker.kafka_address) as raw:
        yield raw


async def stable_member(raw: RawClient) -> str:
    first = await raw.call(JOIN)
    assert first.error_code == Code.MEMBER_ID_REQUIRED
    member = first.member_id
    joined = await raw.call(replace(JOIN, member_id=member))
    assert (joined.generation_id, joined.leader, joined.protocol_name) == (1, member, "range")
    synced = await raw.call(g.SyncGroupRequest("g", 1, member, assignments=[g.MemberAssignment(member, ASSIGNMENT)]))
    assert synced.assignment == ASSIGNMENT
    return member


def commit_request(offset: int, member: str = "", generation: int = -1, topic: str = "t", metadata: str = "") -> Any:
    return o.OffsetCommitRequest(
        "g", generation, member, topics=[o.CommitTopic(topic, [o.CommitPartition(0, offset, 3, metadata)])]
    )


async def commit(raw: RawClient, *arguments: Any, **options: Any) -> int:
    return (await raw.call(commit_request(*arguments, **options))).topics[0].partitions[0].error_code


async def offsets(raw: RawClient) -> dict[tuple[str, int], int]:
    [group] = (await raw.call(o.OffsetFetchRequest(groups=[o.GroupQuery("g")]))).groups
    assert not group.error_code
    return {(t.name, p.partition_index): p.committed_offset for t in group.topics for p in t.partitions}


async def heartbeat_until(raw: RawClient, response: Any, partitions: int) -> Any:
    async with asyncio.timeout(TIMEOUT):
        while sum(len(topic.partitions) for topic in response.assignment.topic_partitions) != partitions:
            await asyncio.sleep(0.02)
            response = await raw.call(g.ConsumerGroupHeartbeatRequest("g", "m", response.member_epoch))
    return response


async def test_find_coordinator(broker: Broker, raw: RawClient) -> None:
    old = await raw.call(g.FindCoordinatorRequest("g"), 0)
    assert f"{old.host}:{old.port}" == broker.kafka_address
    batch = await raw.call(g.FindCoordinatorRequest(coordinator_keys=["g", "x" * 256]))
    assert [(c.node_id, c.error_code) for c in batch.coordinators] == [(old.node_id, 0), (-1, Code.INVALID_GROUP_ID)]
    transactional = await raw.call(g.FindCoordinatorRequest("tx", 1), 2)
    assert (transactional.node_id, transactional.error_code) == (old.node_id, 0)


@pytest.mark.slow
async def test_invalid_joins(raw: RawClient) -> None:
    for request, code in [
        (replace(JOIN, group_id=""), Code.INVALID_GROUP_ID),
        (replace(JOIN, session_timeout_ms=5_999), Code.INVALID_SESSION_TIMEOUT),
        (replace(JOIN, protocols=[]), Code.INCONSISTENT_GROUP_PROTOCOL),
        (replace(JOIN, member_id="gone"), Code.UNKNOWN_MEMBER_ID),
        (replace(JOIN, member_id="x" * 65), Code.UNKNOWN_MEMBER_ID),
        (replace(JOIN, protocols=[g.JoinProtocol("a", bytes(300_000))] * 2), Code.INVALID_REQUEST),
        (replace(CONSUMER_JOIN, server_assignor="nope"), Code.UNSUPPORTED_ASSIGNOR),
        (replace(CONSUMER_JOIN, subscribed_topic_regex="("), Code.INVALID_REGULAR_EXPRESSION),
        (replace(CONSUMER_JOIN, subscribed_topic_names=None), Code.INVALID_REQUEST),
        (replace(CONSUMER_JOIN, member_epoch=7), Code.UNKNOWN_MEMBER_ID),
    ]:
        assert (await raw.call(request)).error_code == code
    assert not (await raw.call(a.ListGroupsRequest())).groups


async def test_native_administration_of_a_classic_group(client: flyq.Client, raw: RawClient) -> None:
    member = await stable_member(raw)
    assert await commit(raw, 0, member, 1) == 0
    described = (await client.admin.describe_groups(["g"]))[b"g"]
    assert described.state == "stable"
    assert [(m.client_id, m.topics, m.assigned) for m in described.members] == [("raw", ["t"], [T0, T1])]
    with pytest.raises(GroupHasMembers):
        await client.admin.reset_group_offsets("g", {T0: 0})
    assert await client.admin.remove_group_members("g") == 1
    assert (await raw.call(g.HeartbeatRequest("g", 1, member))).error_code == Code.UNKNOWN_MEMBER_ID


async def test_kafka_administration_of_a_classic_group(raw: RawClient) -> None:
    member = await stable_member(raw)
    assert [await commit(raw, 5, member, 1, topic) for topic in "tuv"] == [0, 0, 3]
    assert [await commit(raw, 6, member, 2), await commit(raw, 6, "other", 1), await commit(raw, 6)] == [22, 25, 25]
    assert list((await raw.call(a.ListGroupsRequest(["STABLE"]))).groups) == [
        a.ListedGroup("g", "consumer", "Stable", "classic")
    ]
    assert not (await raw.call(a.ListGroupsRequest(types_filter=["consumer"]))).groups
    group, missing = (await raw.call(a.DescribeGroupsRequest(["g", "x"]), 5)).groups
    assert [(m.client_host, m.member_assignment) for m in group.members] == [("/127.0.0.1", ASSIGNMENT)]
    assert (missing.error_code, missing.group_state) == (0, "Dead")
    assert (await raw.call(a.ConsumerGroupDescribeRequest(["g"]))).groups[0].error_code == Code.GROUP_ID_NOT_FOUND
    deleted = await raw.call(
        o.OffsetDeleteRequest("g", [o.DeleteTopic(name, [o.DeletePartition(0)]) for name in "tuv"])
    )
    assert [topic.partitions[0].error_code for topic in deleted.topics] == [86, 0, 3]
    assert await offsets(raw) == {("t", 0): 5}
    assert [r.error_code for r in (await raw.call(a.DeleteGroupsRequest(["g", "x"]))).results] == [68, 69]
    assert [(await raw.call(g.LeaveGroupRequest("g", member), 1)).error_code for _ in range(2)] == [0, 25]
    assert (await raw.call(a.DeleteGroupsRequest(["g"]))).results[0].error_code == 0
    assert await offsets(raw) == {}


async def test_commits_without_membership(client: flyq.Client, raw: RawClient) -> None:
    for offset in range(50, 0, -1):
        raw.send(commit_request(offset))
    assert not any([(await raw.receive()).topics[0].partitions[0].error_code for _ in range(50)])
    assert await offsets(raw) == {("t", 0): 1}
    assert await commit(raw, 9, metadata="x" * 4097) == Code.OFFSET_METADATA_TOO_LARGE
    metadata = "x" * 4095 + "\0"
    assert await commit(raw, 0, metadata=metadata) == 0
    await client.admin.import_group_offsets(await client.admin.export_group_offsets("g"), "copy")
    fetched = await raw.call(o.OffsetFetchRequest("copy", [o.TopicQuery("t", [0, 1, 99])]), 1)
    assert [(p.committed_offset, p.metadata, p.error_code) for p in fetched.topics[0].partitions] == [
        (0, metadata, 0),
        (-1, "", 0),
        (-1, "", 0),
    ]
    assert await commit(raw, -2) == 0  # how KafkaJS resets a group to the earliest offset
    assert await offsets(raw) == {("t", 0): -2}
    assert (await client.admin.group_offsets("g"))[T0].offset == 0
    assert await commit(raw, -1) == 0
    assert await offsets(raw) == {}


@pytest.mark.slow
async def test_pattern_subscription_follows_topics(client: flyq.Client, raw: RawClient) -> None:
    join = replace(CONSUMER_JOIN, instance_id="i", subscribed_topic_regex="log[[:digit:]]")
    while (response := await raw.call(join)).error_code == Code.COORDINATOR_LOAD_IN_PROGRESS:
        pass
    response = await heartbeat_until(raw, response, 2)
    await client.admin.create_topics(["log1", "log22"])
    response = await heartbeat_until(raw, response, 3)
    [member] = (await raw.call(a.ConsumerGroupDescribeRequest(["g"]))).groups[0].members
    assert (list(member.subscribed_topic_names), member.subscribed_topic_regex) == (["t"], "log[[:digit:]]")
    assert [topic.topic_name for topic in member.assignment.topic_partitions] == ["t", "log1"]
    assert (await raw.call(replace(JOIN, protocol_type="connect"))).error_code == Code.INCONSISTENT_GROUP_PROTOCOL
    epoch = response.member_epoch
    assert [await commit(raw, 1, "m", epoch), await commit(raw, 2, "m", epoch + 9)] == [0, Code.STALE_MEMBER_EPOCH]
    assert (await raw.call(g.ConsumerGroupHeartbeatRequest("g", "m", epoch + 9))).error_code == Code.FENCED_MEMBER_EPOCH
    nothing = g.ConsumerGroupHeartbeatRequest("g", "m", epoch, subscribed_topic_names=[], subscribed_topic_regex="")
    await heartbeat_until(raw, await raw.call(nothing), 0)
    assert (await raw.call(g.ConsumerGroupHeartbeatRequest("g", "m", -2, "i"))).member_epoch == -2
    assert (await raw.call(g.LeaveGroupRequest("g", members=[g.LeavingMember("", "i")]))).members[0].error_code == 0
    assert (await raw.call(a.ConsumerGroupDescribeRequest(["g"]))).groups[0].group_state == "Empty"


async def test_restart_keeps_a_stable_group_and_accepts_new_commits(tmp_path: Path) -> None:
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        async with flyq.connect(broker.address) as client:
            await client.admin.create_topics({"t": {"num_partitions": 2}})
        member = await stable_member(raw)
        assert [await commit(raw, offset, member, 1) for offset in (1, 2)] == [0, 0]
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        assert (await raw.call(g.SyncGroupRequest("g", 1, member))).assignment == ASSIGNMENT
        assert await commit(raw, 3, member, 1) == 0
        assert await offsets(raw) == {("t", 0): 3}


async def test_replaced_static_member_is_fenced_on_every_api(raw: RawClient) -> None:
    join = replace(CONSUMER_JOIN, instance_id="i")
    old = await raw.call(join)
    heartbeat_request = g.ConsumerGroupHeartbeatRequest("g", "m", old.member_epoch, "i")
    assert (await raw.call(replace(heartbeat_request, instance_id="other"))).error_code == Code.UNKNOWN_MEMBER_ID
    assert (await raw.call(replace(heartbeat_request, member_epoch=-2))).error_code == 0
    new = await raw.call(replace(join, member_id="n"))
    for request in (
        heartbeat_request,
        replace(heartbeat_request, member_epoch=-1),
        replace(heartbeat_request, member_epoch=-2),
        g.HeartbeatRequest("g", 1, "m", "i"),
        g.SyncGroupRequest("g", 1, "m", "i"),
        replace(JOIN, member_id="m", group_instance_id="i"),
    ):
        assert (await raw.call(request)).error_code == Code.FENCED_INSTANCE_ID, request
    left = await raw.call(g.LeaveGroupRequest("g", members=[g.LeavingMember("m", "i")]))
    assert left.members[0].error_code == Code.FENCED_INSTANCE_ID
    assert (await raw.call(replace(heartbeat_request, member_id="n", member_epoch=new.member_epoch))).error_code == 0


async def test_handover_is_reported_on_both_ports(client: flyq.Client, raw: RawClient) -> None:
    async def states() -> list[str]:
        return [
            (await raw.call(a.ListGroupsRequest())).groups[0].group_state,
            (await raw.call(a.ConsumerGroupDescribeRequest(["g"]))).groups[0].group_state,
            (await client.admin.list_groups())[0].state,
        ]

    await raw.call(replace(CONSUMER_JOIN, member_id="idle", subscribed_topic_names=["missing"]))
    assert await states() == ["Stable", "Stable", "stable"]
    await heartbeat_until(raw, await raw.call(CONSUMER_JOIN), 2)
    await raw.call(replace(CONSUMER_JOIN, member_id="n"))
    assert await states() == ["Reconciling", "Reconciling", "rebalancing"]
    [group] = (await raw.call(a.ConsumerGroupDescribeRequest(["g"]))).groups
    counts = [
        [sum(len(topic.partitions) for topic in each.topic_partitions) for each in (m.assignment, m.target_assignment)]
        for m in group.members
    ]
    assert counts == [[0, 0], [2, 1], [0, 1]]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["classic", "KIP-848", "topic is deleted"])
async def test_emptied_group_is_listed_described_and_deleted(client: flyq.Client, raw: RawClient, how: str) -> None:
    if how == "classic":
        await raw.call(g.LeaveGroupRequest("g", await stable_member(raw)), 1)
    elif how == "KIP-848":
        await raw.call(CONSUMER_JOIN)
        await raw.call(g.ConsumerGroupHeartbeatRequest("g", "m", -1))
    else:
        assert await commit(raw, 5) == 0
        await client.admin.delete_topics(["t"])
    assert [group.group_state for group in (await raw.call(a.ListGroupsRequest())).groups] == ["Empty"]
    assert (await raw.call(a.DescribeGroupsRequest(["g"]))).groups[0].group_state == "Empty"
    assert (await client.admin.describe_groups(["g"]))[b"g"].state == "empty"
    assert [(await raw.call(a.DeleteGroupsRequest(["g"]))).results[0].error_code for _ in range(2)] == [0, 69]


async def test_group_is_configured_before_it_exists(client: flyq.Client, raw: RawClient) -> None:
    await client.admin.alter_group("g", remove=["max.members"])
    with pytest.raises(InvalidConfig):
        await client.admin.alter_group("g", {"max.members": 0})
    await client.admin.alter_group("g", {"heartbeat.interval.ms": 200})
    assert (await client.admin.describe_groups(["g"]))[b"g"].configs == {"heartbeat.interval.ms": "200"}
    assert (await raw.call(CONSUMER_JOIN)).heartbeat_interval_ms == 200


async def test_a_heartbeat_succeeds_or_fails_in_every_version(raw: RawClient) -> None:
    member = await stable_member(raw)
    for version in range(5):
        assert await raw.call(g.HeartbeatRequest("g", 1, member), version) == g.HeartbeatResponse()
        assert (await raw.call(g.HeartbeatRequest("g", 2, member), version)).error_code == Code.ILLEGAL_GENERATION
        assert (await raw.call(g.HeartbeatRequest("", 1, member), version)).error_code == Code.INVALID_GROUP_ID
        unknown_instance = await raw.call(g.HeartbeatRequest("g", 1, member, "i"), version)
        assert unknown_instance.error_code == (Code.UNKNOWN_MEMBER_ID if version >= 3 else 0)


async def test_only_a_refused_join_counts_as_an_error(broker: Broker, raw: RawClient) -> None:
    assert (await raw.call(replace(JOIN, session_timeout_ms=1))).error_code == Code.INVALID_SESSION_TIMEOUT
    assert (await raw.call(JOIN)).error_code == Code.MEMBER_ID_REQUIRED
    counts = dict(broker.core.metrics.read("flyq_requests_total").samples)
    assert (counts["join_group", "0"], counts["join_group", str(InvalidSessionTimeout.code)]) == (1, 1)
