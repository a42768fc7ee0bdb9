"""A cluster grows and shrinks under native and Kafka load while brokers are killed."""

import pytest

from tests.chaos import scaling
from tests.chaos.context import RECOVERY_SECONDS, FaultContext
from tests.chaos.environment import open_environment
from tests.chaos.schedule import schedule
from tests.chaos.workload import EXACT, MIXED, open_workload
from tests.support.seed import SEED

pytestmark = pytest.mark.heavy


async def test_three_to_six_to_four_brokers(tmp_path):
    steps = schedule(SEED, ["scaling"])
    async with (
        open_environment(tmp_path / "cluster", privileged=False) as env,
        open_workload(
            env.cluster, [EXACT.topic, MIXED.topic, "group", "admin", "topic-changes"], members=2
        ) as workload,
    ):
        context, cluster = FaultContext(env, corruption_target=1), env.cluster

        async def hosts():
            await scaling.retried(context, lambda admin: admin.wait_for_reassignments())
            await context.wait_until_healthy()
            partitions = await cluster.partitions()
            return {broker for tp, state in partitions.items() if tp.topic == MIXED.topic for broker in state.replicas}

        for _ in range(3):
            await scaling.add_broker(context, next(steps))
        await scaling.rebalance(context, next(steps))
        assert await hosts() >= {4, 5, 6}
        for _ in range(2):
            await scaling.decommission(context, next(steps))
        assert len(cluster.brokers) == 4 and await hosts() <= set(cluster.brokers)
        assert context.kills_during_moves == 3
        await workload.final_check(RECOVERY_SECONDS, context.violation)
        assert context.violations == []
