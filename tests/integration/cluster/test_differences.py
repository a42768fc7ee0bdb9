"""`flyq doctor` and the dashboard's health report name the settings and clocks that differ between brokers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from flyq import TopicPartition
from flyq.cli.doctor.collector import collect
from flyq.health.checks.settings import differences
from flyq.program.runtime import make_target
from tests.support.clusters.cluster import Node, ProcessCluster
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.heavy


async def document(node: Node, path: str) -> Any:
    return json.loads((await node.get(path, HANG_SECONDS))[1])


async def observed(cluster: ProcessCluster) -> list[str]:
    """Return the settings that the doctor names, provided that the dashboard names the same."""
    facts = await collect(make_target(str(cluster.directory / "client.toml"), None, None), metrics=False)
    found = list(differences(facts))
    notices = (await document(cluster.nodes[1], "/v1/cluster/health?lag=1")).get("notices", [])
    if [it for it in notices if it["code"] == "settings-differ"] != [it.reason() for it in found]:
        return ["the dashboard disagrees"]
    return [part for finding in found for part in finding.seen.split("; ")]


async def test_settings(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "cluster", shim=False) as cluster:
        client = await cluster.client()
        await client.admin.create_topics(["orders"])
        assert await observed(cluster) == []
        await cluster.nodes[3].stop()
        await cluster.nodes[3].start(FLYQ_LOG__SEGMENT_MS="1d", FLYQ_KAFKA__NUM_PARTITIONS="6", FLYQ_BROKER__RACK="b")
        await cluster.in_sync()
        assert await observed(cluster) == [
            "log.segment_ms is 7d on broker 1, 2, but 1d on broker 3",
            "kafka.num_partitions is 1 on broker 1, 2, but 6 on broker 3",
        ]

        await cluster.nodes[2].stop()
        await cluster.nodes[2].start(FLYQ_LOG__RETENTION_MS="30d", FLYQ_LIMITS__OFFSETS_RETENTION_MS="60d")

        async def are_omissions_named() -> bool:
            return {
                "log.retention_ms is not set (30d is in effect) on broker 1, 3, but 30d on broker 2",
                "limits.offsets_retention_ms is not set (60d is in effect) on broker 1, 3, but 60d on broker 2",
            } <= set(await observed(cluster))

        await cluster.until(are_omissions_named, "the other brokers have taken the retention of broker 2")
        await client.admin.alter_cluster_configs({"segment.ms": "2d"})
        await cluster.nodes[2].stop()
        assert await observed(cluster) == [
            "kafka.num_partitions is 1 on broker 1, but 6 on broker 3",
            "log.retention_ms is not set (30d is in effect)",
            "limits.offsets_retention_ms is not set (60d is in effect)",
        ]


async def test_a_clock_that_is_ahead(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "cluster") as cluster:
        client = await cluster.client()
        await client.admin.create_topics(["orders"])
        leader = await cluster.leader("orders")
        leader.jump_clock(600)
        await client.admin.reset_group_offsets("billing", {TopicPartition("orders", 0): 0})
        async with client.producer() as producer:
            await producer.send("orders", b"unread")

        async def names_the_clock() -> bool:
            health = await document(cluster.others(leader)[0], "/v1/cluster/health?lag=1")
            return [(it["what"], it["code"]) for it in health["reasons"]] == [(f"broker {leader.node_id}", "clock")]

        async def has_samples_of_all() -> bool:
            history = await document(leader, "/v1/history?last=10")
            return [bool(broker["samples"]) for broker in history["brokers"]] == [True] * 3

        await cluster.until(names_the_clock, "the clock is the only problem")
        await cluster.until(has_samples_of_all, "the broker that is ahead gets the others' samples")
