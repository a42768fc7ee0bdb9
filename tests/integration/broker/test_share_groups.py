"""Share groups on a real broker, together with its other features (Q1-Q17)."""

from __future__ import annotations

import asyncio
import inspect
import time
from contextlib import ExitStack
from unittest.mock import patch

import aiohttp
import pytest
from msgspec.structs import replace

import flyq
from flyq import errors
from flyq.client.bulk.remote import Remote
from flyq.host.clock import SystemClock
from flyq.metadata.commands.commands import AlterIsr, IsrProposal
from flyq.metadata.image.image import MetadataImage, Reassignment
from flyq.model.ids import PartitionId
from flyq.model.messages import offset as o
from flyq.model.messages import share as sh
from flyq.model.messages.core import PartitionRef
from flyq.model.messages.group import JOIN, GroupHeartbeatRequest
from flyq.model.request import Peer, ServiceRequest
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from tests.support.backup import backups
from tests.support.clusters.cluster import TIMEOUT
from tests.support.groups.share_members import ShareMember, check, jobs_of
from tests.support.kafka.listener import kafka_broker
from tests.support.transactions.raw_transactions import COMMITTED, END, EVERYTHING, transaction_writer
from tests.support.waiting import until

TP = flyq.TopicPartition("t", 0)


@pytest.fixture
async def broker(tmp_path):
    async with kafka_broker(tmp_path) as broker:
        yield broker


@pytest.fixture
async def client(broker):
    async with flyq.connect(broker.address) as client:
        yield client


@pytest.fixture
async def writer(broker):
    async with transaction_writer(broker.address, "t") as writer:
        yield writer


@pytest.fixture
async def join():
    with ExitStack() as stack:

        async def join(server, topic="t", group=b"g"):
            host, port = server.address.rsplit(":", 1)
            connection = await ClientConnection.open(host, int(port))
            stack.callback(connection.close)
            return await ShareMember(connection, topic, group).join()

        yield join


def values(count, size=0):
    return [b"%d" % number + bytes(size) for number in range(count)]


def attempts(jobs):
    return sorted((job.offset, job.attempt) for job in jobs)


@pytest.mark.slow
@pytest.mark.parametrize(("magic", "formats"), [(3, (3,)), (2, (2, 3)), (3, (2,))])
async def test_workers_share_a_batch_and_retry_single_records(broker, writer, join, magic, formats):
    await writer.write(None, *values(300, 200), magic=magic)
    first, second = await join(broker), await join(broker)
    some, rest = await first.take(7, formats=formats), await second.take(293, formats=formats)
    assert [job.value for job in some + rest] == values(300, 200)
    assert await first.acknowledge(some[1::2], sh.RELEASE) == await first.acknowledge(some[::2] + rest) == []
    retried = await second.take(3, formats=formats)
    assert attempts(retried) == [(1, 2), (3, 2), (5, 2)]
    assert await first.acknowledge(some[1::2], sh.RELEASE) == [1, 3, 5]
    assert await first.acknowledge(some) == await second.acknowledge(retried) == []
    assert ((stored := await first.stored()).offset, stored.share.unfinished) == (300, 0)


@pytest.mark.slow
async def test_the_oldest_live_fetch_gets_the_next_record(broker, writer, join):
    members = [await join(broker) for _ in range(4)]
    fetches = []
    for member in members:
        fetches.append(member.start_fetch(5))
        await member.call(apis.LIST_GROUPS, o.ListGroupsRequest())  # the fetch has arrived
    assert await members[0].fetch(0) == jobs_of(*await fetches[0]) == []
    members[1].connection._transport.write_eof()
    assert jobs_of(*await fetches[1]) == []
    await writer.write(None, b"a")
    assert attempts(jobs_of(*await fetches[2])) == [(0, 1)]
    await members[3].leave()
    with pytest.raises(errors.UnknownMember):
        await fetches[3]


