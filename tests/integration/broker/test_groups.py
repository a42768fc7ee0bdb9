"""Consumer groups on one broker, driven with raw frames (O1-O5)."""

from __future__ import annotations

import asyncio
import shutil
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from flyq.broker.groups import offsets_logs
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.model import errors
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_GROUP_ID
from flyq.model.messages import compaction as k
from flyq.model.messages import core as m
from flyq.model.messages import group as g
from flyq.model.messages import index as i
from flyq.model.messages import log as lm
from flyq.model.messages import offset as o
from flyq.protocol import apis
from flyq.records.builder import build_batch
from flyq.records.message import Message
from tests.support.groups.scripted_members import (
    ScriptedMember,
    committed_offsets,
    fetch_offsets,
    replay_offsets,
    settle,
    wait_for_offset_logs,
)
from tests.support.waiting import until

pytestmark = pytest.mark.slow

GROUP = b"workers"


def image(rig: Any) -> Any:
    return rig.broker.core.image


async def topic(rig: Any, partitions: int = 6, name: str = "t") -> int:
    return int(await rig.create(name, partitions))


def member(rig: Any, group: bytes = GROUP, *topics: str, **options: Any) -> ScriptedMember:
    return ScriptedMember(rig.connection, group, *(topics or ("t",)), **options)


async def call(rig: Any, api: apis.Api, message: m.Message) -> Any:
    return (await rig.call(api, message))[0]


async def short_sessions(rig: Any) -> None:
    """For members that join after this; the group must be there."""
    message = o.AlterGroupRequest(GROUP, {"session.timeout.ms": "1000"})
    result = await call(rig, apis.ALTER_GROUP, message)
    assert not result.error, result


def has_members(rig: Any, count: int, group: bytes = GROUP) -> bool:
    found = image(rig).groups.group(group)
    return (len(found.members) if found is not None else 0) == count


# -- members --------------------------------------------------------------------------------------------------------


async def test_partitions_are_rebalanced_as_members_join_and_leave(rig: Any) -> None:
    await topic(rig, 12)
    members = [member(rig)]
    await settle(members, 12)
    assert len(members[0].owned) == 12
    members += [member(rig) for _ in range(4)]
    await settle(members, 12)
    assert sorted(len(one.owned) for one in members) == [2, 2, 2, 3, 3]
    gone = members.pop()
    assert not (await gone.leave()).error
    await settle(members, 12)
    assert [len(one.owned) for one in members] == [3] * 4
    assert (await gone.send(gone.epoch)).error == errors.UnknownMember.code


async def test_a_silent_member_is_removed_after_its_session_timeout(rig: Any) -> None:
    await topic(rig)
    stays = member(rig)
    await stays.heartbeat()
    await short_sessions(rig)
    vanishes = member(rig)
    await settle([stays, vanishes], 6)
    async with asyncio.timeout(15):
        while len(stays.owned) < 6:
            assert not (await stays.heartbeat()).error
            await asyncio.sleep(0.1)
    results = await vanishes.commit((*stays.owned[0], 1))
    assert results[0].error == errors.UnknownMember.code


async def test_a_static_member_regains_its_assignment(rig: Any) -> None:
    await topic(rig)
    first, other = member(rig, instance=b"host-1"), member(rig)
    await settle([first, other], 6)
    had, others = sorted(first.owned), sorted(other.owned)
    second = member(rig, instance=b"host-1")
    assert (await second.heartbeat()).error == errors.UnreleasedInstance.code
    assert not (await first.leave(g.LEAVE_STATIC)).error
    assert (await first.commit((*had[0], 1)))[0].error == errors.UnknownMember.code
    third = member(rig, instance=b"host-1")
    await settle([third, other], 6)
    assert (sorted(third.owned), sorted(other.owned)) == (had, others)


