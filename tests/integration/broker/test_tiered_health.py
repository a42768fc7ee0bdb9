"""Conditions of the remote store that a command cannot produce. The others are in cli/test_tiered.py."""

import pytest

import flyq
from flyq.broker.monitoring import health
from tests.support.brokers.evictions import enable_tiering, tiered_broker

pytestmark = pytest.mark.slow


@pytest.fixture
async def broker(tmp_path):
    async with tiered_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["cold"])
        await enable_tiering(broker, "cold")
        yield broker


@pytest.mark.parametrize(("count", "notices"), [(999_999, []), (1_000_000, [("remote-objects", True)])])
async def test_a_million_objects_are_only_advice(broker, count, notices):
    broker.core._running.tiered.object_count = count
    facts = broker.core.facts()
    assert [(notice.code, notice.advisory) for notice in health.notices(facts)] == notices
    assert not health.failures(facts)