@pytest.mark.slow
async def test_topics_take_turns_whatever_their_partitions(broker, client, join, monkeypatch):
    monkeypatch.setattr("flyq.groups.share.turns.TURN_SECONDS", 0)
    await client.admin.create_topics({"bulk": {"num_partitions": 4}, "t": {"num_partitions": 1}})
    member = await join(broker, "bulk")
    member.partitions += (await join(broker)).partitions
    assert await member.fetch(1, 0) == []
    await until(lambda: len(broker.core.image.groups.group(b"g").offsets) == 5)
    for topic, partition in [("t", 0), *[("bulk", number) for number in range(4)]]:
        await client.producer().send_many(topic, [f"{topic}{partition}".encode()] * 9, partition=partition)
    taken = [(await member.take(1))[0].value for _ in range(16)]
    assert sorted([taken[::2], taken[1::2]]) == [[b"bulk0", b"bulk1", b"bulk2", b"bulk3"] * 2, [b"t0"] * 8]


@pytest.mark.slow
async def test_a_lost_connection_ends_its_locks(broker, client, writer, join, monkeypatch):
    monkeypatch.setattr("flyq.groups.share.partition.DISCONNECT_SECONDS", 0)
    await client.admin.alter_group("g", {"share.record.lock.duration.ms": "1h"})
    await writer.write(None, b"a", b"b")
    lost, other = await join(broker), await join(broker)
    await other.acknowledge((await lost.take(2))[:1], sh.RENEW)
    lost.connection.close()
    assert attempts(await other.fetch(2)) == [(1, 2)]


@pytest.mark.slow
async def test_no_unstored_lock_is_delivered_before_a_planned_leader_change(broker, writer, join, monkeypatch):
    monkeypatch.setattr("flyq.broker.services.queues.fetch_pass.expects_new_leader", lambda *_: True)
    monkeypatch.setattr("flyq.broker.services.queues.fetches.STORE_SECONDS", TIMEOUT)
    monkeypatch.setattr("flyq.groups.share.leader.CHECKPOINT_SECONDS", TIMEOUT)
    await writer.write(None, b"a", b"b")
    member, leader = await join(broker), broker.core._services.queues._driver.leader
    await member.take(1)
    assert (await member.stored()).share.running == 1

    monkeypatch.setattr("flyq.broker.services.queues.fetches.STORE_SECONDS", 0.01)
    monkeypatch.setattr("flyq.groups.share.leader.CHECKPOINT_SECONDS", 0)
    with monkeypatch.context() as isolated:
        isolated.setattr(leader, "next_due", lambda now: None)
        isolated.setattr(leader.lease, "is_fresh", lambda now: leader.counts[b"g", "delivered"] < 2)
        assert await member.fetch(1) == []
    assert attempts(await member.take(1)) == [(1, 1)]


@pytest.mark.slow
async def test_isolation_levels(broker, client, writer, join):
    await writer.write_sample()
    await writer.write("open", b"open")
    await client.admin.alter_group("all", {"share.isolation.level": "READ_UNCOMMITTED"})
    for group, expected in ((b"g", COMMITTED), (b"all", [*EVERYTHING, (END, b"open")])):
        member = await join(broker, group=group)
        assert [job[:2] for job in await member.take(len(expected))] == expected
        assert await member.fetch(1, 0) == []


@pytest.mark.slow
async def test_deleted_records_are_finished_and_reported(broker, client, writer, join):
    await writer.write(None, *values(6))
    member = await join(broker)
    jobs = await member.take(2)
    await client.admin.delete_records({TP: 4})
    assert await member.acknowledge(jobs) == []
    assert attempts(await member.take(2)) == [(4, 1), (5, 1)]
    assert broker.core._services.queues.counts[b"g", "removed"] == 4


@pytest.mark.slow
async def test_deleted_retries_are_finished_without_workers(tmp_path, join):
    async def delete_up_to(offset):
        await client.admin.delete_records({TP: offset})
        await until(lambda: broker.core.image.groups.group(b"g").offsets[jobs[0].topic_id, 0].offset == offset)
        assert (await client.admin.group_lag("g"))[TP].jobs.retrying == 3 - offset

    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
        await backups.produce(client, "abc", topic="t")
        member = await join(broker)
        await member.acknowledge(jobs := await member.take(3), sh.RELEASE)
        await member.leave()
        await until(lambda: not broker.core._services.queues._driver.leader.shares)
        await delete_up_to(1)
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await delete_up_to(3)
        assert broker.core._services.queues.counts[b"g", "removed"] == 2