async def test_an_operator_removes_members(rig: Any) -> None:
    await topic(rig)
    first = member(rig)
    await first.heartbeat()
    await short_sessions(rig)
    await first.leave()
    one, other = member(rig), member(rig)
    await one.heartbeat()
    await short_sessions(rig)
    await settle([one, other], 6)
    found = await call(rig, apis.REMOVE_MEMBERS, o.RemoveMembersRequest(GROUP, [one.member, b"nobody"]))
    assert found.removed == 1
    assert (await one.send(one.epoch)).error == errors.FencedMember.code
    result = await call(rig, apis.REMOVE_MEMBERS, o.RemoveMembersRequest(b"no group"))
    assert result.removed == 0


async def test_members_and_offsets_survive_a_broker_restart(rig: Any) -> None:
    topic_id = await topic(rig)
    one = member(rig)
    await settle([one], 6)
    assert not (await one.commit((topic_id, 0, 5), (topic_id, 1, 7)))[0].error
    await wait_for_offset_logs(rig.connection, lambda: image(rig))
    for clean in (True, False):
        await rig.restart(clean)
        one.use(rig.connection)
        assert await fetch_offsets(rig.connection, GROUP) == {(topic_id, 0): 5, (topic_id, 1): 7}
        await settle([one], 6)
        assert not (await one.commit((topic_id, 0, 5)))[0].error
        await wait_for_offset_logs(rig.connection, lambda: image(rig))


async def test_changed_subscriptions_and_assignors(rig: Any) -> None:
    await topic(rig, 3, "a")
    await topic(rig, 3, "b")
    one, other = member(rig, b"range", "a", "b", assignor="range"), member(rig, b"range", "a", "b")
    await settle([one, other], 6)
    described = await call(rig, apis.DESCRIBE_GROUPS, o.DescribeGroupsRequest([b"range"]))
    assert described.groups[0].configs == {"assignor": "range"}
    one.topics = ["a"]
    await settle([one, other], 6)
    assert {key[0] for key in one.owned} == {rig.topics["a"]}


async def test_new_partitions_and_new_topics_are_assigned(rig: Any) -> None:
    await topic(rig, 2)
    one = member(rig, GROUP, "t", "later")
    await settle([one], 2)
    await topic(rig, 3, "later")
    await settle([one], 5)
    alter = m.AlterTopicsRequest([m.TopicAlteration("t", partitions=4)])
    assert not (await call(rig, apis.ALTER_TOPICS, alter)).topics[0].error
    await settle([one], 7)


# -- commits --------------------------------------------------------------------------------------------------------


async def test_commit_errors(rig: Any) -> None:
    topic_id = await topic(rig, 2)
    one, other = member(rig), member(rig)
    await settle([one, other], 2)
    own_partition, other_partition = one.owned[0], other.owned[0]
    for code, offset, epoch in (
        (0, (*own_partition, 3), one.epoch),
        (errors.NotOwner.code, (*other_partition, 3), one.epoch),
        (errors.StaleMemberEpoch.code, (*own_partition, 4), one.epoch + 1),
        (errors.StaleMemberEpoch.code, (*own_partition, 4), 0),
        (errors.UnknownTopicId.code, (topic_id + 10**6, 0, 1), one.epoch),
        (errors.UnknownPartition.code, (topic_id, 99, 1), one.epoch),
    ):
        assert (await one.commit(offset, epoch=epoch))[0].error == code, (offset, epoch)
    non_member = member(rig)
    non_member.epoch = one.epoch
    assert (await non_member.commit((*own_partition, 9)))[0].error == errors.UnknownMember.code
    assert (await fetch_offsets(rig.connection, GROUP)) == {own_partition: 3}
    # a retry keeps epoch and seq and changes nothing, an older one neither
    assert not (await one.commit((*own_partition, 100), seq=1))[0].error
    assert (await fetch_offsets(rig.connection, GROUP)) == {own_partition: 3}


