"""A cluster grows and shrinks under native and Kafka load while brokers are killed."""

from tests.chaos import scaling
from tests.chaos.field import RECOVERY_SECONDS, Field
from tests.chaos.ground import open_ground
from tests.chaos.nemesis import schedule
from tests.chaos.workload import EXACT, MIXED, open_workload
from tests.support.seed import SEED


async def test_three_to_six_to_four_brokers(tmp_path):
    steps = schedule(SEED, ["scaling"])
    async with (
        open_ground(tmp_path / "cluster", privileged=False) as ground,
        open_workload(ground.cluster, [EXACT, MIXED], members=2) as work,
    ):
        field, cluster = Field(ground, weak=1), ground.cluster

        async def hosts():
            await scaling.retried(field, lambda admin: admin.wait_for_reassignments())
            await field.calm()
            partitions = await cluster.partitions()
            return {broker for tp, state in partitions.items() if tp.topic == MIXED.topic for broker in state.replicas}

        for _ in range(3):
            await scaling.add_broker(field, next(steps))
        await scaling.rebalance(field, next(steps))
        assert await hosts() >= {4, 5, 6}
        for _ in range(2):
            await scaling.decommission(field, next(steps))
        assert len(cluster.brokers) == 4 and await hosts() <= set(cluster.brokers)
        assert field.kills_during_moves == 3
        assert [*field.violations, *await work.final_check(RECOVERY_SECONDS)] == []