@pytest.mark.slow
async def test_undelivered_jobs_that_are_removed_are_counted_without_workers(broker, client, writer, join):
    await writer.write(None, *values(6))
    await (await join(broker)).leave()
    await client.admin.reset_group_offsets("g", {TP: 1})
    counts = broker.core._services.queues.counts
    await until(lambda: counts.get((b"g", "removed")) == 0)
    for start in (3, 6):
        await client.admin.delete_records({TP: start})
        await until(lambda start=start: counts[b"g", "removed"] == start - 1)
        await until(lambda: not broker.core._services.queues._driver.leader.shares)


async def test_a_retrying_job_has_the_kind_of_its_last_error(broker, client, join):
    async def last_errors():
        return {job.offset: job.last_error for job in (await client.admin.queue_jobs("g", state="retrying")).jobs}

    async def both_retry():
        return len(found := await last_errors()) == 2 and found

    await client.admin.create_topics(["t"])
    await client.producer().send_many("t", values(2))
    member = await join(broker)
    await member.acknowledge(await member.take(1), sh.RELEASE, 3_600_000)
    await client.admin.alter_group("g", {"share.record.lock.duration.ms": "1s"})
    await member.take(1)
    assert await until(both_retry) == {0: "released", 1: "expired"}


@pytest.mark.slow
async def test_a_limited_list_has_the_longest_running_jobs_of_all_partitions(broker, client, join):
    await client.admin.create_topics({"t": {"num_partitions": 3}})
    member = await join(broker)
    for partition in (2, 0, 1):
        await client.producer().send_many("t", values(400), partition=partition)
        await member.acknowledge((await member.take(400))[:1], sh.RELEASE, 3_600_000)
    found = await client.admin.queue_jobs("g", limit=500)
    assert ([job.partition for job in found.jobs], found.total) == ([2] * 399 + [0] * 101, 1_200)
    assert [job.partition for job in (await client.admin.queue_jobs("g", state="retrying")).jobs] == [2, 0, 1]
    for invalid in ({"limit": 0}, {"limit": 501}, {"state": "waiting"}):
        with pytest.raises(errors.InvalidRequest, match=next(iter(invalid))):
            await client.admin.queue_jobs("g", **invalid)
    await client.admin.reset_group_offsets("c", {TP: 0})
    with pytest.raises(errors.WrongGroupType, match="not a queue"):
        await client.admin.queue_jobs("c")


@pytest.mark.slow
async def test_compacted_offsets_are_skipped(broker, client, join):
    await client.admin.create_topics({"orders": {"configs": {"cleanup.policy": "compact", "segment.bytes": 4096}}})
    await backups.produce(client, "abacde")
    await backups.compact(client, 0)
    member = await join(broker, "orders")
    assert [job.offset for job in await member.take(5)] == [1, 2, 3, 4, 5]


@pytest.mark.slow
async def test_consumers_and_workers_cannot_mix(broker, client, writer, join):
    member = await join(broker)
    with pytest.raises(errors.InvalidRequest, match="group g is a share group"):
        check(await member.call(apis.GROUP_HEARTBEAT, GroupHeartbeatRequest(b"g", b"c", JOIN, 1, topics=["t"])))
    await member.leave()
    offsets = [o.OffsetCommitPartition(writer.topic_id, 0, 0, previous=0)]
    for group, code in ((b"g", errors.WrongGroupType.code), (b"c", 0)):
        response = await member.call(apis.OFFSET_COMMIT, o.OffsetCommitRequest(group, b"c", 0, 1, offsets))
        assert response.partitions[0].error == code
    with pytest.raises(errors.WrongGroupType, match="group c is a consumer group"):
        await join(broker, group=b"c")


