"""A worker on a damaged log."""

from __future__ import annotations

from pathlib import Path

import aiohttp
import pytest

from flyq import TopicPartition
from flyq.client.bulk.remote import Remote
from flyq.model.messages.offset import ResetOffsetsRequest, ResetPartition
from flyq.protocol import apis
from tests.support.backup import backups
from tests.support.groups.queue_workers import working
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_a_partition_without_a_leader_is_reported_until_it_is_recovered(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flyq.client.queue.routes._LEADERLESS_SECONDS", 0.1)
    async with backups.broker(tmp_path) as client:
        await client.admin.create_topics(["jobs"])
        await backups.produce(client, "abcd", topic="jobs")
    [segment] = tmp_path.glob("**/jobs*/*.log")  # noqa: ASYNC240
    segment.write_bytes(segment.read_bytes()[:7000])
    seen: list[bytes] = []
    async with backups.broker(tmp_path) as client:
        [state], [node] = await client.admin.describe_partitions(), (await client.admin.describe_cluster()).brokers
        async with working(client, lambda record: seen.append(record.key), dead_letter_topic=None):
            await until(lambda: client.events.counts["fetch_failed"])
            await client.admin.recover_partition(state, node, "test")
            await until(lambda: client.events.counts["fetch_recovered"] and sorted(seen) == [b"a", b"b"])
    [warning] = [message for message in caplog.messages if "cannot fetch jobs: jobs-0 has no leader" in message]
    assert "flyq admin partitions recover" in warning


async def test_lag_is_counted_at_a_damaged_record(tmp_path: Path) -> None:
    jobs = TopicPartition("jobs", 0)
    async with backups.broker(tmp_path) as client:
        await client.admin.create_topics(["jobs"])
        await backups.produce(client, ["before", "damaged", "after"], topic="jobs")
        position = ResetPartition((await client.admin.describe_topics(["jobs"]))["jobs"].topic_id, 0, 1)
        [segment] = tmp_path.glob("**/jobs*/*.log")  # noqa: ASYNC240
        with segment.open("r+b") as file:
            file.seek(segment.read_bytes().index(b"damaged"))
            file.write(b"D")
        for group in ("consumers", "queue"):
            reset = ResetOffsetsRequest(group.encode(), [position], share=group == "queue")
            await Remote(client).call(apis.RESET_OFFSETS, reset)
            lag = (await client.admin.group_lag(group))[jobs]
            assert (lag.records, lag.seconds, lag.position, lag.end) == (2, None, 1, 3)
            async with aiohttp.request("GET", f"http://{client.address}/v1/groups/{group}") as response:
                document = await response.json()
            assert (document["lag"], document["lag_seconds"]) == (2, None)
        assert lag.jobs.waiting == 2
        output = await backups.admin_command(client, "groups", "describe", "consumers", "queue")
    assert ["consumers", "jobs", "0", "1", "3", "2"] in [line.split()[:6] for line in output.splitlines()]
    assert output.count(f" in jobs-0: {document['offsets'][0]['reason']}") == 2
