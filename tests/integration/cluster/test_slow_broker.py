"""Naming and demoting a slow broker, with real processes (B12 to B16, L18, M21)."""

from __future__ import annotations

import json

import pytest

from flyq.program.exit_codes import UNHEALTHY
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.demotion import described, until_out_of_path
from tests.support.clusters.operations import admin, command, move
from tests.support.clusters.traffic import Traffic

pytestmark = pytest.mark.slow


async def test_a_demoted_broker_is_used_only_while_it_is_needed(tmp_path, capsys):
    async with ProcessCluster(tmp_path) as cluster, Traffic(cluster, senders=1, rate=10) as traffic:
        node = await cluster.raft_leader()
        demote, second = ("brokers", "demote", node.node_id), cluster.others(node)[0]
        assert (await admin(cluster, *demote, "--dry-run"))["result"] == "would be demoted"
        assert (await admin(cluster, *demote))["result"] == "demoted"
        await until_out_of_path(cluster, node)
        assert "still wait" not in capsys.readouterr().err
        rows = (await admin(cluster, "brokers", "list"))["brokers"]
        assert [(row["broker"], row["replicas"]) for row in rows if row["demoted"]] == [(node.node_id, 3)]

        await node.kill()
        node.wipe()
        await node.start()
        await second.kill()
        await traffic.acknowledged(5)
        assert (await admin(cluster, *demote))["result"] == "is already demoted"
        assert f"still wait for broker {node.node_id}: traffic-0" in capsys.readouterr().err
        await second.start()
        await until_out_of_path(cluster, node)

        others = [other.node_id for other in cluster.others(node)]
        await move(cluster, traffic.tps[0], others)
        await move(cluster, traffic.tps[0], [node.node_id, *others])
        await until_out_of_path(cluster, node)
        assert (await admin(cluster, *demote, "--cancel"))["result"] == "returned"
        await cluster.in_sync()
        await traffic.verify()


@pytest.mark.extended
async def test_a_stop_first_readmits_the_demoted_broker_and_a_cancellation_outlasts_restarts(tmp_path, capsys):
    async with ProcessCluster(tmp_path) as cluster, Traffic(cluster, senders=1, rate=20) as traffic:
        first, second, slow = cluster.nodes.values()
        cancel = ("brokers", "demote", slow.node_id, "--cancel")

        async def suspensions():
            rows = [json.loads((await it.get("/v1/cluster/brokers", timeout=30))[1]) for it in cluster.nodes.values()]
            return {tuple(row["suspension"] for row in document["brokers"]) for document in rows}

        async def is_known_to_all():
            return await suspensions() == {("", "", "cancelled")}

        await admin(cluster, *cancel)
        assert await suspensions() == {("", "", "")}
        await admin(cluster, *cancel[:-1])
        await until_out_of_path(cluster, slow)
        slow.inject_disk_fault("slow 0.2")
        assert await first.stop() == 0
        log = first.tail(20_000)
        assert "writes need this broker until broker 3 is in sync" in log and "stopping after" not in log
        await first.start()
        await until_out_of_path(cluster, slow)

        await admin(cluster, *cancel)
        assert "automatic demotion is suspended for" in capsys.readouterr().err
        await cluster.in_sync()
        slow.inject_disk_fault()
        await second.restart()
        await cluster.until(is_known_to_all, "the restarted broker has learned of the suspension")
        assert 3_000_000 < (await admin(cluster, "brokers", "list"))["brokers"][2]["suspension_ms"] <= 3_600_000
        await admin(cluster, *cancel, "--suspend", "0")
        assert not (await described(cluster, slow)).suspension
        await traffic.verify()


async def test_a_new_cluster_names_and_demotes_a_broker_with_a_slow_disk(tmp_path):
    async with ProcessCluster(tmp_path) as cluster, Traffic(cluster, senders=1, rate=2) as traffic:
        node = await cluster.raft_leader()
        await traffic.acknowledged(2)
        node.inject_disk_fault("slow 0.5")
        await cluster.until(lambda: "because this broker is demoted" in node.tail(), "the controller resigns", 120)
        await until_out_of_path(cluster, node)
        assert (await described(cluster, node)).demoted == "automatic"

        findings = (await command(cluster, "doctor", code=UNHEALTHY))["findings"]  # partitions are under-replicated
        [finding] = [each for each in findings if each["code"] == "slow-broker"]
        assert (finding["severity"], finding["what"]) == ("warning", f"broker {node.node_id}")
        assert "its disk" in finding["seen"]
        _, metrics = await cluster.others(node)[0].get("/metrics", timeout=30)
        assert [line for line in metrics.splitlines() if line.startswith("flyq_cluster_broker_")] == [
            f'flyq_cluster_broker_slow{{broker_id="{node.node_id}",cause="disk"}} 1.0',
            f'flyq_cluster_broker_demoted{{broker_id="{node.node_id}",kind="automatic"}} 1.0',
        ]
        assert "slow-broker" in (await node.get("/v1/cluster/health?lag=true", timeout=30))[1]
        for probe in ("/readyz", "/healthz"):
            assert (await node.get(probe, timeout=30))[0] == 200

        node.inject_disk_fault()
        await admin(cluster, "brokers", "demote", node.node_id, "--cancel")
        await cluster.in_sync()
        await traffic.verify()


@pytest.mark.heavy
async def test_the_setting_turns_the_demotion_off(tmp_path):
    settings = {"FLYQ_BROKER__AUTO_DEMOTE": "false"}
    async with ProcessCluster(tmp_path, settings=settings) as cluster, Traffic(cluster, senders=1, rate=2) as traffic:
        node = cluster.nodes[1]
        node.inject_disk_fault("slow 0.4")
        await cluster.until(
            lambda: all("much slower" in it.tail() for it in cluster.nodes.values()), "it is named", 120
        )
        await traffic.acknowledged(8)
        broker = await described(cluster, node)
        assert (broker.slow, broker.demoted, broker.in_sync) == ("disk", "", 3)
        assert (await node.get("/healthz?strict=1", timeout=30))[0] == 200
        assert (await admin(cluster, "cluster", "health", "--strict"))["healthy"]
        health = json.loads((await node.get("/v1/cluster/health?lag=true", timeout=30))[1])
        assert health["healthy"] and [notice["code"] for notice in health["notices"]] == ["slow-broker"]


@pytest.mark.heavy
async def test_a_demotion_that_is_cancelled_at_once_clears_the_slow_broker(tmp_path):
    settings = {"FLYQ_BROKER__AUTO_DEMOTE": "false"}
    async with ProcessCluster(tmp_path, settings=settings) as cluster, Traffic(cluster, senders=1, rate=2):
        node, client = cluster.others(await cluster.raft_leader())[0], await cluster.client()
        others = cluster.others(node)
        node.inject_disk_fault("slow 0.4")
        await cluster.until(lambda: all("much slower" in other.tail() for other in others), "it is named", 120)
        node.inject_disk_fault()
        await client.admin.demote_broker(node.node_id)
        await client.admin.demote_broker(node.node_id, cancel=True)

        async def is_cleared():
            return "flyq_cluster_broker_slow{" not in str([await it.get("/metrics", timeout=30) for it in others])

        await cluster.until(is_cleared, "no broker is named", 30)  # otherwise that takes 50 s (B13)