@pytest.mark.slow
async def test_resets_and_deletion_discard_the_state(broker, client, writer, join):
    await writer.write(None, *values(4))
    await client.admin.reset_group_offsets("g", {TP: 2})
    member = await join(broker)
    old = await member.take(2)
    await member.leave()
    await client.admin.reset_group_offsets("g", {TP: 1})
    assert attempts(await (await member.join()).take(3)) == [(1, 1), (2, 1), (3, 1)]
    assert await member.acknowledge(old) == [2, 3]
    await member.leave()
    await client.admin.delete_groups(["g"])
    assert [job.offset for job in await (await member.join()).take(4)] == [0, 1, 2, 3]
    waiting = member.start_fetch(1)
    await client.admin.delete_topics(["t"])
    assert (await waiting)[0].partitions[0].error


@pytest.mark.slow
async def test_a_restart_keeps_locks_and_a_restore_returns_them(tmp_path, join):
    async with backups.broker(tmp_path / "a") as client:
        await client.admin.create_topics(["t"])
        await backups.produce(client, "abcde", topic="t")
        member = await join(client)
        jobs = await member.take(4)
        await member.acknowledge(jobs[2:3], sh.RELEASE)
        await member.acknowledge(jobs[1::2])
        await client.admin.create_backup(tmp_path / "backup")
    async with backups.broker(tmp_path / "a") as client:
        member = await join(client)
        assert attempts(await member.take(2)) == [(2, 2), (4, 1)]
        assert await member.acknowledge(jobs[:1], sh.RENEW) == []
    async with backups.broker(tmp_path / "b") as client:
        await client.admin.restore_backup(tmp_path / "backup")
        assert attempts(await (await join(client)).take(3)) == [(0, 1), (2, 2), (4, 1)]


async def park(client, join):
    """Make 5,000 jobs wait for an hour, and return the member."""
    await client.admin.create_topics(["t"])
    await client.producer().send_many("t", values(5_001))
    member = await join(client)
    await member.postpone(5_000, 3_600_000)
    await member.acknowledge(await member.take(1))
    async with asyncio.timeout(TIMEOUT):
        while (await member.stored()).share.parked < 5_000:
            assert await member.fetch(1, 20) == []
    return member


async def gauges(address, *names):
    async with aiohttp.request("GET", f"http://{address}/metrics") as response:
        lines = (await response.text()).splitlines()
    return [float(line.split()[-1]) for name in names for line in lines if line.startswith(f"flyq_queue_{name}{{")]


@pytest.mark.slow
async def test_parked_jobs_survive_a_restart_and_a_restore(tmp_path, join, monkeypatch):
    async def call_twice(remote, api, request):
        """Repeat each reset as if its response were lost."""
        if api is apis.RESET_OFFSETS and request.partitions[0].share not in [r.partitions[0].share for r in resets]:
            resets.append(request)
            await call(remote, api, request)
        return await call(remote, api, request)

    call, resets, wall_ms, shift_ms = Remote.call, [], SystemClock.wall_ms, 0
    monkeypatch.setattr(SystemClock, "wall_ms", lambda clock: wall_ms(clock) + shift_ms)
    monkeypatch.setattr(Remote, "call", call_twice)
    async with backups.broker(tmp_path / "a") as client:
        await park(client, join)
    async with backups.broker(tmp_path / "a") as client:
        assert await (await join(client)).fetch(1, 0) == []
        assert await gauges(client.address, "due_jobs", "wait_seconds") == [0, 0]
        await client.admin.create_backup(tmp_path / "backup")
    async with backups.broker(tmp_path / "b") as client:
        await client.admin.restore_backup(tmp_path / "backup")
        for delayed in resets:
            with pytest.raises(errors.OffsetConflict):
                await call(Remote(client), apis.RESET_OFFSETS, delayed)
        member = await join(client)
        assert await member.fetch(1, 0) == []
        assert (await client.admin.group_lag("g"))[TP].jobs.not_due == 5_000
        shift_ms = 4_000_000
        assert await gauges(client.address, "due_jobs", "wait_seconds") == [5_000, pytest.approx(500, abs=100)]
        found = []
        for _ in range(5):
            await member.acknowledge(jobs := await member.take(1_000))
            found += attempts(jobs)
        assert sorted(found) == [(offset, 2) for offset in range(5_000)]
        assert (await member.stored()).offset == 5_001


