"""Every release's data opens in the working tree, and the previous release's clients and brokers work with it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from pathlib import Path

import pytest

from flyq.cli.produce.record_lines import parse_json
from flyq.model.errors import InvalidRequest, NotLeader
from flyq.model.feature_levels import BASE_LEVEL, HIGHEST_LEVEL
from flyq.model.releases import UPGRADE_PROCEDURE
from tests.compat.checks import assert_healthy, dump, feature_level, slow_down, wait_for_progress
from tests.compat.deployment import deploy, replace, start
from tests.compat.versions import (
    CURRENT,
    KAFKA_RELEASES,
    PREVIOUS,
    TIMEOUT,
    Version,
    on_releases,
)
from tests.support.clusters.cluster import ProcessCluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("release", "kind", "shutdown"),
    [
        *itertools.product(["0.1.0"], ["standalone", "cluster"], ["clean", "kill"]),
        # test_stored_state.py kills the clusters of these releases.
        *itertools.product(KAFKA_RELEASES, ["standalone"], ["kill"]),
        *(pytest.param(name, "cluster", "clean", marks=pytest.mark.heavy) for name in KAFKA_RELEASES),
    ],
    indirect=["release"],
)
async def test_released_data_opens_intact(release: Version, tmp_path: Path, kind: str, shutdown: str) -> None:
    async with deploy(release, tmp_path, kind) as cluster:
        await release.run("application", "populate", tmp_path)
        before = await dump(release, cluster)
        if shutdown == "clean":
            await cluster.stop()
        else:
            await asyncio.gather(*(node.kill() for node in cluster.nodes.values()))
        await start(CURRENT, *cluster.nodes.values())
        assert await dump(CURRENT, cluster) == before
        assert await feature_level(cluster) == HIGHEST_LEVEL
        await CURRENT.run("application", "resume", tmp_path)
        await assert_healthy(cluster)


@on_releases(PREVIOUS)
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
        assert parse_json((await cli("consume events -o start -n 1 -f json")).encode()).value == b"one"
        assert "events" in await cli("admin groups describe readers")
        await cli("admin partitions reassign events -p 0 --replicas 3,1 --wait --yes")
        await cli(f"admin backup create {tmp_path}/backup")
        await cli("admin topics delete events --yes")
        await cli(f"admin backup restore {tmp_path}/backup events --yes")
        assert await cli("consume events -o start -e") == "one\ntwo\nthree\n"
        await assert_healthy(cluster)
        assert await cli("admin cluster health") == "healthy\n"


async def doctor_on_versions(cluster: ProcessCluster) -> tuple[str, str]:
    config = cluster.directory / "client.toml"
    async with CURRENT.spawn_forked("flyq", "doctor", "--format", "json", "--config", config) as doctor:
        output = await asyncio.wait_for(doctor.stdout.read(), TIMEOUT)
    [finding] = [finding for finding in json.loads(output)["findings"] if finding["code"] == "versions"]
    return finding["severity"], finding["seen"]


@on_releases(PREVIOUS, *(pytest.param(name, marks=pytest.mark.heavy) for name in ("0.11.0", "0.3.0")))
async def test_rolling_upgrade_under_load(
    release: Version, previous: Version, last_low_level: Version, tmp_path: Path
) -> None:
    """`release` creates the cluster, which reaches the previous release before the load starts."""
    clients = [(CURRENT, "kafka_application")]
    clients += itertools.product([previous, CURRENT], ["application", "transaction_application"])
    async with (
        deploy(release, tmp_path, "cluster", kafka=True, at_lowest_level=True) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        await release.run("application", "populate", tmp_path)
        before = await dump(release, cluster)
        one, two, three = cluster.nodes.values()
        if release not in (last_low_level, previous):
            await replace(cluster, last_low_level, one, two, three)
        if release != previous:
            await replace(cluster, previous, one, two, three)
        loads = [
            await stack.enter_async_context(version.spawn_forked(module, "load", tmp_path, f"load-{number}"))
            for number, (version, module) in enumerate(clients)
        ]
        await wait_for_progress(*loads)
        assert await feature_level(cluster) == BASE_LEVEL
        # The first broker is rolled back once, after it has led the metadata as the current version.
        for node, version in ((one, CURRENT), (one, previous), (two, CURRENT), (one, CURRENT), (three, CURRENT)):
            assert await node.stop() == 0
            await wait_for_progress(*loads)
            slow_down(*loads)
            await start(version, node)
            await cluster.in_sync()
            await change_metadata(cluster, node.node_id)
            assert await feature_level(cluster) == (HIGHEST_LEVEL if node is three else BASE_LEVEL)
            if node is not three:
                await check_pauses_are_refused(cluster)
            await wait_for_progress(*loads)
            if node is two:
                assert await doctor_on_versions(cluster) == ("warning", f"{previous.name}: 1, 3; {CURRENT.name}: 2")
        for load in loads:
            load.stdin.close()
            assert await asyncio.wait_for(load.wait(), TIMEOUT) == 0
        assert await dump(previous, cluster) == before
        await previous.run("application", "resume", tmp_path)
        await assert_healthy(cluster)
        assert await doctor_on_versions(cluster) == ("ok", f"{CURRENT.name} on all brokers")
        assert not any(UPGRADE_PROCEDURE in node.log.read_text() for node in (one, two, three))


async def check_pauses_are_refused(cluster: ProcessCluster) -> None:
    """The controller may run either version."""
    with pytest.raises(InvalidRequest, match=r"needs feature level 14.*upgrade every broker"):
        await (await cluster.client()).admin.pause_group("any", reason="a test")


async def change_metadata(cluster: ProcessCluster, controller: int) -> None:
    """Make brokers of other versions apply commands from this controller and a current client."""
    client, topic = await cluster.client(), f"Mixed-{controller}"

    async def has_transferred() -> bool:
        with contextlib.suppress(NotLeader):  # The client asks another broker if the controller is slow to connect.
            if (await client.admin.describe_cluster()).controller != controller:
                await client.admin.transfer_raft(controller)
            return True
        return False

    async with asyncio.timeout(TIMEOUT):
        await cluster.until(has_transferred, "the controller accepts the transfer", TIMEOUT)
        await client.admin.create_topics({topic: {"num_partitions": 1}})
        await client.admin.create_partitions(topic, 3)
        async with client.producer() as producer:
            for partition in range(3):
                await producer.send_and_wait(topic, b"value", partition=partition)
        async with client.consumer(topic, group_id=topic, auto_offset_reset="earliest") as consumer:
            assert {(await consumer.getone()).partition for _ in range(3)} == {0, 1, 2}
        await client.admin.delete_topics([topic])