async def test_a_commit_past_the_end_is_accepted(rig: Any) -> None:
    """The coordinator does not check offsets against the log: a fetch from the leader gets OffsetOutOfRange."""
    topic_id = await topic(rig, 1)
    one = member(rig)
    await settle([one], 1)
    assert not (await one.commit((topic_id, 0, 10**12)))[0].error
    assert await fetch_offsets(rig.connection, GROUP) == {(topic_id, 0): 10**12}
    result, _ = await rig.fetch("t", 10**12)
    assert result.error == errors.OffsetOutOfRange.code


async def test_consumers_without_membership_compare_and_set(rig: Any) -> None:
    topic_id = await topic(rig, 1)

    async def commit(offset: int, previous: int, seq: int = 1, member_id: bytes = b"a") -> o.OffsetCommitResult:
        part = o.OffsetCommitPartition(topic_id, 0, offset, previous=previous)
        found = await call(rig, apis.OFFSET_COMMIT, o.OffsetCommitRequest(b"alone", member_id, 0, seq, [part]))
        return found.partitions[0]  # type: ignore[no-any-return]

    first = await commit(5, 0)
    assert not first.error
    assert (await commit(1, 0, member_id=b"b")).error == errors.OffsetConflict.code
    second = await commit(6, first.index, member_id=b"b")
    assert not second.error
    assert await fetch_offsets(rig.connection, b"alone") == {(topic_id, 0): 6}


async def test_operators_reset_and_delete(rig: Any) -> None:
    topic_id = await topic(rig, 2)
    one = member(rig)
    await settle([one], 2)
    await one.commit((topic_id, 0, 5), (topic_id, 1, 6))
    reset = o.ResetOffsetsRequest(GROUP, [o.ResetPartition(topic_id, 0, 1)])
    with pytest.raises(errors.GroupHasMembers):
        await call(rig, apis.RESET_OFFSETS, reset)
    found = await call(rig, apis.DELETE_GROUPS, o.DeleteGroupsRequest([GROUP, b"none"]))
    assert [result.error for result in found.groups] == [errors.GroupHasMembers.code, errors.UnknownGroup.code]
    await one.leave()
    for dry, kept in ((True, 5), (False, 1)):
        reset.dry_run = dry
        assert not (await call(rig, apis.RESET_OFFSETS, reset)).error
        assert (await fetch_offsets(rig.connection, GROUP))[(topic_id, 0)] == kept
    wrong = o.ResetOffsetsRequest(GROUP, [o.ResetPartition(topic_id, 0, 2, expected=1)])
    with pytest.raises(errors.OffsetConflict):
        await call(rig, apis.RESET_OFFSETS, wrong)
    assert not (await call(rig, apis.DELETE_GROUPS, o.DeleteGroupsRequest([GROUP]))).groups[0].error
    assert await fetch_offsets(rig.connection, GROUP) == {}
    await wait_for_offset_logs(rig.connection, lambda: image(rig))
    described = await call(rig, apis.DESCRIBE_GROUPS, o.DescribeGroupsRequest([GROUP]))
    assert described.groups[0].error == errors.UnknownGroup.code


async def test_deleting_a_topic_deletes_its_offsets(rig: Any) -> None:
    gone, kept = await topic(rig, 1, "gone"), await topic(rig, 1, "kept")
    one = member(rig, GROUP, "gone", "kept")
    await settle([one], 2)
    await one.commit((gone, 0, 5), (kept, 0, 6))
    await call(rig, apis.DELETE_TOPICS, m.DeleteTopicsRequest(["gone"]))
    assert await fetch_offsets(rig.connection, GROUP) == {(kept, 0): 6}
    await settle([one], 1)
    await wait_for_offset_logs(rig.connection, lambda: image(rig))