@pytest.mark.slow
async def test_parked_jobs_are_listed_and_removed_without_workers(broker, client, join):
    await (await park(client, lambda _: join(broker))).leave()
    found = await client.admin.queue_jobs("g", limit=2)
    assert ([(job.offset, job.attempt) for job in found.jobs], found.total) == ([(0, 1), (1, 1)], 5_000)
    assert found.jobs[0].retry_in_ms > 3_000_000
    assert (await client.admin.queue_jobs("g", state="running")).total == 0
    queues = broker.core._services.queues
    await until(lambda: not queues._driver.leader.shares)
    await client.admin.delete_records({TP: 4_500})
    await until(lambda: queues.counts[b"g", "removed"] == 4_500 and not queues._driver.leader.shares)
    assert (await client.admin.group_lag("g"))[TP].jobs.not_due == 500


@pytest.mark.slow
async def test_jobs_in_a_topics_delay_are_not_due(broker, client, join):
    configs = {"share.delay.ms": 3_600_000, "message.timestamp.type": "LogAppendTime"}
    await client.admin.create_topics({"t": {"configs": configs}})
    await client.producer().send_many("t", values(3))
    await client.admin.reset_group_offsets("g", {TP: 1})
    await join(broker)
    assert await gauges(broker.address, "due_jobs") == [0]


@pytest.mark.slow
async def test_a_job_from_a_clock_that_was_ahead_is_due(tmp_path, monkeypatch, join):
    wall_ms, shift_ms = SystemClock.wall_ms, 0
    monkeypatch.setattr(SystemClock, "wall_ms", lambda clock: wall_ms(clock) + shift_ms)
    configs = {"share.delay.ms": 3_600_000, "message.timestamp.type": "LogAppendTime"}
    async with backups.broker(tmp_path) as client:
        await client.admin.create_topics({"t": {"configs": configs}})
        shift_ms = 86_400_000
        await client.producer().send_many("t", values(3))
        shift_ms = 0
        await client.admin.reset_group_offsets("g", {TP: 1})
        member = await join(client)
        assert await gauges(client.address, "due_jobs") == [2]
        assert [job[0] for job in await member.take(2)] == [1, 2]


@pytest.mark.slow
async def test_records_that_reuse_lost_offsets_are_delivered(tmp_path, join):
    async with backups.broker(tmp_path) as client:
        await client.admin.create_topics(["orders"])
        await backups.produce(client, "abcd")
        member = await join(client, "orders")
        jobs = await member.take(4)
        await member.acknowledge(jobs[1:3])
    [segment] = tmp_path.glob("**/orders*/*.log")
    segment.write_bytes(segment.read_bytes()[:7000])
    async with backups.broker(tmp_path) as client:
        [state], [node] = await client.admin.describe_partitions(), (await client.admin.describe_cluster()).brokers
        await client.admin.recover_partition(state, node, "test")
        await backups.produce(client, "xyz", b"new")
        member = await join(client, "orders")
        assert [job[:3] for job in await member.take(3)] == [(offset, b"new", 1) for offset in (2, 3, 4)]
        assert await member.acknowledge(jobs) == [2, 3]


@pytest.mark.slow
async def test_a_delayed_topic(broker, client, join):
    with pytest.raises(errors.InvalidConfig, match="LogAppendTime"):
        await client.admin.create_topics({"t": {"configs": {"share.delay.ms": 300}}})
    configs = {"share.delay.ms": 300, "message.timestamp.type": "LogAppendTime"}
    await client.admin.create_topics({"t": {"configs": configs}})
    member, before = await join(broker), time.time()
    await backups.produce(client, "a", topic="t")
    await member.take(1)
    assert time.time() - before >= 0.299


@pytest.mark.slow
async def test_a_read_quota_shrinks_fetches_and_never_delays_acknowledgements(broker, client, writer, join):
    await writer.write(None, *values(3, 100_000))
    await client.admin.alter_quota("default", {"bytes_out_per_second": 1_024})
    member = await join(broker)
    [job] = await member.fetch(3)
    held = member.start_fetch(3)
    assert await member.acknowledge([job]) == []
    assert not held.done()
    held.cancel()


