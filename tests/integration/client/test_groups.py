"""Group consumers against fake brokers with the real coordinator: delivery, commits and revocation."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

import flyq
from flyq import OffsetAndMetadata, TopicPartition
from flyq.client.api import Client
from flyq.metadata.commands.commands import AddPartitions, DeleteTopic
from flyq.model import errors as e
from flyq.protocol import apis
from flyq.records.builder import encode_batch, hole_batch
from tests.support.clients.fake_broker import DROP, DROP_AFTER, HANG, Events, FakeBroker, FakeLog
from tests.support.groups.fake_groups import FakeGroups
from tests.support.groups.fake_members import connect, fill, hold, member
from tests.support.timeouts import HANG_SECONDS, LONG_MS

pytestmark = pytest.mark.slow

PARTITIONS = 4
PLACES = [TopicPartition("t", number) for number in range(PARTITIONS)]


@pytest.fixture
async def broker() -> AsyncIterator[FakeBroker]:
    async with FakeBroker() as fake:
        fake.add_topic("t", PARTITIONS)
        yield fake


@pytest.fixture
async def groups(broker: FakeBroker) -> AsyncIterator[FakeGroups]:
    async with FakeGroups(broker) as made:
        yield made


@pytest.fixture
def events() -> Events:
    return Events()


@pytest.fixture
async def client(broker: FakeBroker, groups: FakeGroups, events: Events) -> AsyncIterator[Client]:
    async with connect(broker, on_state=events) as connected:
        yield connected


def fetched(broker: FakeBroker) -> dict[int, int]:
    """The newest offset that was requested, by partition."""
    return {part.partition: part.offset for request in broker.seen(apis.FETCH) for part in request.partitions}


# -- commits ----------------------------------------------------------------------------------------------


async def test_a_record_is_committed_after_its_body(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    fill(broker.topics["t"].logs[0], 3)
    async with member(client) as consumer:
        count = 0
        async for record in consumer:
            assert record.partition == 0
            await groups.until(lambda done=count: groups.offsets().get(0) == done)  # the ones before, not this one
            count += 1
            if count == 3:
                break
    assert groups.offsets()[0] == 3
    assert not groups.group().members
    committed_offsets = [c.offset for _, c in groups.commits if c.partition == 0]
    assert committed_offsets == sorted(committed_offsets)


async def test_an_exception_leaves_its_record_uncommitted(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    fill(broker.topics["t"].logs[0], 3)
    with pytest.raises(ZeroDivisionError):
        async with member(client, auto_commit_interval_ms=60_000) as consumer:
            async for record in consumer:
                if record.offset == 1:
                    raise ZeroDivisionError
    assert groups.offsets()[0] == 1
    async with member(client) as again:
        assert (await again.getone()).offset == 1


async def test_aclose_does_not_commit_the_record_in_progress(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    fill(broker.topics["t"].logs[0], 3)
    consumer = member(client)
    await consumer.start()
    await consumer.getone()
    await consumer.getone()
    await consumer.aclose()
    assert groups.offsets()[0] == 1


async def test_manual_commits(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    fill(broker.topics["t"].logs[0], 10)
    async with member(client, enable_auto_commit=False) as consumer:
        for _ in range(4):
            await consumer.getone()
        assert groups.commits == []
        await consumer.commit()
        assert groups.offsets() == {0: 4, 1: 0, 2: 0, 3: 0}
        await consumer.commit({PLACES[0]: OffsetAndMetadata(2, "so far", 1)})
        assert await consumer.committed(PLACES[0]) == {PLACES[0]: OffsetAndMetadata(2, "so far", 1)}
        assert (await consumer.committed())[PLACES[3]] == OffsetAndMetadata(0)
        await consumer.commit({PLACES[1]: 0, PLACES[0]: 3})
        await consumer.getone()
    assert groups.offsets()[0] == 3, "nothing is committed by itself"
    async with member(client, enable_auto_commit=False) as consumer:
        assert (await consumer.getone()).offset == 3
        for wrong in (-1, "x"):
            with pytest.raises(e.UsageError):
                await consumer.commit({PLACES[0]: OffsetAndMetadata(wrong)})  # type: ignore[arg-type]
        with pytest.raises(e.UsageError, match="metadata"):
            await consumer.commit({PLACES[0]: OffsetAndMetadata(1, "x" * 4097)})
        with pytest.raises(e.CommitFailed):
            await consumer.commit({TopicPartition("t", 9): 1})


async def test_batches_are_committed_as_they_are(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    for number in (0, 1):
        fill(broker.topics["t"].logs[number], 7)
    async with member(client, enable_auto_commit=False) as consumer:
        seen = 0
        async for batch in consumer.batches(max_records=4):
            await batch.commit()
            seen += len(batch.records)
            for tp, at in batch.offsets.items():
                assert groups.offsets()[tp.partition] == at.offset
            if seen == 14:
                break
    assert groups.offsets() == {0: 7, 1: 7}


async def test_a_seek_sets_where_the_group_resumes(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    fill(broker.topics["t"].logs[0], 10)
    async with member(client) as consumer:
        for _ in range(8):
            await consumer.getone()
        consumer.seek(PLACES[0], 5)
    assert groups.offsets()[0] == 5


async def test_a_commit_in_flight_does_not_undo_a_seek(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    fill(broker.topics["t"].logs[0], 10)
    async with member(client, auto_commit_interval_ms=60_000) as consumer:
        await consumer.getmany(timeout_ms=5_000)
        go = hold(broker, apis.OFFSET_COMMIT)
        commit = asyncio.ensure_future(consumer.commit({PLACES[0]: 8}))
        await broker.until(lambda: broker.seen(apis.OFFSET_COMMIT))
        consumer.seek(PLACES[0], 5)
        go.set()
        await commit
        assert groups.offsets()[0] == 8
    assert groups.offsets()[0] == 5


async def test_a_seek_while_a_call_collects_records_moves_the_group(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    for number in (0, 1):
        fill(broker.topics["t"].logs[number], 10)
    async with member(client) as consumer:
        gathering = asyncio.ensure_future(anext(consumer.batches(max_records=100, timeout_ms=400)))
        await broker.until(lambda: {0: 10, 1: 10}.items() <= fetched(broker).items())
        consumer.seek(PLACES[0], 3)
        consumer.pause(PLACES[0])
        assert {record.partition for record in (await gathering).records} == {1}
        await consumer.commit()
    assert [groups.offsets()[number] for number in (0, 1)] == [3, 10]


async def test_the_start_position_is_committed(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    """Else `latest` would skip what is written between two owners."""
    fill(broker.topics["t"].logs[0], 10)
    async with member(client, auto_offset_reset="latest") as consumer:
        await groups.until(lambda: groups.offsets().get(0) == 10)
        assert await consumer.getmany() == {}
    fill(broker.topics["t"].logs[0], 1)
    async with member(client, auto_offset_reset="latest") as consumer:
        assert (await consumer.getone()).offset == 10


async def test_a_commit_past_the_end_is_refused(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    fill(broker.topics["t"].logs[0], 10)
    async with member(client, enable_auto_commit=False) as consumer:
        for _ in range(3):
            await consumer.getone()
        requested = len(broker.seen(apis.LIST_OFFSETS))
        await consumer.commit({PLACES[0]: 2})
        assert len(broker.seen(apis.LIST_OFFSETS)) == requested, "what was read is below the end"
        with pytest.raises(e.OffsetOutOfRange, match="t-0: offset 11 cannot be committed: the partition ends at 10"):
            await consumer.commit({PLACES[0]: 11})
        assert groups.offsets()[0] == 2
        fill(broker.topics["t"].logs[0], 5)
        await consumer.commit({PLACES[0]: 15})
        assert groups.offsets()[0] == 15
        for wrong in ("x", None, 1.5, True, -1, 2**62):
            with pytest.raises(e.UsageError, match=r"offset must be a.* integer|offsets must be .* OffsetAndMetadata"):
                await consumer.commit({PLACES[0]: wrong})  # type: ignore[dict-item]
        with pytest.raises(e.UsageError, match="metadata must be a string, not bytes"):
            await consumer.commit({PLACES[0]: flyq.OffsetAndMetadata(15, b"x")})
        with pytest.raises(e.UsageError, match=r"retry must be Retry \| None, not int"):
            await consumer.run(print, retry=3)  # type: ignore[arg-type]


@pytest.mark.parametrize("gone", ["below the start", "past the end"])
async def test_a_reset_position_is_committed(broker: FakeBroker, groups: FakeGroups, client: Client, gone: str) -> None:
    """Retention has overtaken the group, or its log was cut: `latest` skips nothing between two owners then either."""
    log = broker.topics["t"].logs[0]
    fill(log, 10)
    async with member(client) as consumer:
        for _ in range(2 if gone == "below the start" else 10):
            await consumer.getone()
        consumer.seek(PLACES[0], 2 if gone == "below the start" else 99)
    log.start = 5
    async with member(client, auto_offset_reset="latest") as consumer:
        await groups.until(lambda: groups.offsets().get(0) == 10)
        assert await consumer.getmany() == {}
    fill(log, 3)
    async with member(client, auto_offset_reset="latest") as consumer:
        assert [(await consumer.getone()).offset for _ in range(3)] == [10, 11, 12]


async def test_a_position_goes_out_of_range_while_records_are_in_progress(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    """What is in hand is not done because the next record is not there any more."""
    log = broker.topics["t"].logs[0]
    fill(log, 4)
    async with member(client) as consumer:
        records = (await consumer.getmany(timeout_ms=5_000))[PLACES[0]]
        assert [record.offset for record in records] == [0, 1, 2, 3]
        fill(log, 10)
        log.start = 8
        broker.changed()
        await asyncio.sleep(0.1)
        assert groups.offsets().get(0, 0) == 0
        assert (await consumer.getone()).offset == 8
        await groups.until(lambda: groups.offsets().get(0) == 8)
    assert groups.offsets()[0] == 9


async def test_a_revoked_partition_is_released_at_its_reset_position(
    broker: FakeBroker, groups: FakeGroups, client: Client, events: Events
) -> None:
    """Revoked while records before the gap were being processed: the next owner resumes at the reset position."""
    logs = broker.topics["t"].logs
    for log in logs:
        fill(log, 4)
    settings: dict[str, Any] = {"auto_commit_interval_ms": 60_000}
    async with member(client, auto_offset_reset="earliest", **settings) as first:
        batch = await anext(first.batches(max_records=4 * len(logs), timeout_ms=9_000))
        assert len(batch.records) == 4 * len(logs)
        for log in logs:
            fill(log, 10)
            log.start = 8
        broker.changed()
        await events.wait_for("offset_reset", len(logs))
        await asyncio.sleep(0.1)
        async with connect(broker) as other, member(other, auto_offset_reset="latest", **settings) as second:
            await groups.until(lambda: len(groups.group().members) == 2)
            while len(second.assignment) < len(logs) // 2:
                await first.getmany(timeout_ms=20)
            for log in logs:
                fill(log, 1)
            broker.changed()
            assert (await second.getone()).offset in (8, 14)
    assert min(groups.offsets().values()) >= 8


@pytest.mark.parametrize("how", ["iterate", "run", "manual"])
async def test_lag_reaches_zero_behind_a_compacted_tail(
    broker: FakeBroker, groups: FakeGroups, client: Client, how: str
) -> None:
    log = broker.topics["t"].logs[0]
    log.append(bytes(encode_batch([1], [b"k"], [b"v"], offset_deltas=[0], last_offset_delta=4)))
    log.append(bytes(hole_batch(0, 4, 1)) * 2)
    async with member(client, enable_auto_commit=how != "manual") as consumer:
        if how == "manual":
            await consumer.commit({PLACES[0]: (await consumer.getone()).offset + 1})
        else:
            if how == "iterate":
                await consumer.getone()
                await groups.until(lambda: groups.offsets().get(0) == 0)
            work = asyncio.create_task(consumer.getone() if how == "iterate" else consumer.run(repr, concurrency=1))
            await groups.until(lambda: groups.offsets().get(0) == 15)
            work.cancel()
            await asyncio.wait([work])
        assert (await client.admin.group_lag("g"))[PLACES[0]].records == 0


async def test_a_start_offset_that_failed_is_fixed_on_assignment(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    fill(broker.topics["t"].logs[0], 10)
    broker.script(apis.OFFSET_COMMIT, e.GroupHasMembers())  # as an older broker responds
    async with member(client, auto_offset_reset="latest", auto_commit_interval_ms=60_000):
        assert groups.offsets() == {0: 10, 1: 0, 2: 0, 3: 0}


async def test_offsets_of_a_deleted_topic_are_not_committed_for_its_successor(
    broker: FakeBroker, groups: FakeGroups, client: Client, events: Events
) -> None:
    fill(broker.topics["t"].logs[0], 5)
    async with member(client) as consumer:
        gathering = asyncio.ensure_future(anext(consumer.batches(max_records=6, timeout_ms=60_000)))
        await broker.until(lambda: consumer._collected.count == 5)
        groups.do(DeleteTopic(broker.topics.pop("t").topic_id))
        broker.add_topic("t", 2).topic_id = groups.metadata.create("t", 2).topic_id
        groups.publish_metadata()
        await events.wait_for("partitions_assigned", 2)
        fill(broker.topics["t"].logs[1], 1)
        broker.changed()
        assert set((await gathering).offsets) == {PLACES[1]}
        await consumer.commit()
    assert groups.offsets() == {0: 0, 1: 1}


async def test_records_collected_but_not_returned_are_not_committed(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    fill(broker.topics["t"].logs[0], 9)
    async with member(client) as consumer:
        gathering = asyncio.ensure_future(anext(consumer.batches(max_records=10, timeout_ms=60_000)))
        await groups.until(lambda: 0 in groups.offsets())
        await asyncio.sleep(0.1)
        assert not gathering.done()
        assert groups.offsets()[0] == 0
        fill(broker.topics["t"].logs[0], 1)
        broker.changed()
        assert len((await gathering).records) == 10
        assert groups.offsets()[0] == 0
        await consumer.commit()
    assert groups.offsets()[0] == 10


async def test_a_deleted_topic_does_not_fail_the_others(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    broker.add_topic("u", 1).topic_id = groups.metadata.create("u", 1).topic_id
    groups.publish_metadata()
    async with client.consumer("t", "u", group_id="g", auto_offset_reset="earliest") as consumer:
        await broker.until(lambda: len(consumer.assignment) == PARTITIONS + 1)
        gone = broker.topics.pop("u")
        broker.index += 1
        groups.do(DeleteTopic(gone.topic_id))
        fill(broker.topics["t"].logs[0], 1)
        broker.changed()
        assert (await consumer.getone()).topic == "t"
        waiting = asyncio.ensure_future(consumer.getone())
        await broker.until(lambda: len(consumer.assignment) == PARTITIONS)
        fill(broker.topics["t"].logs[1], 1)
        broker.changed()
        assert (await waiting).partition == 1


async def test_o1_lost_responses_and_retries_commit_once(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    fill(broker.topics["t"].logs[0], 3)
    async with member(client, enable_auto_commit=False) as consumer:
        await consumer.getone()
        broker.script(apis.OFFSET_COMMIT, DROP, DROP_AFTER, e.OutcomeUnknown(), e.BrokerBusy(), DROP_AFTER)
        await consumer.commit()
        requested = broker.seen(apis.OFFSET_COMMIT)
        assert len(requested) == 6
        assert len({(r.member, r.epoch, r.seq) for r in requested}) == 1, "a retry keeps epoch and seq"
        broker.script(apis.OFFSET_COMMIT, e.NotAuthorized("no"))
        await consumer.getone()
        with pytest.raises(e.NotAuthorized):
            await consumer.commit()


async def test_commits_share_requests(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    for number in range(PARTITIONS):
        fill(broker.topics["t"].logs[number], 20)
    async with member(client, enable_auto_commit=False) as consumer:
        await groups.until(lambda: groups.assigned() == [[0, 1, 2, 3]])
        await consumer.getmany(timeout_ms=2000)
        go = hold(broker, apis.OFFSET_COMMIT)
        commits = [asyncio.ensure_future(consumer.commit({tp: n})) for n in range(1, 11) for tp in consumer.assignment]
        await broker.until(lambda: broker.seen(apis.OFFSET_COMMIT))
        go.set()
        await asyncio.gather(*commits)
        assert len(broker.seen(apis.OFFSET_COMMIT)) <= 2
        assert groups.offsets() == dict.fromkeys(range(PARTITIONS), 10)


# -- members ----------------------------------------------------------------------------------------------


class RecordingListener(flyq.RebalanceListener):
    """A listener that records its callbacks."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, list[int]]] = []
        self.on_revoke: Callable[[], Any] | None = None

    def on_partitions_assigned(self, partitions: list[TopicPartition]) -> None:
        self.calls.append(("assigned", [tp.partition for tp in partitions]))

    async def on_partitions_revoked(self, partitions: list[TopicPartition]) -> None:
        self.calls.append(("revoked", [tp.partition for tp in partitions]))
        if self.on_revoke is not None:
            await self.on_revoke()

    def on_partitions_lost(self, partitions: list[TopicPartition]) -> None:
        self.calls.append(("lost", [tp.partition for tp in partitions]))


