"""A real broker's health, metrics and REST endpoints agree with the native protocol."""

from __future__ import annotations

import re
import time
from typing import Any

import pytest

import flyq
from flyq.version import __version__


async def test_health(rig: Any) -> None:
    well = {"status": "ok", "reasons": [], "codes": [], "warnings": [], "brokers": [1], "version": __version__}
    for path in ("/livez", "/readyz", "/healthz"):
        assert await rig.http(path) == (200, well)


async def test_topics_partitions_and_brokers(rig: Any) -> None:
    topic_id = await rig.create("orders", 2, retention_ms="60000")
    await rig.produce("orders", b"a", b"b")
    _, topics = await rig.http("/v1/topics")
    assert topics["next_page"] == ""
    assert topics["topics"] == [
        {"name": "orders", "topic_id": topic_id, "partitions": 2, "replicas": 1, "leaderless": 0, "under_replicated": 0}
    ]
    _, topic = await rig.http("/v1/topics/orders")
    assert topic["configs"]["retention.ms"] == {"value": "60000", "origin": "topic"}
    assert next(iter(topic["configs"])) == "retention.ms"
    assert [topic["readable_configs"].get(key) for key in ("retention.ms", "segment.ms", "cleanup.policy")] == [
        "1m", "7d", None,
    ]  # fmt: skip
    assert topic["partitions"][1]["leader"] == 1
    _, found = await rig.http("/v1/topics/orders/partitions?segments=1")
    first, second = found["partitions"]
    assert first["watermarks"] == {"low": 0, "high": 2, "log_end": 2, "flushed": 2}
    assert second["watermarks"] == {"low": 0, "high": 0, "log_end": 0, "flushed": 0}
    assert first["health"] == "ok"
    assert first["index"]["strategy"] == "sparse-bytes"
    assert first["segments"][0]["next_offset"] == 2
    _, everything = await rig.http("/v1/partitions")
    assert [p["partition"] for p in everything["partitions"]] == [0, 1]
    _, brokers = await rig.http("/v1/brokers")
    assert brokers["controller"] == 1 and brokers["brokers"][0]["broker_id"] == 1
    _, health = await rig.http("/v1/partitions/health")
    assert [(p["partition"], p["leader"], p["high_watermark"], p["healthy"]) for p in health["partitions"]] == [
        (0, 1, 2, True), (1, 1, 0, True),
    ]  # fmt: skip
    assert (await rig.http("/v1/partitions/health?unhealthy=1"))[1]["partitions"] == []
    _, page = await rig.http("/v1/topics/orders/partitions/health?after=orders:0")
    assert [p["partition"] for p in page["partitions"]] == [1]
    status, found = await rig.http("/v1/compaction?topic=orders")
    assert status == 200
    assert [row["state"] for row in found["partitions"]] == ["not-compacted"] * len(found["partitions"])
    assert (await rig.http("/v1/compaction?compacted=1"))[1]["partitions"] == []
    assert (await rig.http("/v1/compaction?topic=nope"))[0] == 404
    assert (await rig.http("/v1/compaction?broker=9"))[0] == 404
    _, cluster = await rig.http("/v1/cluster")
    assert (cluster["partitions"], cluster["leaderless"], cluster["brokers"][0]["leads"]) == (2, 0, 2)
    assert cluster["brokers"][0]["endpoints"]["client"]["port"] == cluster["brokers"][0]["port"]
    assert (await rig.http("/v1/topics/nothing"))[0] == 404
    assert (await rig.http("/v1/topics/nothing/partitions"))[0] == 404
    assert (await rig.http("/v1/topics/nothing/partitions/health"))[0] == 404
    assert (await rig.http("/v1/topics/a%2Fb"))[0] == 400


async def test_metrics_count_what_happened(rig: Any) -> None:
    await rig.create("orders")
    await rig.produce("orders", b"a", b"b")
    await rig.produce("orders", b"c")
    await rig.fetch("orders")
    await rig.fetch("orders", 99)
    _, text = await rig.http("/metrics")
    numbers = {key: float(value) for key, value in re.findall(r"^(flyq_\S+(?: \S+)*) (\S+)$", text, re.M)}
    assert numbers['flyq_topic_received_records_total{topic="orders"}'] == 3
    assert numbers['flyq_topic_received_bytes_total{topic="orders"}'] > 0
    assert (
        numbers['flyq_topic_sent_bytes_total{topic="orders"}']
        == numbers['flyq_topic_received_bytes_total{topic="orders"}']
    )
    assert numbers['flyq_requests_total{api="produce",error="0"}'] == 2
    assert numbers['flyq_request_item_errors_total{api="fetch",error="50"}'] == 1
    assert numbers['flyq_request_duration_seconds_count{api="produce",stage="total"}'] == 2
    assert numbers['flyq_partition_high_watermark{partition="0",topic="orders"}'] == 3
    assert numbers["flyq_cluster_topics"] == 1
    assert numbers['flyq_connections{kind="client"}'] == 1
    assert numbers["flyq_raft_is_leader"] == 1
    assert numbers[f'flyq_build_info{{version="{__version__}"}}'] == 1


async def test_indexes(rig: Any) -> None:
    topic_id = await rig.create("orders", 2)
    await rig.produce("orders", b"a", b"b")
    _, found = await rig.http("/v1/topics/orders/indexes")
    assert found["next_page"] == ""
    first, second = found["indexes"]
    assert (first["topic_id"], first["kind"], first["strategy"]) == (topic_id, "offset,time", "sparse-bytes:4096")
    assert (first["records"], second["records"], first["gaps"]) == (2, 0, [])
    _, rest = await rig.http("/v1/topics/orders/indexes?after=orders:0")
    assert [index["partition"] for index in rest["indexes"]] == [1]
    assert (await rig.http("/v1/topics/nothing/indexes"))[0] == 404


@pytest.mark.slow
async def test_lagging_groups_in_health_and_by_topic(rig: Any) -> None:
    async with flyq.connect(f"127.0.0.1:{rig.port}") as client:
        for name, age in (("recent", 0), ("stale", 600)):
            await rig.create(name)
            async with client.producer() as producer:
                for _ in range(3):
                    await producer.send(name, b"v", timestamp=int(time.time() - age) * 1000)
            async with client.consumer(name, group_id=name, auto_offset_reset="earliest") as consumer:
                await consumer.getone()
                await consumer.commit()
    assert (await rig.http("/v1/cluster/health"))[1] == {"healthy": True, "reasons": [], "counts": {}}
    _, health = await rig.http("/v1/cluster/health?lag=1")
    assert [(reason["what"], reason["code"]) for reason in health["reasons"]] == [("group stale", "consumer-lag")]
    assert [(row["group"], row["late"]) for row in health["lagging"]] == [("stale", True), ("recent", False)]
    _, page = await rig.http("/v1/topics/stale/groups")
    assert [(row["group"], row["lag"], row["late"]) for row in page["groups"]] == [("stale", 2, True)]
    assert (await rig.http("/v1/topics/missing/groups"))[0] == 404