@pytest.mark.slow
async def test_a_damaged_batch_is_reported_and_not_skipped(tmp_path, broker, writer, join):
    for value in (b"before", b"damaged", b"after"):
        await writer.write(None, value)
    [segment] = [path for path in tmp_path.rglob("*.log") if b"damaged" in path.read_bytes()]
    with segment.open("r+b") as file:
        file.seek(segment.read_bytes().index(b"damaged"))
        file.write(b"D")
    member = await join(broker)
    await member.acknowledge(await member.take(1))
    with pytest.raises(errors.CorruptLog):
        await member.fetch(5)
    assert (await member.stored()).offset == 1


@pytest.mark.slow
async def test_a_kafka_session_starts_by_time_and_its_dead_letters_are_retried(broker, client, writer, monkeypatch):
    async def execute(message):
        result = broker.core.execute(ServiceRequest(Peer(), message))
        return await result if inspect.isawaitable(result) else result

    async def write_dead_letters(group, configs, partition, *records):
        calls.append(records)
        if len(calls) == 1:
            raise errors.NotEnoughReplicas
        return 2

    monkeypatch.setattr("flyq.broker.services.queues.upkeep.DEAD_LETTER_RETRY_SECONDS", 0)
    calls, session, queues = [], sh.SessionLocks(), broker.core._services.queues
    queues.write_dead_letters = write_dead_letters
    for age_days in (3, 1):
        writer.first_timestamp = int(time.time() - age_days * 86_400) * 1000
        await writer.write(None, b"a", b"b")
    configs = {"share.auto.offset.reset": "by_duration:P2D", "errors.deadletterqueue.topic.name": "dead"}
    await client.admin.alter_group("g", configs)
    [key] = check((await execute(sh.KafkaShareHeartbeatRequest(b"g", b"m", JOIN, topics=["t"]))).message).assigned
    reply = await execute(sh.KafkaShareFetchRequest(b"g", b"m", [PartitionRef(*key)], 9, 60_000, session=session))
    assert attempts(jobs_of(reply.message, reply.payload[0])) == [(2, 1), (3, 1)]
    rejected = [sh.AcknowledgedPartition(*key, [sh.Acknowledgement(2, 3, sh.REJECT)])]
    check((await execute(sh.KafkaShareAcknowledgeRequest(b"g", rejected, session=session))).message.partitions[0])
    async with asyncio.timeout(TIMEOUT):
        while broker.core.image.groups.group(b"g").offsets[key].offset < 4:  # noqa: ASYNC110 - no event reports this
            await asyncio.sleep(0.01)
    assert calls == [(2, 3, 1, True)] * 2


@pytest.mark.slow
async def test_a_move_completes_only_once_earlier_locks_are_stored(broker, writer, join, monkeypatch):
    monkeypatch.setattr("flyq.groups.share.leader.CHECKPOINT_SECONDS", 3600)
    monkeypatch.setattr("flyq.broker.services.queues.service._HAND_OVER_SECONDS", TIMEOUT)
    await writer.write(None, b"v")
    [job] = await (await join(broker)).take(1)
    key, stored = PartitionId(job.topic_id, job.partition), asyncio.Future()
    moving = replace(broker.core.image.partition(key), reassignment=Reassignment((1,), (2,), 0, 0))
    with patch.object(MetadataImage, "partition", return_value=moving):
        broker.core._propose_for_replicas(
            lambda _: stored.set_result(broker.core.image.groups.group(b"g").offsets[key].share),
            AlterIsr(1, [IsrProposal(*key, 0, 0, [1, 2])]),
        )
    state = await asyncio.wait_for(stored, TIMEOUT)
    assert state is not None and state.running == 1


@pytest.mark.slow
async def test_removing_a_misspelled_setting_is_refused(client):
    with pytest.raises(errors.InvalidConfig, match=r"share\.delivery\.count\.limit"):
        await client.admin.alter_group("g", remove=["share.delivery.count.limt"])
    with pytest.raises(errors.InvalidRequest, match="bytes_out_per_second"):
        await client.admin.alter_quota("default", remove=["bytes_out_per_secnd"])


