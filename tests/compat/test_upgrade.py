"""Released data, clients and brokers work with the working tree."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from collections.abc import Callable
from pathlib import Path

import pytest

from flyq.cli.produce.record_lines import parse_json
from flyq.model.errors import NotAvailable, NotLeader
from tests.compat.checks import assert_healthy, dump, slow_down, wait_for_progress
from tests.compat.deployment import deploy, replace, start
from tests.compat.versions import (
    CURRENT,
    HEAVY_EXCEPT_ON_NEWEST,
    KAFKA_RELEASES,
    TIMEOUT,
    TRANSACTION_RELEASES,
    Version,
)
from tests.support.clusters.cluster import ProcessCluster
from tests.support.transactions.raw_producer import RawProducer

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("release", "kind", "shutdown"),
    [
        *itertools.product(["0.1.0"], ["standalone", "cluster"], ["clean", "kill"]),
        # test_stored_state.py and the rolling upgrade cover the clusters of these releases.
        *itertools.product(KAFKA_RELEASES, ["standalone"], ["kill"]),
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
        await CURRENT.run("application", "resume", tmp_path)
        await assert_healthy(cluster)


@HEAVY_EXCEPT_ON_NEWEST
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
        if release.name in KAFKA_RELEASES:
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


@HEAVY_EXCEPT_ON_NEWEST
async def test_rolling_upgrade_under_load(release: Version, tmp_path: Path) -> None:
    kafka = release.name in KAFKA_RELEASES
    clients = [(release, "application"), (CURRENT, "application"), *[(CURRENT, "kafka_application")] * kafka]
    if release.name in TRANSACTION_RELEASES:
        clients += [(release, "transaction_application"), (CURRENT, "transaction_application")]
    async with deploy(release, tmp_path, "cluster", kafka=kafka) as cluster, contextlib.AsyncExitStack() as stack:
        await release.run("application", "populate", tmp_path)
        before = await dump(release, cluster)
        loads = [
            await stack.enter_async_context(version.spawn_forked(module, "load", tmp_path, f"load-{number}"))
            for number, (version, module) in enumerate(clients)
        ]
        await wait_for_progress(*loads)
        one, two, three = cluster.nodes.values()
        # The first broker is rolled back once, after it has led the metadata as the current version.
        for node, version in ((one, CURRENT), (one, release), (two, CURRENT), (one, CURRENT), (three, CURRENT)):
            assert await node.stop() == 0
            await wait_for_progress(*loads)
            slow_down(*loads)
            await start(version, node)
            await cluster.in_sync()
            await change_metadata(cluster, node.node_id)
            await wait_for_progress(*loads)
            if node is two:
                assert await doctor_on_versions(cluster) == ("warning", f"{release.name}: 1, 3; {CURRENT.name}: 2")
        for load in loads:
            load.stdin.close()
            assert await asyncio.wait_for(load.wait(), TIMEOUT) == 0
        assert await dump(release, cluster) == before
        await release.run("application", "resume", tmp_path)
        await assert_healthy(cluster)
        assert await doctor_on_versions(cluster) == ("ok", f"{CURRENT.name} on all brokers")


async def test_three_versions_in_one_cluster(extract: Callable[[str], Version], tmp_path: Path) -> None:
    async with deploy(extract("0.1.0"), tmp_path, "cluster") as cluster:
        await (await cluster.client()).admin.create_topics(["t"])
        await replace(cluster, extract("0.2.0"), cluster.nodes[2])
        assert await doctor_on_versions(cluster) == ("warning", "0.1.0: 1, 3; 0.2.0: 2")
        await replace(cluster, CURRENT, cluster.nodes[3])
        assert await doctor_on_versions(cluster) == ("warning", f"0.1.0: 1; 0.2.0: 2; {CURRENT.name}: 3")
        await change_metadata(cluster, 3)
        await assert_transactions_are_refused(cluster)
        await assert_healthy(cluster)


async def assert_transactions_are_refused(cluster: ProcessCluster) -> None:
    connection = await cluster.open(cluster.nodes[3], 30)
    try:
        with pytest.raises(NotAvailable, match=r"transactions need feature level 7: upgrade these brokers first: 1, 2"):
            await RawProducer(connection).init()
    finally:
        connection.close()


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
