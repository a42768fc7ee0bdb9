"""The pages of logs and of compaction states list each partition once, and visit only their own topics."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

import flyq
from flyq.broker.services.admin import compaction, logs, partitions
from tests.support.kafka.listener import kafka_broker

pytestmark = pytest.mark.slow

TOPICS = [f"t{number}" for number in range(8)]


async def test_a_listing_takes_linear_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "PAGE_PARTITIONS_AND_SEGMENTS", 3)
    monkeypatch.setattr(compaction, "PAGE_PARTITIONS", 3)
    visits = Mock(wraps=partitions.known_topic)
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        topic = {"num_partitions": 2, "configs": {"cleanup.policy": "compact"}}
        await client.admin.create_topics(dict.fromkeys(TOPICS, topic))
        for module in (logs, compaction, partitions):
            monkeypatch.setattr(module, "known_topic", visits)
        found = [replica.log for replica in await client.admin.describe_logs()]
        states = [replica.info for replica in await client.admin.describe_compaction()]
    for listed in (found, states):
        assert [(it.topic, it.partition) for it in listed] == [(name, n) for name in TOPICS for n in (0, 1)]
    assert visits.call_count <= 4 * len(TOPICS) + 8