async def fill_with_keys(client, count):
    await client.admin.create_topics({"t": {"num_partitions": 1}})
    async with client.producer() as producer:
        for number in range(count):
            await producer.send("t", b"job", key=b"%d" % number)


def job_offsets(jobs):
    return sorted(job.offset for job in jobs)


@pytest.mark.slow
async def test_only_waiting_jobs_are_cancelled_and_a_rewind_does_not_run_them(broker, client, join):
    await fill_with_keys(client, 8)
    with pytest.raises(errors.UnknownGroup, match="no worker has joined"):
        await client.admin.cancel_job("g", TP, 5)
    member = await join(broker)
    _running, finished, retrying, scheduled = await member.take(4)
    await member.acknowledge([finished])
    await member.acknowledge([retrying], sh.RELEASE)
    await member.acknowledge([scheduled], sh.RETURN, 3_600_000)
    for offset, state in enumerate(("running", "finished")):
        with pytest.raises(errors.InvalidRecordState) as refusal:
            await client.admin.cancel_job("g", TP, offset)
        assert refusal.value.details["state"] == state
    for offset in (8, 99):
        with pytest.raises(errors.OffsetOutOfRange):
            await client.admin.cancel_job("g", TP, offset)
    await client.admin.cancel_job("g", TP, 4, dry_run=True)
    cancelled = [await client.admin.cancel_job("g", TP, offset) for offset in (2, 3, 5)]
    assert [(job.attempts, job.may_have_started) for job in cancelled] == [(1, False), (0, False), (0, False)]
    assert await client.admin.cancel_job("g", TP, 2) == cancelled[0]
    assert await client.admin.cancelled_jobs("g", "5") == cancelled[2:]
    assert await client.admin.cancelled_jobs("g", "4") == []
    assert job_offsets(await member.take(3)) == [4, 6, 7]
    assert (await client.admin.queue_jobs("g", state="retrying")).total == 0
    assert (await member.stored()).share.cancelled is None
    await member.leave()
    await client.admin.reset_group_offsets("g", {TP: 0})
    assert job_offsets(await (await join(broker)).take(5)) == [0, 1, 4, 6, 7]


@pytest.mark.slow
async def test_parked_and_undelivered_jobs_stay_cancelled_in_a_backup(broker, client, join, tmp_path):
    await fill_with_keys(client, 2_003)
    member = await join(broker)

    async def is_parked(count):
        return (await member.stored()).share.parked == count

    for count in (1_000, 2_000):
        await member.postpone(1_000, 3_600_000)
        await until(lambda count=count: is_parked(count))
    for offset in (0, 1_500, 2_001):
        await client.admin.cancel_job("g", TP, offset)
    assert ((stored := await member.stored()).offset, stored.share.parked) == (1, 1_998)
    await backups.back_up(client, tmp_path / "backup")
    async with kafka_broker(tmp_path / "other") as other, flyq.connect(other.address) as second:
        await backups.restore(second, tmp_path / "backup")
        assert job_offsets(await second.admin.cancelled_jobs("g", "1500")) == [1_500]
        assert job_offsets(await (await join(other)).take(2)) == [2_000, 2_002]


@pytest.mark.interpreted
@pytest.mark.slow
async def test_a_full_list_of_cancellations_forgets_only_jobs_that_the_workers_have_passed(broker, client, join):
    await fill_with_keys(client, 6)
    await (member := await join(broker)).take(1)
    with patch("flyq.groups.share.leader.cancellation_limit", lambda offsets: 2):
        for offset in (4, 1):
            await client.admin.cancel_job("g", TP, offset)
        with pytest.raises(errors.GroupFull, match="ahead of the workers"):
            await client.admin.cancel_job("g", TP, 3)
        assert job_offsets(await member.take(1)) == [2]
        await client.admin.cancel_job("g", TP, 3)
    assert await client.admin.cancelled_jobs("g", "1") == []
    assert job_offsets(await member.take(1)) == [5]