# -- bad input ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("group", [b"\x00", b"\xff\xfe/%2F?&", bytes(range(256))[:MAX_GROUP_ID], b"\n\r \xc3"])
async def test_ids_are_any_bytes(rig: Any, group: bytes) -> None:
    topic_id = await topic(rig, 1)
    one = member(rig, group)
    await settle([one], 1)
    await one.commit((topic_id, 0, 3))
    assert await fetch_offsets(rig.connection, group) == {(topic_id, 0): 3}
    status, body = await rig.http("/v1/groups")
    assert status == 200
    path = body["groups"][0]["path"]
    status, body = await rig.http(path)
    assert status == 200, body
    assert (status, body["path"], body["offsets"][0]["offset"]) == (200, path, 3)
    status, text = await rig.http("/metrics")
    assert status == 200
    assert "flyq_consumer_group_lag{" in text
    await wait_for_offset_logs(rig.connection, lambda: image(rig))


async def test_empty_and_oversized_ids(rig: Any) -> None:
    await topic(rig, 1)
    for group in (b"", bytes(MAX_GROUP_ID + 1)):
        with pytest.raises(FlyqError) as caught:
            await call(rig, apis.FIND_COORDINATOR, o.FindCoordinatorRequest(group))
        assert not caught.value.retriable
    assert (await rig.http("/v1/groups/" + "a" * (MAX_GROUP_ID + 1)))[0] == 400
    assert (await rig.http("/v1/groups/none"))[0] == 404


async def test_invalid_joins(rig: Any) -> None:
    await topic(rig, 1)
    for options, topics, code in (
        ({"assignor": "magic"}, ("t",), errors.InvalidConfig.code),
        ({}, ("no/name",), errors.InvalidName.code),
    ):
        one = member(rig, b"bad", *topics, **options)
        assert (await one.heartbeat()).error == code
    nothing = member(rig, b"bad")
    nothing.topics = []
    assert (await nothing.heartbeat()).error == errors.InvalidRequest.code
    never = member(rig, b"bad")
    assert (await never.send(7)).error == errors.UnknownMember.code
    assert (await never.leave()).error == errors.UnknownMember.code
    alter = o.AlterGroupRequest(GROUP, {"assignor": "magic"})
    with pytest.raises(errors.InvalidConfig):
        await call(rig, apis.ALTER_GROUP, alter)
    assert has_members(rig, 0, b"bad")


async def test_a_full_group_refuses_joins(rig: Any) -> None:
    await topic(rig, 1)
    one = member(rig)
    await one.heartbeat()
    await call(rig, apis.ALTER_GROUP, o.AlterGroupRequest(GROUP, {"max.members": "3"}))
    others = [member(rig) for _ in range(5)]
    codes = [(await other.heartbeat()).error for other in others]
    assert codes == [0, 0] + [errors.GroupFull.code] * 3
    assert not (await one.heartbeat()).error


# -- __consumer_offsets ---------------------------------------------------------------------------------------------