async def test_two_members_share_and_one_takes_over(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    recorder = RecordingListener()
    async with member(client, listener=recorder) as first:
        await groups.until(lambda: groups.assigned() == [[0, 1, 2, 3]])
        waiting = asyncio.ensure_future(first.getone())
        async with connect(broker) as other, member(other) as second:
            await groups.until(lambda: [len(a) for a in groups.assigned()] == [2, 2])
            await broker.until(lambda: len(second.assignment) == 2 and len(first.assignment) == 2)
            assert first.assignment | second.assignment == set(PLACES)
        await groups.until(lambda: groups.assigned() == [[0, 1, 2, 3]])
        fill(broker.topics["t"].logs[3], 1)
        broker.changed()
        assert (await waiting).partition == 3
    assert [kind for kind, _ in recorder.calls] == ["assigned", "revoked", "assigned", "revoked"]
    assert recorder.calls[1][1] == recorder.calls[2][1]
    assert recorder.calls[3] == ("revoked", [0, 1, 2, 3])


async def test_a_listener_that_ends_as_cancelled_counts_as_failed(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    class Odd(flyq.RebalanceListener):
        async def on_partitions_assigned(self, partitions: list[TopicPartition]) -> None:
            gone = asyncio.get_running_loop().create_future()
            gone.cancel()
            await gone

    fill(broker.topics["t"].logs[0], 1)
    async with member(client, listener=Odd()) as consumer, asyncio.timeout(10):
        with pytest.raises(e.ListenerFailed, match="cancelled"):
            await consumer.getone()


async def test_a_partition_is_released_after_its_record_is_done(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    for number in range(PARTITIONS):
        fill(broker.topics["t"].logs[number], 2, per_batch=1)
    recorder = RecordingListener()
    async with member(client, listener=recorder, enable_auto_commit=False) as first:
        recorder.on_revoke = first.commit  # the listener may finish and commit before the release
        held = await first.getmany(timeout_ms=1000, max_records=8)
        while sum(map(len, held.values())) < 8:
            held = {tp: [*held.get(tp, []), *rs] for tp, rs in (await first.getmany(timeout_ms=1000)).items()} | held
        async with connect(broker) as other, member(other) as second:
            await groups.until(lambda: len(groups.group().members) == 2)
            taken = asyncio.ensure_future(second.getmany(timeout_ms=400))
            assert await taken == {}, "the first one has not finished"
            assert await first.getmany() == {}
            await groups.until(lambda: [len(a) for a in groups.assigned()] == [2, 2])
            assert all(groups.offsets()[p] == 2 for p in recorder.calls[-1][1])
            assert await second.getmany(timeout_ms=100) == {}, "nothing is handed out twice"


async def test_o3_the_client_expires_a_lost_session_before_the_coordinator_does(
    broker: FakeBroker, groups: FakeGroups, client: Client, events: Events
) -> None:
    fill(broker.topics["t"].logs[0], 20)
    groups.session_ms = 1_000
    recorder = RecordingListener()
    async with member(client, listener=recorder, enable_auto_commit=False) as consumer:
        assert (await consumer.getone()).offset == 0
        broker.always["group_heartbeat"] = lambda *_: HANG
        broker.script(apis.GROUP_HEARTBEAT, *[HANG] * 1000)
        await events.wait_for("partitions_lost")
        assert await consumer.getmany(timeout_ms=50) == {}
        assert recorder.calls[-1] == ("lost", [0, 1, 2, 3])
        with pytest.raises(e.CommitFailed, match="max_poll_interval_ms"):
            await consumer.commit()
        assert groups.commits == []
        broker.scripts.clear()
        broker.always.clear()
        assert (await consumer.getone()).offset == 0, "it joined anew, and the record is delivered again"


async def test_a_record_held_too_long(broker: FakeBroker, groups: FakeGroups, client: Client, events: Events) -> None:
    """max_poll_interval is over: the others get the partitions, and the commit says so. The next call joins again."""
    fill(broker.topics["t"].logs[0], 20)
    async with member(client, max_poll_interval_ms=1_000, enable_auto_commit=False) as consumer:
        await consumer.getone()
        await events.wait_for("partitions_lost")
        await groups.until(lambda: not groups.group().members)
        with pytest.raises(e.CommitFailed):
            await consumer.commit()
        assert (await consumer.getone()).offset == 0
        await consumer.commit()
        assert groups.offsets()[0] == 1
        waiting = asyncio.ensure_future(consumer.getmany(timeout_ms=1_200))  # waiting is polling
        consumer.pause()
        assert await waiting == {}
        assert len(events.of("partitions_lost")) == 1


async def test_a_partition_revoked_just_before_its_records_are_returned(
    broker: FakeBroker, groups: FakeGroups, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The heartbeat thread may learn of it between any two steps of a call."""
    fill(broker.topics["t"].logs[0], 2)
    async with member(client) as consumer:
        assert (await consumer.getone()).offset == 0
        session = consumer._group_session  # type: ignore[attr-defined]
        responses, may_deliver = iter([True, False]), session.may_deliver
        monkeypatch.setattr(session, "may_deliver", lambda owned: next(responses, may_deliver(owned)))
        assert (await consumer.getone()).offset == 1


async def test_a_fenced_member_rejoins(broker: FakeBroker, groups: FakeGroups, client: Client, events: Events) -> None:
    fill(broker.topics["t"].logs[0], 5)
    async with member(client) as consumer:
        await consumer.getone()
        [one] = groups.group().members
        groups.fence_member(one)
        await events.wait_for("partitions_lost")
        await events.wait_for("partitions_assigned", 2)
        assert (await consumer.getone()).offset in (0, 1)
        assert list(groups.group().members) != [one]


async def test_topics_that_grow_are_read_from_their_start(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    async with member(client, auto_offset_reset="latest") as consumer:
        await groups.until(lambda: groups.assigned() == [[0, 1, 2, 3]])
        log = FakeLog()
        fill(log, 3)
        broker.topics["t"].logs.append(log)
        groups.do(AddPartitions(broker.topics["t"].topic_id, PARTITIONS + 1, PARTITIONS))
        broker.index += 1
        groups.publish_metadata()
        record = await asyncio.wait_for(consumer.getone(), 10)
        assert (record.partition, record.offset) == (PARTITIONS, 0)


async def test_a_static_member_comes_back_to_its_partitions(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    async with member(client, group_instance_id="one"), member(client, group_instance_id=b"two") as two:
        await groups.until(lambda: [len(a) for a in groups.assigned()] == [2, 2])
        await broker.until(lambda: len(two.assignment) == 2)
        had = two.assignment
        await two.aclose()
        assert [m.left_temporarily for m in groups.group().members.values() if m.instance == b"two"] == [True]
        async with member(client, group_instance_id="two") as back:
            while back.assignment != had:
                await back.getmany(timeout_ms=20)


# -- coordinators -----------------------------------------------------------------------------------------


@pytest.fixture
async def pair(broker: FakeBroker) -> AsyncIterator[FakeGroups]:
    async with FakeBroker(2, same_cluster_as=broker) as second, FakeGroups(broker, second) as made:
        yield made


async def test_the_coordinator_moves_and_the_group_continues(broker: FakeBroker, pair: FakeGroups) -> None:
    events = Events()
    async with connect(broker, on_state=events) as client, member(client) as consumer:
        fill(broker.topics["t"].logs[0], 50, per_batch=1)
        assert (await consumer.getone()).offset == 0
        for _ in range(3):
            members = list(pair.group().members)
            pair.move()
            requested = len(pair.brokers[pair.coordinator or 0].seen(apis.GROUP_HEARTBEAT))
            await pair.brokers[pair.coordinator or 0].until(
                lambda requested=requested: (
                    len(pair.brokers[pair.coordinator or 0].seen(apis.GROUP_HEARTBEAT)) > requested + 1
                )
            )
            assert list(pair.group().members) == members, "no member had to rejoin"
            await consumer.getone()
        assert not events.of("partitions_lost")
    assert pair.offsets()[0] == 4


async def test_a_coordinator_that_dies_and_one_that_keeps_silent(broker: FakeBroker, pair: FakeGroups) -> None:
    for broker_ in pair.brokers.values():
        broker_.topics["t"].logs[0].leader = 1
    events = Events()
    async with connect(*pair.brokers.values(), on_state=events) as client, member(client) as consumer:
        await pair.until(lambda: pair.assigned() == [[0, 1, 2, 3]])
        old = pair.brokers[pair.coordinator or 0]
        if old is broker:  # the one that leads the partitions stays
            pair.move()
            old = pair.brokers[pair.coordinator or 0]
        await old.until(lambda: len(old.seen(apis.GROUP_HEARTBEAT)) > 2)
        old.pause()
        pair.move()
        new = pair.brokers[pair.coordinator or 0]
        before = len(new.seen(apis.GROUP_HEARTBEAT))
        await new.until(lambda: len(new.seen(apis.GROUP_HEARTBEAT)) > before + 1)
        fill(broker.topics["t"].logs[0], 1)
        broker.changed()
        assert (await consumer.getone()).offset == 0
        assert not events.of("partitions_lost")
        old.resume()


# -- without membership -----------------------------------------------------------------------------------


async def test_without_membership_commits_compare_and_set(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    fill(broker.topics["t"].logs[0], 10)
    settings: dict[str, Any] = {"group_id": "s", "auto_offset_reset": "earliest", "enable_auto_commit": False}
    async with client.consumer(partitions=PLACES[:1], **settings) as one:
        await one.getone()
        await one.commit()
        assert groups.offsets(b"s") == {0: 1}
        assert not groups.group(b"s").members
        async with client.consumer(partitions=PLACES[:1], **settings) as two:
            assert (await two.getone()).offset == 1
            await two.commit()
            await one.getone()
            for _ in range(2):
                with pytest.raises(e.OffsetConflict, match="another consumer"):
                    await one.commit()
            assert await one.committed() == {PLACES[0]: OffsetAndMetadata(2, "", 1)}
            await one.commit()  # it has seen what it replaces
            await two.getone()
            with pytest.raises(e.OffsetConflict):
                await two.commit()
            await two.committed()
            await two.commit()
        assert groups.offsets(b"s") == {0: 3}
        with pytest.raises(e.UsageError, match="subscribe"):
            await one.subscribe("t")  # type: ignore[attr-defined]


async def test_a_conflict_of_an_automatic_commit_is_raised_by_the_next_call(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    """Though there still are records of a batch; and not lost on a call that has gathered some when it comes."""
    fill(broker.topics["t"].logs[0], 10)
    settings: dict[str, Any] = {"group_id": "s", "auto_offset_reset": "earliest", "auto_commit_interval_ms": 60_000}
    async with client.consumer(partitions=PLACES[:1], **settings) as one:
        assert (await one.getone()).offset == 0
        async with client.consumer(partitions=PLACES[:1], **settings) as two:
            await two.commit({PLACES[0]: 2})
        commit = one._group_session.commit_processed  # type: ignore[attr-defined]  # what is done every auto_commit_interval_ms
        await commit()
        with pytest.raises(e.OffsetConflict):
            await one.getone()
        gathering = asyncio.ensure_future(anext(one.batches(max_records=10, timeout_ms=60_000)))
        await broker.until(lambda: fetched(broker) == {0: 10})
        await commit()
        fill(broker.topics["t"].logs[0], 1)
        broker.changed()
        assert [record.offset for record in (await gathering).records] == list(range(1, 11))
        with pytest.raises(e.OffsetConflict):
            await one.getmany()


async def test_without_membership_a_lost_response_is_not_a_conflict(broker: FakeBroker, groups: FakeGroups) -> None:
    """The entry that the next commit meets is the consumer's own. Another client's is still a conflict."""
    fill(broker.topics["t"].logs[0], 10)
    fill(broker.topics["t"].logs[1], 10)
    settings: dict[str, Any] = {"group_id": "s", "auto_offset_reset": "earliest", "enable_auto_commit": False}
    async with (
        flyq.connect(broker.address, request_timeout_ms=300) as client,
        client.consumer(partitions=PLACES[:2], **settings) as one,
    ):
        await one.commit({PLACES[0]: 1, PLACES[1]: 1})
        go = hold(broker, apis.OFFSET_COMMIT, responses=True)
        for offset in (2, 3):  # the second one is refused, and that response is lost, too
            with pytest.raises(e.RequestTimedOut):
                await one.commit({PLACES[0]: offset, PLACES[1]: offset})
        assert groups.offsets(b"s") == {0: 2, 1: 2}
        go.set()
        async with client.consumer(partitions=PLACES[1:2], **settings) as two:
            await two.commit({PLACES[1]: 5})
        with pytest.raises(e.OffsetConflict, match="t-1: another consumer"):
            await one.commit({PLACES[0]: 4, PLACES[1]: 4})
        assert groups.offsets(b"s") == {0: 4, 1: 5}
        await one.commit({PLACES[0]: 6})
        assert groups.offsets(b"s") == {0: 6, 1: 5}


async def test_a_commit_that_one_partition_refuses_counts_for_the_others(
    broker: FakeBroker, groups: FakeGroups, client: Client
) -> None:
    """The next automatic commit does not take it back."""
    for number in range(2):
        fill(broker.topics["t"].logs[number], 10)
    settings: dict[str, Any] = {"group_id": "s", "auto_offset_reset": "earliest", "auto_commit_interval_ms": 60_000}
    async with client.consumer(partitions=PLACES[:2], **settings) as one:
        async with client.consumer(partitions=PLACES[:1], **settings) as two:
            await two.commit({PLACES[0]: 1})
        with pytest.raises(e.OffsetConflict):
            await one.commit({PLACES[0]: 3, PLACES[1]: 3})
    assert groups.offsets(b"s") == {0: 1, 1: 3}


async def test_automatic_commits_without_membership(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    fill(broker.topics["t"].logs[0], 10)
    fill(broker.topics["t"].logs[1], 10)
    settings: dict[str, Any] = {"group_id": "s", "auto_offset_reset": "earliest", "auto_commit_interval_ms": 20}
    async with client.consumer(**settings) as consumer:
        await consumer.assign(PLACES[:1])
        await consumer.getone()
        await consumer.assign(PLACES[1:2])
        assert groups.offsets(b"s") == {0: 1}
        await consumer.getone()
    assert groups.offsets(b"s") == {0: 1, 1: 1}
    async with client.consumer(partitions=PLACES[:1], **settings) as one:
        async with client.consumer(partitions=PLACES[:1], **settings) as two:
            await two.getone()
        await one.getone()
        with pytest.raises(e.OffsetConflict):
            await one.getone()
            while True:
                await one.getmany(timeout_ms=50)


# -- ends -------------------------------------------------------------------------------------------------


async def test_closing_is_bounded_whatever_hangs(broker: FakeBroker, groups: FakeGroups, events: Events) -> None:
    fill(broker.topics["t"].logs[0], 10)
    loop = asyncio.get_running_loop()
    async with flyq.connect(
        broker.address, close_timeout_ms=600, request_timeout_ms=LONG_MS, on_state=events
    ) as client:
        consumer = member(client, auto_commit_interval_ms=LONG_MS)
        await consumer.start()
        await consumer.getone()
        await consumer.getone()
        broker.script(apis.OFFSET_COMMIT, *[HANG] * 100)
        broker.script(apis.GROUP_HEARTBEAT, *[HANG] * 100)
        began = loop.time()
        await consumer.aclose()
        assert 0.3 < loop.time() - began < HANG_SECONDS
        assert events.of("commit_failed")
        assert events.of("group_trouble")


@pytest.mark.parametrize("closes", ["consumer", "client"])
async def test_a_commit_in_flight_ends_with_its_consumer(broker: FakeBroker, groups: FakeGroups, closes: str) -> None:
    """So does one that waits for its turn behind it."""
    client = flyq.connect(broker.address, close_timeout_ms=100)
    async with client:
        consumer = client.consumer(partitions=PLACES[:1], group_id="s", enable_auto_commit=False)
        await consumer.start()
        hold(broker, apis.OFFSET_COMMIT)
        commits = [asyncio.ensure_future(consumer.commit({PLACES[0]: 0}))]
        await broker.until(lambda: broker.seen(apis.OFFSET_COMMIT))
        commits.append(asyncio.ensure_future(consumer.commit({PLACES[0]: 0})))
        await asyncio.sleep(0)
        await (consumer if closes == "consumer" else client).aclose()
        async with asyncio.timeout(10):
            ends = await asyncio.gather(*commits, return_exceptions=True)
        assert [type(end) for end in ends] == [e.ClientClosed] * 2


async def test_a_refused_join_is_reported(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    with pytest.raises(e.InvalidConfig, match="nobody"):
        async with member(client, partition_assignment_strategy="nobody"):
            pass
    with pytest.raises(e.UnknownTopic):
        async with client.consumer("nope", group_id="g"):
            pass
    for wrong in ("", "x" * 256, 7):
        with pytest.raises(e.UsageError):
            client.consumer("t", group_id=wrong)  # type: ignore[arg-type]
    async with member(client) as consumer, member(client):
        with pytest.raises(e.UsageError):
            await consumer.assign(PLACES)
        await groups.until(lambda: len(groups.group().members) == 2)
        groups.configure(max_members="2")
        with pytest.raises(e.GroupFull):
            async with member(client):
                pass


async def test_the_group_does_not_respond_at_first(
    broker: FakeBroker, groups: FakeGroups, client: Client, events: Events
) -> None:
    fill(broker.topics["t"].logs[0], 1)
    broker.script(apis.FIND_COORDINATOR, e.NotAvailable("not yet"), DROP)
    broker.script(apis.GROUP_HEARTBEAT, DROP, e.BrokerShuttingDown())
    broker.script(apis.OFFSET_FETCH, DROP, e.NotAvailable("not yet"))
    async with member(client) as consumer:
        assert (await consumer.getone()).offset == 0
    assert events.of("group_trouble")


LATEST: dict[str, Any] = {"auto_offset_reset": "latest"}


async def test_a_start_offset_that_could_not_be_stored_still_applies(broker: FakeBroker, groups: FakeGroups) -> None:
    log = broker.topics["t"].logs[0]
    fill(log, 5)
    broker.script(apis.OFFSET_COMMIT, e.GroupFull())
    broker.script(apis.FIND_COORDINATOR, e.NotAvailable("not yet"))
    may_join = hold(broker, apis.GROUP_HEARTBEAT)
    async with flyq.connect(broker.address) as client, client.consumer("t", group_id="g", **LATEST) as consumer:
        fill(log, 5)
        may_join.set()
        async with asyncio.timeout(HANG_SECONDS):
            assert (await consumer.getone()).offset == 5


async def test_start_offsets_cover_a_partition_that_is_added_while_the_barrier_hangs(broker, groups):
    plain, hangs = broker.handle, iter([True])

    async def handle(api, message, payload):
        if api is apis.FIND_COORDINATOR:
            raise e.NotAvailable("not yet")
        if api is apis.OFFSET_FETCH and message.partitions == [] and next(hangs, False):
            broker.topics["t"].logs.append(FakeLog())
            groups.do(AddPartitions(broker.topics["t"].topic_id, PARTITIONS + 1, PARTITIONS))
            broker.index += 1
            await asyncio.Event().wait()
        return await plain(api, message, payload)

    broker.handle = handle
    async with connect(broker) as client, client.consumer("t", group_id="g", **LATEST):
        assert groups.offsets(b"g") == dict.fromkeys(range(PARTITIONS + 1), 0)


@pytest.mark.parametrize("step", ["barrier", "offset_fetch", "list_offsets", "offset_commit"])
async def test_start_offsets_that_cannot_be_stored_are_reported(broker, groups, events, step):
    plain = broker.handle

    async def handle(api, message, payload):
        if step == ("barrier" if api is apis.OFFSET_FETCH and message.partitions == [] else api.name):
            raise e.NotAvailable("no quorum")
        return await plain(api, message, payload)

    broker.handle = handle
    client = flyq.connect(broker.address, request_timeout_ms=1_500, close_timeout_ms=200, on_state=events)
    async with client, client.consumer("t", group_id="g", **LATEST):
        await events.until(lambda: any("cannot store start offsets" in x.message for x in events.of("group_trouble")))
    assert events.of("group_trouble")[0].message.startswith("group g: cannot store start offsets")


@pytest.mark.parametrize(
    ("failing", "is_member"), [(apis.LIST_OFFSETS, True), (apis.OFFSET_COMMIT, True), (apis.OFFSET_COMMIT, False)]
)
async def test_closing_stores_the_start_offsets_that_are_still_missing(broker, groups, client, failing, is_member):
    plain, unavailable, logs = broker.handle, [apis.FIND_COORDINATOR, failing], broker.topics["t"].logs

    async def handle(api, message, payload):
        if api in unavailable:
            raise e.NotAvailable("no quorum")
        return await plain(api, message, payload)

    broker.handle = handle
    for log in logs:
        fill(log, 5)
    first = flyq.connect(broker.address, request_timeout_ms=8_000)
    async with first, first.consumer(*["t"] * is_member, group_id="g", **LATEST) as consumer:
        consumer._session.set_auto_commits(False)  # a final commit would store the positions too
        if not is_member:
            await consumer.assign(PLACES)
        logs[0].append(bytes(encode_batch([time.time_ns() // 1_000_000], [None], [b"new"])))
        unavailable.remove(failing)
    for log in logs:
        fill(log, 5)
    async with client.consumer(group_id="g", **LATEST) as consumer:
        await consumer.assign(PLACES)
        assert [await consumer.position(tp) for tp in PLACES] == [5] * PARTITIONS


async def test_closing_repeats_a_failed_barrier(broker, groups, client, events):
    plain, logs, is_down = broker.handle, broker.topics["t"].logs, True

    async def handle(api, message, payload):
        is_barrier = api is apis.OFFSET_FETCH and message.partitions == []
        if is_barrier and len(logs) == PARTITIONS:
            logs.append(FakeLog())
            groups.do(AddPartitions(broker.topics["t"].topic_id, PARTITIONS + 1, PARTITIONS))
            broker.index += 1
        if is_down and (is_barrier or api is apis.FIND_COORDINATOR):
            raise e.NotAvailable("no quorum")
        return await plain(api, message, payload)

    broker.handle = handle
    first = flyq.connect(broker.address, request_timeout_ms=2_000, close_timeout_ms=LONG_MS, on_state=events)
    async with first, first.consumer("t", group_id="g", **LATEST):
        assert any("recently added partitions" in event.message for event in events.of("group_trouble"))
        fill(logs[-1], 5)
        is_down = False
    async with client.consumer(group_id="g", **LATEST) as consumer:
        await consumer.assign([added := TopicPartition("t", PARTITIONS)])
        assert await consumer.position(added) == 0


async def test_lag(broker: FakeBroker, groups: FakeGroups, client: Client) -> None:
    fill(broker.topics["t"].logs[0], 10)
    async with member(client) as consumer:
        for _ in range(3):
            await consumer.getone()
        lag = await consumer.lag()
        assert {tp.partition: x.records for tp, x in lag.items()} == {0: 7, 1: 0, 2: 0, 3: 0}
        assert lag[PLACES[1]].seconds == 0
        assert (lag[PLACES[0]].seconds or 0) > 1e9  # its timestamp is of 1970
