"""Cancelling a queue's jobs on a real broker (Q19)."""

from __future__ import annotations

from unittest.mock import patch

import pytest

import flyq
from flyq import errors
from flyq.model.messages import share as sh
from tests.integration.broker import test_share_groups
from tests.support.backup import backups
from tests.support.kafka.listener import kafka_broker
from tests.support.waiting import until

pytestmark = pytest.mark.slow
broker, client, join = test_share_groups.broker, test_share_groups.client, test_share_groups.join
TP = flyq.TopicPartition("t", 0)
HOUR_MS = 3_600_000


async def fill(client, count):
    await client.admin.create_topics({"t": {"num_partitions": 1}})
    async with client.producer() as producer:
        for number in range(count):
            await producer.send("t", b"job", key=b"%d" % number)


def offsets(jobs):
    return sorted(job.offset for job in jobs)


async def test_only_waiting_jobs_are_cancelled_and_a_rewind_does_not_run_them(broker, client, join):
    await fill(client, 8)
    with pytest.raises(errors.UnknownGroup, match="no worker has joined"):
        await client.admin.cancel_job("g", TP, 5)
    member = await join(broker)
    _running, finished, retrying, scheduled = await member.take(4)
    await member.acknowledge([finished])
    await member.acknowledge([retrying], sh.RELEASE)
    await member.acknowledge([scheduled], sh.RETURN, HOUR_MS)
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
    assert offsets(await member.take(3)) == [4, 6, 7]
    assert (await client.admin.queue_jobs("g", state="retrying")).total == 0
    assert (await member.stored()).share.cancelled is None
    await member.leave()
    await client.admin.reset_group_offsets("g", {TP: 0})
    assert offsets(await (await join(broker)).take(5)) == [0, 1, 4, 6, 7]


async def test_parked_and_undelivered_jobs_stay_cancelled_in_a_backup(broker, client, join, tmp_path):
    await fill(client, 2_003)
    member = await join(broker)

    async def is_parked(count):
        return (await member.stored()).share.parked == count

    for count in (1_000, 2_000):
        await member.postpone(1_000, HOUR_MS)
        await until(lambda count=count: is_parked(count))
    for offset in (0, 1_500, 2_001):
        await client.admin.cancel_job("g", TP, offset)
    assert ((stored := await member.stored()).offset, stored.share.parked) == (1, 1_998)
    await backups.back_up(client, tmp_path / "backup")
    async with kafka_broker(tmp_path / "other") as other, flyq.connect(other.address) as second:
        await backups.restore(second, tmp_path / "backup")
        assert offsets(await second.admin.cancelled_jobs("g", "1500")) == [1_500]
        assert offsets(await (await join(other)).take(2)) == [2_000, 2_002]


@pytest.mark.interpreted
async def test_a_full_list_forgets_only_jobs_that_the_workers_have_passed(broker, client, join):
    await fill(client, 6)
    await (member := await join(broker)).take(1)
    with patch("flyq.groups.share.leader.cancellation_limit", lambda offsets: 2):
        for offset in (4, 1):
            await client.admin.cancel_job("g", TP, offset)
        with pytest.raises(errors.GroupFull, match="ahead of the workers"):
            await client.admin.cancel_job("g", TP, 3)
        assert offsets(await member.take(1)) == [2]
        await client.admin.cancel_job("g", TP, 3)
    assert await client.admin.cancelled_jobs("g", "1") == []
    assert offsets(await member.take(1)) == [5]