async def test_the_offsets_topic_is_read_only_for_clients(rig: Any) -> None:
    topic_id = await topic(rig, 1)
    one = member(rig)
    await settle([one], 1)
    await one.commit((topic_id, 0, 3))
    await wait_for_offset_logs(rig.connection, lambda: image(rig))
    own = rig.topics[OFFSETS_TOPIC] = image(rig).groups.topic_id
    assert (await rig.produce(OFFSETS_TOPIC, b"x")).error == errors.InternalTopic.code
    delete = lm.DeleteRecordsRequest([lm.DeleteRecordsPartition(own, 0, 1)])
    assert (await call(rig, apis.DELETE_RECORDS, delete)).partitions[0].error == errors.InternalTopic.code
    ref = m.PartitionRef(rig.topics[OFFSETS_TOPIC], 0)
    rebuild = await call(rig, apis.REBUILD_INDEXES, i.RebuildIndexesRequest([ref]))
    assert rebuild.partitions[0].error == errors.InternalTopic.code
    index = (await call(rig, apis.DESCRIBE_INDEXES, i.DescribeIndexesRequest([ref]))).indexes[0]
    assert (index.topic, index.error) == (OFFSETS_TOPIC, 0)
    verify = i.VerifyIndexesRequest(ref.topic_id, ref.partition)
    assert (await call(rig, apis.VERIFY_INDEXES, verify)).faults == []
    logs = await call(rig, apis.DESCRIBE_LOGS, m.DescribeLogsRequest([OFFSETS_TOPIC]))
    assert sum(log.log_end_offset for log in logs.partitions) == 1
    for wanted in (k.DescribeCompactionRequest([OFFSETS_TOPIC]), k.DescribeCompactionRequest(partitions=[ref])):
        first = (await call(rig, apis.DESCRIBE_COMPACTION, wanted)).partitions[0]
        assert (first.topic, first.state, first.error) == (OFFSETS_TOPIC, "not-compacted", 0)
    deleted = await call(rig, apis.DELETE_TOPICS, m.DeleteTopicsRequest([OFFSETS_TOPIC]))
    assert deleted.topics[0].error == errors.InternalTopic.code
    for change in (m.TopicAlteration(OFFSETS_TOPIC, partitions=99),
                   m.TopicAlteration(OFFSETS_TOPIC, set_configs={"retention.ms": "1"})):  # fmt: skip
        altered = await call(rig, apis.ALTER_TOPICS, m.AlterTopicsRequest([change]))
        assert altered.topics[0].error == errors.InternalTopic.code
    with pytest.raises(FlyqError):
        await rig.create(OFFSETS_TOPIC)
    listed = await call(rig, apis.LIST_OFFSETS, m.ListOffsetsRequest([m.OffsetQuery(own, p) for p in range(16)]))
    assert sum(result.offset for result in listed.partitions) == 1


def leave_intact(directory: Path) -> None:
    """A clean log."""


def remove_log(directory: Path) -> None:
    shutil.rmtree(directory)


def empty_log(directory: Path) -> None:
    for path in directory.glob("*.log"):
        path.write_bytes(b"")


def truncate_log(directory: Path) -> None:
    for path in directory.glob("*.log"):
        path.write_bytes(path.read_bytes()[:-7])


