"""Three real brokers upload, evict, expire and remove the records of a tiered topic (U1 to U9)."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from flyq.model.errors import InvalidConfig
from flyq.model.ids import TopicPartition
from tests.support.backup.backups import contents
from tests.support.brokers.evictions import samples
from tests.support.clusters.cluster import ProcessCluster

pytestmark = pytest.mark.heavy

EVENTS = TopicPartition("events", 0)
TIERED = {"remote.storage.enable": True, "segment.bytes": "64KiB", "local.retention.bytes": 0, "retention.ms": -1}


async def failed_requests(node) -> float:
    found = await samples(node.address, "flyq_remote_failed_requests")
    assert found
    return sum(it.value for it in found)


async def test_the_history_survives_a_replaced_leader_and_then_expires(tmp_path: Path) -> None:
    (store := tmp_path / "store").mkdir()
    settings = {"FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS": "200", "FLYQ_STORAGE__REMOTE_URL": str(store)}
    async with ProcessCluster(tmp_path / "cluster", settings=settings) as cluster:
        admin, sent = (client := await cluster.client()).admin, []

        def objects(pattern: str = "0*") -> list[Path]:
            return list(store.glob(f"*/*/*/{pattern}"))

        def is_evicted() -> bool:
            bases = [[int(path.stem) for path in node.data.glob("events-0/*.log")] for node in cluster.nodes.values()]
            return all(found and min(found) > len(sent) - 30 for found in bases)

        async def write() -> None:
            async with client.producer() as producer:
                for _ in range(100):
                    sent.append(b"%06d" % len(sent) + os.urandom(8000))
                    await producer.send_and_wait("events", sent[-1])
            await cluster.until(is_evicted, "every replica evicts")

        await cluster.nodes[3].stop()
        await cluster.nodes[3].start(FLYQ_STORAGE__REMOTE_URL=str(tmp_path))
        await cluster.until(cluster._know_each_other, "broker 3 is back")
        with pytest.raises(InvalidConfig, match=r"broker \d cannot use the remote store"):
            await admin.create_topics({"events": {"configs": TIERED}})
        await cluster.nodes[3].stop()
        await cluster.start([cluster.nodes[3]])
        # If broker 3 has handled the refused request, the others have missed the marker that it wrote to its own store.
        earlier_failures = {node.address: await failed_requests(node) for node in cluster.nodes.values()}
        assert max(earlier_failures.values()) == (1 if (tmp_path / "markers").exists() else 0)

        await admin.create_topics({"events": {"num_partitions": 1, "configs": TIERED}})
        await cluster.in_sync()
        await write()
        leader = await cluster.leader("events")
        await leader.kill()
        leader.wipe()
        await cluster.start([leader])
        earlier_failures[leader.address] = 0
        await cluster.in_sync()
        await write()
        start, _, records = await contents(client, "events")
        assert (start, [record.value for record in records]) == (0, sent)

        assert await admin.delete_records({EVENTS: 50}) == {EVENTS: 50}
        await admin.alter_configs("events", {"retention.bytes": "400KiB"})
        await cluster.until(lambda: len(objects()) < 12, "expired objects are removed")
        start, _, records = await contents(client, "events")
        assert [record.value for record in records] == sent[start:] and len(records) * 8100 >= 400 * 1024

        await admin.delete_topics(["events"])
        await cluster.until(lambda: not objects("*"), "the deleted topic's objects are removed")

        # The conditions of the alert FlyqRemoteStoreFailing are false.
        for node in cluster.nodes.values():
            assert await failed_requests(node) == earlier_failures[node.address]
            found = await samples(node.address, "flyq_health_problems")
            assert "remote-store" not in [it.labels.get("code") for it in found]
