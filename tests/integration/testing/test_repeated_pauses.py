"""A test's own faults do not make the test cluster demote a broker."""

from __future__ import annotations

import asyncio

import pytest

import flyq
from flyq.testing import FlyqCluster

pytestmark = [pytest.mark.slow, pytest.mark.heavy]


async def test_a_broker_that_was_paused_until_it_counts_as_slow_still_rejoins():
    async with FlyqCluster() as cluster, flyq.connect(cluster.bootstrap_servers) as client:
        await cluster.aio.create_topic("t", partitions=3)
        rounds_while_slow = 0
        async with asyncio.timeout(150), client.producer() as producer:
            while rounds_while_slow < 3:
                for action in (cluster.aio.pause, cluster.aio.resume):
                    await action(3)
                    for number in range(12):
                        producer.send_nowait("t", b"x", partition=number % 3)
                        await asyncio.sleep(0.1)
                brokers = (await client.admin.describe_cluster()).brokers
                assert not any(broker.demoted for broker in brokers)
                rounds_while_slow += any(broker.slow for broker in brokers)
