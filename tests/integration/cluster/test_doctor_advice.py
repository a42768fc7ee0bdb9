"""The advice of `flyq doctor` leads from one broker to a cluster that survives the loss of that broker."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from flyq.cli.doctor.collector import collect
from flyq.health.checks.broker_loss import each_broker
from flyq.health.checks.settings import differences
from flyq.health.codes import INFO, OK
from flyq.health.finding import Finding
from flyq.program.runtime import make_target
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.operations import round_trip
from tests.support.clusters.scaling import adopt, shell, with_free_ports

pytestmark = pytest.mark.heavy


async def verdicts(cluster: ProcessCluster) -> list[Finding]:
    target = make_target(str(cluster.directory / "client.toml"), None, None)
    return list(each_broker(await collect(target, metrics=False)))


async def follow(cluster: ProcessCluster, step: str) -> None:
    if found := re.fullmatch(r"start broker (\d+)", step):
        await cluster.start([adopt(cluster, int(found[1]))])
        return
    command = with_free_ports(re.sub(r"HOST\d+", "127.0.0.1", step.removeprefix("run "))).replace("DIR", "new")
    await shell(cluster, command if "brokers add" in command else f"{command} --yes")


async def test_from_one_broker_to_three(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "new", 1) as cluster:
        client = await cluster.client()
        await client.admin.create_topics({"orders": {"num_partitions": 4}})
        [single] = await verdicts(cluster)
        assert single.severity == INFO
        for step in re.split("; (?:then )?", single.advice):
            await follow(cluster, step)

        async def survives() -> bool:
            return [(it.severity, it.what) for it in await verdicts(cluster)] == [(OK, "loss of broker 1 or 2 or 3")]

        await cluster.until(survives, "doctor says that the cluster survives")
        facts = await collect(make_target(str(cluster.directory / "client.toml"), None, None), metrics=False)
        assert list(differences(facts)) == []
        await round_trip(client, b"before")
        await cluster.nodes[1].kill()
        await round_trip(client, b"after")
