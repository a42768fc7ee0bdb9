"""A worker on a damaged log."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support import backups
from tests.support.client_transactions import until
from tests.support.queue_workers import working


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
