"""Kafka batches, classic groups, moves, grown directories and backups of a release open in the working tree."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from flyq import TopicPartition
from flyq.host.ports import free_ports
from tests.compat.checks import assert_healthy, cli, dump
from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, KAFKA_RELEASES, PREVIOUS, Version, on_releases
from tests.integration.cluster.replicated_metadata import wait_for_metadata
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.scaling import adopt
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, on_releases(*KAFKA_RELEASES)]


async def run_both(version: Version, action: str, cluster: ProcessCluster) -> None:
    await asyncio.gather(
        *(version.run(name, action, cluster.directory) for name in ("application", "kafka_application"))
    )


async def dump_both(version: Version, cluster: ProcessCluster) -> dict[str, Any]:
    state = await dump(version, cluster)
    return state | {"kafka": json.loads(await version.run("kafka_application", "dump", cluster.directory))}


async def grow(release: Version, cluster: ProcessCluster) -> None:
    """Convert the standalone broker to three voters with the release's command."""
    await cluster.stop()
    for path in cluster.directory.glob("authority.*"):
        path.unlink()
    ports = iter(free_ports(11))
    client_ports = {1: cluster.nodes[1].port, 2: next(ports), 3: next(ports)}
    brokers = ",".join(f"{n}@127.0.0.1:{port}:{next(ports)}:{next(ports)}" for n, port in client_ports.items())
    line = f"--dir {cluster.directory} --brokers {brokers} --yes" + "".join(f" --kafka-port {port}" for port in ports)
    await release.run("flyq", "admin", "cluster", "grow", cluster.nodes[1].directory / "flyq.toml", *line.split())
    adopt(cluster, 2)
    adopt(cluster, 3)
    await start(release, *cluster.nodes.values())


@pytest.mark.extended_except("0.2.0", PREVIOUS)
async def test_a_grown_cluster_that_was_killed_during_a_move(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path, "standalone", kafka=True) as cluster:
        await run_both(release, "populate", cluster)
        await grow(release, cluster)
        one, two, three = cluster.nodes.values()
        await cli(release, cluster, "topics alter orders --replication-factor 3 --wait --yes")
        before = await dump_both(release, cluster)
        assert [member[1:] for member in before["kafka"]["members"]] == [["instance", [["payments", 0]]]]
        assert await three.stop() == 0  # so that the move cannot finish
        admin = (await cluster.client()).admin
        await admin.reassign_partitions({TopicPartition("payments", 0): [2, 3]})
        await asyncio.gather(one.kill(), two.kill())

        await start(CURRENT, one, two, three)

        async def moved() -> bool:
            return not await admin.list_reassignments()

        await cluster.until(moved, "the move has finished")
        await wait_for_metadata(admin)
        assert [list(p.replicas) for p in await admin.describe_partitions(["payments"])] == [[2, 3]]
        assert await dump_both(CURRENT, cluster) == before
        await run_both(CURRENT, "resume", cluster)
        await assert_healthy(cluster)


@pytest.mark.extended_except("0.2.0", PREVIOUS)
async def test_a_backup_is_restored_and_updated(release: Version, tmp_path: Path) -> None:
    backup, updated = tmp_path / "backup", tmp_path / "updated"
    async with deploy(release, tmp_path / "old", "cluster", kafka=True) as old:
        await run_both(release, "populate", old)
        expected = await dump_both(release, old)
        await cli(release, old, f"backup create {backup}")
        await release.run("kafka_application", "resume", old.directory)
        shutil.copytree(backup, updated)
        await old.stop()
        await start(CURRENT, *old.nodes.values())
        await cli(CURRENT, old, f"backup create {updated}")

    async with deploy(CURRENT, tmp_path / "new", "cluster", kafka=True) as new:
        shutil.copy(old.directory / "token", new.directory)
        await cli(CURRENT, new, f"backup restore {backup} --yes")
        restored = await dump_both(CURRENT, new)
        # A restore assigns new topic ids, and leaves groups without members.
        expected["kafka"]["members"] = []
        for state in (expected, restored):
            state["topics"] = {name: described[1:] for name, described in state["topics"].items()}
        assert restored == expected
        await run_both(CURRENT, "resume", new)

        admin = (await new.client()).admin

        async def has_no_members() -> bool:
            [group] = (await admin.describe_groups(["classic"])).values()
            return not group.members

        await admin.remove_group_members("classic")  # returns before the removal is stored
        await until(has_no_members)
        await admin.delete_topics(["payments"])
        await cli(CURRENT, new, f"backup restore {updated} payments --yes")
        assert [at.offset for at in (await admin.group_offsets("classic")).values()] == [101]
        await assert_healthy(new)
