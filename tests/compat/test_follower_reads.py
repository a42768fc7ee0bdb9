"""Readers in every rack during a rolling upgrade from the previous release, and back (C4)."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compat.deployment import replace, start
from tests.compat.versions import Version
from tests.support.clusters.cluster import Node, ProcessCluster
from tests.support.clusters.racks import rack_of, sent_bytes, with_follower_reads
from tests.support.clusters.traffic import Traffic


@pytest.mark.slow
async def test_rack_readers_survive_an_upgrade_and_a_rollback(previous: Version, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("flyq.client.consumer.redirects.FALLBACK_SECONDS", 0.5)
    cluster = with_follower_reads(ProcessCluster(tmp_path / "cluster", shim=False))
    nodes = list(cluster.nodes.values())
    for node in nodes:  # the release gets only the file, not the variables
        file = node.directory / "flyq.toml"
        file.write_text(file.read_text().replace("[broker]\n", f'[broker]\nrack = "{rack_of(node)}"\n'))

    async def any_follower_serves(upgraded: list[Node]) -> bool:
        return any([await sent_bytes(node) for node in upgraded])

    try:
        await start(previous, *nodes)
        await cluster.until(cluster._know_each_other, "every broker knows of every other")
        async with Traffic(cluster, senders=1, rate=5, replicas=3) as traffic:
            upgraded = nodes[:-1]  # the last broker's upgrade would end rollbacks
            for node in upgraded:
                await node.restart()
                await cluster.in_sync()
                await traffic.acknowledged(2)
                await traffic.caught_up()
            await cluster.until(lambda: any_follower_serves(upgraded), "a follower serves")
            await replace(cluster, previous, upgraded[-1])
            await traffic.acknowledged(2)
            await traffic.verify()
    finally:
        print(cluster.logs())
        await cluster.close()
