"""The advice of `flyq doctor` for a real group that is behind in one partition."""

from __future__ import annotations

import pytest

import flyq
from flyq.cli.doctor.collector import collect
from flyq.host.clock import SystemClock
from flyq.program.runtime import make_target
from tests.support.cli.doctor import group_lag

pytestmark = pytest.mark.slow


async def test_the_owner_of_a_late_partition_is_known(address: str) -> None:
    async with flyq.connect(address) as client:
        await client.admin.create_topics({"hot": {"num_partitions": 3}})
        await client.admin.reset_group_offsets("slow", {flyq.TopicPartition("hot", number): 0 for number in range(3)})
        async with client.producer() as producer:
            await producer.send("hot", b"old", partition=1, timestamp=SystemClock().wall_ms() - 3_600_000)
        async with client.consumer("hot", group_id="slow") as consumer:
            await anext(aiter(consumer))
            facts = await collect(make_target(None, address, None), metrics=False)
    facts.consumer_groups = ()  # the leader knows that the record has only just arrived
    [finding] = group_lag(facts)
    assert finding.seen == "slow is 1 h 0 m behind in hot-1 (1 records)"
    assert "stuck or too slow" in finding.advice
