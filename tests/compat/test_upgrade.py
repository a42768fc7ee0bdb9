"""Released data, clients and brokers work with the working tree."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, TIMEOUT, Version
from tests.support.cluster import ProcessCluster


async def dump(client: Version, cluster: ProcessCluster) -> dict[str, Any]:
    await cluster.in_sync()
    state = json.loads(await client.run("application", "dump", cluster.folder))
    counts = {topic: len(state["records"][topic]) for topic in ("orders", "profiles", "Audit.Log-1", "recreated")}
    assert counts == {"orders": 300, "profiles": 6, "Audit.Log-1": 6, "recreated": 0}
    assert sum(state["offsets"].values()) == 100
    return state


async def assert_healthy(cluster: ProcessCluster) -> None:
    admin = (await cluster.client()).admin

    async def healthy() -> bool:
        return not any((await admin.describe_health()).values())

    await cluster.until(healthy, "every broker is healthy")
    # Replication would hide a log that one broker rejected and fetched again.
    assert not list(cluster.folder.glob("*/data/set-aside/*"))


@pytest.mark.parametrize("shutdown", ["clean", "kill"])
@pytest.mark.parametrize("kind", ["standalone", "cluster"])
async def test_released_data_opens_whole(release: Version, tmp_path: Path, kind: str, shutdown: str) -> None:
    async with deploy(release, tmp_path, kind) as cluster:
        await release.run("application", "populate", tmp_path)
        before = await dump(release, cluster)
        if shutdown == "clean":
            await cluster.stop()
        else:
            await asyncio.gather(*(node.kill() for node in cluster.nodes.values()))
        await start(CURRENT, *cluster.nodes.values())
        assert await dump(CURRENT, cluster) == before
        await CURRENT.run("application", "resume", tmp_path)
        await assert_healthy(cluster)


@pytest.mark.parametrize("released", ["client", "broker"])
async def test_client_and_cli_across_versions(release: Version, tmp_path: Path, released: str) -> None:
    client, broker = (release, CURRENT) if released == "client" else (CURRENT, release)

    async def cli(line: str) -> str:
        return await client.run("flyq", *line.split(), "--config", tmp_path / "client.toml")

    async with deploy(broker, tmp_path, "cluster") as cluster:
        await client.run("application", "populate", tmp_path)
        assert await dump(client, cluster) == await dump(broker, cluster)
        await client.run("application", "resume", tmp_path)
        await cli("admin topics create events -p 2 -c retention.ms=7d -c index.secondary=header:source")
        await cli("produce events -k a -H source=cli one two three")
        assert await cli("consume events -g readers -o start -n 2") == "one\ntwo\n"
        assert await cli("consume events -g readers -e -f %k:%v:%h") == "a:three:source=cli"
        assert await cli("consume events --where header.source=cli") == "one\ntwo\nthree\n"
        assert await cli("tail events -n 1") == "three\n"
        assert "events" in await cli("admin groups describe readers")
        await assert_healthy(cluster)
        assert await cli("admin cluster health") == "healthy\n"


async def wait_for_progress(*loads: asyncio.subprocess.Process) -> None:
    for load in loads:
        load.stdin.write(b"\n")
        assert await asyncio.wait_for(load.stdout.readline(), TIMEOUT) == b"progress\n"


async def test_rolling_upgrade_under_load(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path, "cluster") as cluster:
        await release.run("application", "populate", tmp_path)
        before = await dump(release, cluster)
        async with (
            release.spawn("application", "load", tmp_path, "old-client") as old,
            CURRENT.spawn("application", "load", tmp_path, "new-client") as new,
        ):
            await wait_for_progress(old, new)
            for node in cluster.nodes.values():
                assert await node.stop() == 0
                await wait_for_progress(old, new)
                await start(CURRENT, node)
                await cluster.in_sync()
                await change_metadata(cluster, node.node_id)
                await wait_for_progress(old, new)
            for load in (old, new):
                load.stdin.close()
                assert await asyncio.wait_for(load.wait(), TIMEOUT) == 0
        assert await dump(release, cluster) == before
        await release.run("application", "resume", tmp_path)
        await assert_healthy(cluster)


async def change_metadata(cluster: ProcessCluster, controller: int) -> None:
    """Make the remaining released brokers apply commands from an upgraded controller and a current client."""
    client, topic = await cluster.client(), f"Mixed-{controller}"
    async with asyncio.timeout(TIMEOUT):
        if (await client.admin.describe_cluster()).controller != controller:
            await client.admin.transfer_raft(controller)
        await client.admin.create_topics({topic: {"num_partitions": 1}})
        await client.admin.create_partitions(topic, 3)
        async with client.producer() as producer:
            for partition in range(3):
                await producer.send_and_wait(topic, b"value", partition=partition)
        async with client.consumer(topic, group_id=topic, auto_offset_reset="earliest") as consumer:
            assert {(await consumer.getone()).partition for _ in range(3)} == {0, 1, 2}
        await client.admin.delete_topics([topic])
