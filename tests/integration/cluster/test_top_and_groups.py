"""With one of three brokers killed, `flyq top` and `flyq admin groups` show partial results and explain why."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
from typing import Any

import pytest

from flyq.cli.root import run
from tests.support.clusters.cluster import ProcessCluster

pytestmark = pytest.mark.slow


async def flyq(cluster: ProcessCluster, *arguments: object, code: int = 0) -> Any:
    """The JSON document of a command that ends with `code`."""

    def command() -> tuple[int, str]:
        with contextlib.redirect_stdout(io.StringIO()) as out:
            ended = run([*map(str, arguments), "-b", cluster.bootstrap, "--format", "json"])
        return ended, out.getvalue()

    ended, out = await asyncio.to_thread(command)
    assert ended == code, (arguments, out)
    return json.loads(out)


async def top(cluster: ProcessCluster) -> Any:
    return await flyq(cluster, "top", "orders", "--interval", "300ms")


async def test_with_a_broker_that_dies(cluster: ProcessCluster) -> None:
    await flyq(cluster, "admin", "topics", "create", "orders", "-p", 6)
    client = await cluster.client()
    async with client.producer() as producer:
        for partition in range(6):
            await producer.send_many("orders", [(None, b"x")] * 20, partition=partition)
    async with client.consumer("orders", group_id="shop", auto_offset_reset="earliest") as consumer:
        read = 0
        while read < 120:
            read += sum(map(len, (await consumer.getmany(timeout_ms=500)).values()))
        await consumer.commit()
    await flyq(cluster, "admin", "groups", "reset-offsets", "shop", "orders", "--shift-by", -5, "-y")

    healthy = await top(cluster)
    assert [broker["state"] for broker in healthy["brokers"]] == ["live"] * 3
    [topic] = healthy["topics"]
    assert sum(one["partitions"] for one in topic["leaders"]) == 6
    assert (topic["in_sync"], topic["leaderless"], topic["replica_lag"]) == (6, 0, 0)
    [group] = healthy["groups"]
    assert (group["group"], group["lag_records"]) == ("shop", 30)
    assert group["lag_seconds"] > 0

    victim = await cluster.leader("orders")
    await victim.kill()
    at_once = await top(cluster)
    assert {b["broker"]: b["state"] for b in at_once["brokers"]}[victim.node_id] in ("silent", "fenced")

    async def others_lead() -> bool:
        document = await top(cluster)
        return document["leaderless"] == 0 and document["groups"][0]["lag_records"] == 30

    await cluster.until(others_lead, "others lead, and all lag is known again")
    document = await top(cluster)
    assert victim.node_id not in {one["broker"] for one in document["topics"][0]["leaders"]}
    assert document["topics"][0]["in_sync"] == 0
    assert len(document["partitions"]) == 6
    assert f"broker {victim.node_id}" in document["partitions"][0]["problems"][0]
    [described] = (await flyq(cluster, "admin", "groups", "describe", "shop"))["groups"]
    assert (described["lag_records"], len(described["offsets"])) == (30, 6)
    assert described["coordinator"] != victim.node_id
    done = await flyq(cluster, "admin", "groups", "reset-offsets", "shop", "--to-latest", "-y")
    assert {row["result"] for row in done["results"]} == {"reset"}
    assert (await top(cluster))["groups"][0]["lag_records"] == 0