def flip_log_byte(directory: Path) -> None:
    for path in directory.glob("*.log"):
        data = bytearray(path.read_bytes())
        if data:
            data[len(data) // 2] ^= 0x40
            path.write_bytes(data)


def remove_all_files(directory: Path) -> None:
    for path in directory.iterdir():
        if path.is_file():
            path.unlink()


@pytest.mark.parametrize(
    ("corrupt", "clean"),
    [
        (leave_intact, False), (remove_log, True), (empty_log, True), (truncate_log, True), (truncate_log, False),
        (flip_log_byte, True), (remove_all_files, True),
    ],
)  # fmt: skip
async def test_a_corrupt_offsets_log_is_rewritten(rig: Any, corrupt: Any, clean: bool) -> None:
    topic_id = await topic(rig, 4)
    one = member(rig)
    await settle([one], 4)
    for offset in range(20):
        await one.commit(*((topic_id, partition, offset) for partition in range(4)))
    await wait_for_offset_logs(rig.connection, lambda: image(rig))
    number = image(rig).groups.partition_of(GROUP).number
    before = committed_offsets(image(rig))
    await rig.stop(clean)
    corrupt(Path(rig.config.broker.data_dir) / f"{OFFSETS_TOPIC}-{number}")
    await rig.start()
    await wait_for_offset_logs(rig.connection, lambda: image(rig))
    assert committed_offsets(image(rig)) == before
    one.use(rig.connection)
    await settle([one], 4)
    assert not (await one.commit((topic_id, 0, 99)))[0].error
    await wait_for_offset_logs(rig.connection, lambda: image(rig))


async def test_the_log_stays_small(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is written anew when it has grown to three times what it was, beyond `REBUILD_MIN_BYTES`."""
    monkeypatch.setattr(offsets_logs, "REBUILD_MIN_BYTES", 7_000)
    topic_id = await topic(rig, 4)
    one = member(rig)
    await settle([one], 4)
    await wait_for_offset_logs(rig.connection, lambda: image(rig))  # they are made by now
    groups = image(rig).groups
    logs = rig.broker.core._groups.logs
    number = groups.partition_of(GROUP).number
    offsets_partition = logs.get(PartitionId(groups.topic_id, number))
    log = offsets_partition.log

    def is_written() -> bool:
        end = image(rig).groups.partitions[number].next_offset
        return not offsets_partition.rebuilding and log.log_end_offset == end

    sizes = []
    for offset in range(80):
        await one.commit(*((topic_id, partition, offset) for partition in range(4)))
        await until(is_written, pause=0.001)  # otherwise the timing decides how many commits share a batch
        sizes.append(log.size_bytes)
    assert sum(after < before for before, after in pairwise(sizes)) >= 2
    assert 7_000 < max(sizes) < 8_000
    await wait_for_offset_logs(rig.connection, lambda: image(rig))
    assert len(await replay_offsets(rig.connection, groups.topic_id)) == 4


# -- lag ------------------------------------------------------------------------------------------------------------


async def test_lag_in_records_and_seconds(rig: Any) -> None:
    topic_id = await topic(rig, 3)
    one = member(rig)
    await settle([one], 3)
    now = rig.broker.core._resources.clock.wall_ms()
    for age in (100, 50, 10):
        await rig.produce_batch("t", _batch_of_age(now, age))
    await one.commit((topic_id, 0, 1), (topic_id, 1, 0), (topic_id, 2, 7))
    status, body = await rig.http("/v1/groups/workers")
    assert status == 200
    rows = {row["partition"]: row for row in body["offsets"]}
    assert [rows[n]["lag"] for n in range(3)] == [2, 0, 0]
    assert 50 <= rows[0]["lag_seconds"] < 60
    assert rows[1]["lag_seconds"] == rows[2]["lag_seconds"] == 0
    assert (body["lag"], len(body["members"]), len(body["members"][0]["assigned"])) == (2, 1, 3)
    assert 50 <= body["lag_seconds"] < 60
    _, text = await rig.http("/metrics")
    assert 'flyq_consumer_group_lag{group="workers",partition="0",topic="t"} 2.0' in text
    start = 'flyq_consumer_group_lag_seconds{group="workers",partition="0"'
    assert 50 <= float(next(line for line in text.splitlines() if line.startswith(start)).split()[-1]) < 60


def _batch_of_age(now: int, age: int) -> bytearray:
    return build_batch([Message(b"x")], now_ms=now - age * 1000)


async def test_deleted_records_do_not_count_as_lag(rig: Any) -> None:
    topic_id = await topic(rig, 1)
    one = member(rig)
    await settle([one], 1)
    for value in range(5):
        await rig.produce("t", b"%d" % value)
    await one.commit((topic_id, 0, 1))
    await call(rig, apis.DELETE_RECORDS, lm.DeleteRecordsRequest([lm.DeleteRecordsPartition(topic_id, 0, 3)]))
    _, body = await rig.http("/v1/groups/workers")
    assert body["lag"] == 2
    _, text = await rig.http("/metrics")
    assert 'flyq_consumer_group_lag{group="workers",partition="0",topic="t"} 2.0' in text


async def test_groups_are_paginated(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.broker.services.admin.groups.PAGE_GROUPS", 3)
    topic_id = await topic(rig, 1)
    ids = [b"g/%d\xff" % n for n in range(7)]
    for group in ids:
        part = o.OffsetCommitPartition(topic_id, 0, 1, previous=0)
        await call(rig, apis.OFFSET_COMMIT, o.OffsetCommitRequest(group, b"m", 0, 1, [part]))
    seen, after, pages = [], "", 0
    while True:
        status, body = await rig.http(f"/v1/groups?after={after}")
        assert status == 200
        seen += [group["group"] for group in body["groups"]]
        pages, after = pages + 1, body["next_page"]
        if not after:
            break
    assert (seen, pages) == ([f"g/{n}\\xff" for n in range(7)], 3)
