"""Edge and error cases of the group APIs."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from flyq.kafka.tables import group_admin as a
from flyq.kafka.tables import group_offsets as o
from flyq.kafka.tables import groups as g
from flyq.metadata.image.consumer_protocol import encode_assignment, encode_subscription
from tests.kafka_compat.raw.probe import Probe, main

EPOCHS = ("member_epoch", "group_epoch", "assignment_epoch")


async def new_group(p: Probe, name: str) -> str:
    """Wait for the coordinator, which Kafka loads on first use."""
    group = p.prefix + name
    await p.until(g.FindCoordinatorRequest(coordinator_keys=[group]), lambda r: not r.coordinators[0].error_code)
    await p.until(o.OffsetFetchRequest(groups=[o.GroupQuery(group)]), lambda r: not r.groups[0].error_code)
    return group


def commit(group: str, topic: str, generation: int = -1, member: str = "", **partition: Any) -> o.OffsetCommitRequest:
    topics = [o.CommitTopic(topic, [o.CommitPartition(**partition)])]
    return o.OffsetCommitRequest(group, generation, member, topics=topics)


def delete_offset(group: str, topic: str, partition: int = 0) -> o.OffsetDeleteRequest:
    return o.OffsetDeleteRequest(group, [o.DeleteTopic(topic, [o.DeletePartition(partition)])])


def join_request(group: str, metadata: bytes = b"m", protocol_type: str = "test") -> g.JoinGroupRequest:
    return g.JoinGroupRequest(group, 60_000, 60_000, "", None, protocol_type, [g.JoinProtocol("p", metadata)])


def sync_request(group: str, generation: int, member: str) -> g.SyncGroupRequest:
    return g.SyncGroupRequest(group, generation, member, None, "test", "p", [g.MemberAssignment(member, b"a")])


async def describe(p: Probe, name: str, group: str) -> None:
    await p.step(f"{name} describe", a.DescribeGroupsRequest([group]))
    await p.step(f"{name} consumer describe", a.ConsumerGroupDescribeRequest([group]), omit=EPOCHS)
    listed = await p.until(a.ListGroupsRequest(), lambda r: not r.error_code)
    p.show(f"{name} list", [found for found in listed.groups if found.group_id == group])


async def absent_groups(p: Probe) -> None:
    topic, _ = await p.topic("absent")
    for name, group in {"unknown group": await new_group(p, "unknown"), "empty id": ""}.items():
        await describe(p, name, group)
        await p.step(f"{name} find", g.FindCoordinatorRequest(group), 3)
        await p.step(f"{name} describe v5", a.DescribeGroupsRequest([group]), 5)
        await p.step(f"{name} commit v8", commit(group, topic, 1, "m"), 8)
        for action, request in {
            "join": replace(join_request(group), member_id="m"),
            "sync": sync_request(group, 1, "m"),
            "heartbeat": g.HeartbeatRequest(group, 1, "m"),
            "leave": g.LeaveGroupRequest(group, members=[g.LeavingMember("m")]),
            "consumer heartbeat": g.ConsumerGroupHeartbeatRequest(group, "m", 1),
            "commit": commit(group, topic, 1, "m"),
            "offsets": o.OffsetFetchRequest(groups=[o.GroupQuery(group, topics=[o.TopicQuery(topic, [0])])]),
            "delete offset": delete_offset(group, topic),
            "delete": a.DeleteGroupsRequest([group]),
        }.items():
            await p.step(f"{name} {action}", request)


async def offsets(p: Probe) -> None:
    (topic, _), group = await p.topic("commits", 2), await new_group(p, "commits")
    everything = o.OffsetFetchRequest(groups=[o.GroupQuery(group, topics=None)])
    for name, request in {
        "unknown topic": commit(group, topic + "x"),
        "unknown partition": commit(group, topic, partition_index=2),
        "negative partition": commit(group, topic, partition_index=-1),
        "largest metadata": commit(group, topic, committed_metadata="x" * 4096),
        "too much metadata": commit(group, topic, committed_metadata="x" * 4097),
        "null metadata": commit(group, topic, partition_index=1, committed_metadata=None),
        "past the end": commit(group, topic, committed_offset=9, committed_leader_epoch=3, committed_metadata="m"),
        "unknown member": commit(group, topic, 1, "m"),
        "nothing": o.OffsetCommitRequest(group),
    }.items():
        await p.step(f"commit {name}", request)
    await p.step("all offsets", everything)
    for version in (1, 7):
        topics = [o.TopicQuery(topic, [0, 5]), o.TopicQuery(topic + "x", [0])]
        await p.step(f"offsets v{version}", o.OffsetFetchRequest(group, topics), version)
    await describe(p, "only offsets", group)
    for offset in (-2, -1):
        await p.step(f"commit {offset}", commit(group, topic, partition_index=1, committed_offset=offset))
        await p.step(f"offsets after commit {offset}", everything)
    await p.step("delete offset unknown topic", delete_offset(group, topic + "x"))
    await p.step("delete offset unknown partition", delete_offset(group, topic, 5))
    await p.step("delete offset", delete_offset(group, topic, 1))
    await p.step("delete group", a.DeleteGroupsRequest([group, group]))
    await p.step("offsets after deletion", everything)


async def classic(p: Probe) -> None:
    (topic, _), group = await p.topic("classic"), await new_group(p, "classic")
    join = join_request(group)
    await p.step("join short session", replace(join, session_timeout_ms=5999))
    await p.step("join long session", replace(join, session_timeout_ms=1_800_001))
    await p.step("join no protocols", replace(join, protocols=[]))
    await p.step("join no protocol type", replace(join, protocol_type=""))
    member = (await p.step("join without id", join)).member_id
    rejoin = replace(join, member_id=member)
    await p.step("join", rejoin)
    await p.step("join repeated", rejoin)
    sync = sync_request(group, 1, member)

    async def in_state(state: str) -> None:
        await describe(p, state, group)
        for name, sender in {"member": (1, member), "wrong generation": (7, member), "non-member": (-1, "")}.items():
            await p.step(f"{state} heartbeat {name}", g.HeartbeatRequest(group, *sender))
            await p.step(f"{state} commit {name}", commit(group, topic, *sender))
        await p.step(f"{state} sync wrong generation", replace(sync, generation_id=7))
        await p.step(f"{state} sync wrong protocol", replace(sync, protocol_name="q"))
        await p.step(f"{state} sync", sync)

    await in_state("syncing")
    await in_state("stable")
    await p.step("sync without protocol", replace(sync, protocol_name=None))
    await p.step("join other type", replace(join, protocol_type="other"))
    await p.step("join other protocol", replace(join, protocols=[g.JoinProtocol("q")]))
    await p.step("delete active group", a.DeleteGroupsRequest([group]))
    await p.step("delete offset of active group", delete_offset(group, topic))
    await p.step("group operations", a.DescribeGroupsRequest([group], True), omit=["members"])
    second = await p.connect()
    second.send(join, 3)
    await p.until(g.HeartbeatRequest(group, 1, member), lambda r: r.error_code)
    await in_state("joining")
    await p.step("leader rejoins", rejoin)
    follower = p.show("follower joins", await second.receive()).member_id
    await p.step("leader syncs", replace(sync, generation_id=2))
    await p.step("follower without assignment", sync_request(group, 2, follower))
    await p.step("follower rejoins unchanged", replace(join, member_id=follower))
    await p.step("leave v0 unknown", g.LeaveGroupRequest(group, "m"), 0)
    await p.step("leave", g.LeaveGroupRequest(group, members=list(map(g.LeavingMember, (member, follower, "m")))))
    await in_state("empty")


async def static(p: Probe) -> None:
    (topic, _), group = await p.topic("static"), await new_group(p, "static")
    join = replace(join_request(group, encode_subscription([topic]), "consumer"), group_instance_id="i")
    old = (await p.step("static join", join)).member_id
    await p.call(g.SyncGroupRequest(group, 1, old, "i", "consumer", "p", [g.MemberAssignment(old, b"a")]))
    await p.step("static replacement v5", join, 5)
    new = (await p.step("static replacement", join)).member_id
    for name, request in {
        "sync": g.SyncGroupRequest(group, 1, new, "i", "consumer", "p"),
        "fenced heartbeat": g.HeartbeatRequest(group, 1, old, "i"),
        "fenced join": replace(join, member_id=old),
        "fenced commit": replace(commit(group, topic, 1, old), group_instance_id="i"),
        "fenced leave": g.LeaveGroupRequest(group, members=[g.LeavingMember(old, "i")]),
        "unknown instance": g.HeartbeatRequest(group, 1, new, "j"),
        "delete subscribed offset": delete_offset(group, topic),
        "removal": g.LeaveGroupRequest(group, members=[g.LeavingMember("", "i"), g.LeavingMember("", "j")]),
        "group without offsets": a.DescribeGroupsRequest([group]),
    }.items():
        await p.step(f"static {name}", request)


async def consumer(p: Probe) -> None:
    (topic, _), group = await p.topic("consumer", 2), await new_group(p, "consumer")
    join = g.ConsumerGroupHeartbeatRequest(group, "m", 0, "i", None, 60_000, [topic], topic_partitions=[])
    for name, change in {
        "no member id": {"member_id": ""},
        "no timeout": {"rebalance_timeout_ms": -1},
        "no subscription": {"subscribed_topic_names": None},
        "unknown assignor": {"server_assignor": "x"},
        "invalid pattern": {"subscribed_topic_regex": "("},
        "invalid epoch": {"member_epoch": -3},
    }.items():
        await p.step(f"848 join {name}", replace(join, **change))
    joined = await p.call(join)
    while not (joined.assignment and joined.assignment.topic_partitions):
        assert not joined.error_code, joined
        joined = await p.call(g.ConsumerGroupHeartbeatRequest(group, "m", joined.member_epoch))
    epoch = p.show("848 join", joined, EPOCHS).member_epoch
    beat = g.ConsumerGroupHeartbeatRequest(group, "m", epoch)
    await p.step("848 heartbeat", replace(beat, topic_partitions=joined.assignment.topic_partitions), omit=EPOCHS)
    await describe(p, "848 stable", group)
    await p.step("848 commit v8", commit(group, topic, epoch, "m"), 8)
    for name, request in {
        "commit": commit(group, topic, epoch, "m"),
        "commit newer epoch": commit(group, topic, epoch + 1, "m"),
        "commit unknown member": commit(group, topic, epoch, "n"),
        "commit non-member": commit(group, topic),
        "offsets newer epoch": o.OffsetFetchRequest(groups=[o.GroupQuery(group, "m", epoch + 1, None)]),
        "unknown member": replace(beat, member_id="n"),
        "unknown member leaves": replace(beat, member_id="n", member_epoch=-1),
        "instance in use": replace(join, member_id="n"),
        "delete": a.DeleteGroupsRequest([group]),
        "delete subscribed offset": delete_offset(group, topic),
        "classic heartbeat": g.HeartbeatRequest(group, 1, "n"),
        "newer epoch": replace(beat, member_epoch=epoch + 1),
        "static leave": replace(beat, member_epoch=-2, instance_id="i"),
    }.items():
        await p.step(f"848 {name}", request)
    await p.step("848 static return", replace(join, member_id="n"), omit=EPOCHS)
    await p.step("848 leave", replace(beat, member_id="n", member_epoch=-1))
    await describe(p, "848 empty", group)


async def migration(p: Probe) -> None:
    """Join a group whose member uses the other protocol. Only the error code of a join is comparable."""
    topic, _ = await p.topic("migration")
    for protocol_type in ("consumer", "connect"):
        group, other = await new_group(p, f"from-{protocol_type}"), await new_group(p, f"to-{protocol_type}")
        join = join_request(group, encode_subscription([topic]), protocol_type)
        member = (await p.call(join, 3)).member_id
        assignment = g.MemberAssignment(member, encode_assignment({topic: [0]}))
        await p.call(g.SyncGroupRequest(group, 1, member, None, protocol_type, "p", [assignment]))
        beat = g.ConsumerGroupHeartbeatRequest(group, "m", 0, None, None, 60_000, [topic], topic_partitions=[])
        p.show(f"848 joins classic {protocol_type}", (await p.call(beat)).error_code)
        await p.call(replace(beat, group_id=other))
        p.show(f"classic {protocol_type} joins 848", (await p.call(replace(join, group_id=other), 3)).error_code)


if __name__ == "__main__":
    main(absent_groups, offsets, classic, static, consumer, migration)
