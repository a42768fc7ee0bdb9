"""A broker boots from a disk snapshot. Acknowledged records are served, or else kept and reported (I23).

Deleted records stay deleted (I24).
"""

from __future__ import annotations

import asyncio
import json
import os

import pytest

from flyq.model.ids import TopicPartition
from tests.chaos.reports import command
from tests.support.clusters.cluster import TIMEOUT, NodeExited
from tests.support.clusters.disk_snapshots import PARTITIONS, copy_disk, revert, snapshot, write
from tests.support.clusters.operations import move

pytestmark = pytest.mark.slow


async def values(cluster, *arguments):
    code, output, errors = await command(cluster, *arguments)
    assert code == 0, errors
    return {json.loads(line)["value"] for line in output.splitlines()}


async def served(cluster):
    return await values(cluster, "consume", "orders", "-o", "start", "-e", "-f", "json")


async def until_health(cluster, node, expected):
    async def is_reported():
        status, body = await node.get("/healthz")
        return expected in body if expected else status == 200

    await cluster.until(is_reported, f"{node!r} reports {expected or 'nothing'}", TIMEOUT)


async def test_the_intact_replicas_lead_after_an_outage(cluster):
    one, two, three = cluster.nodes.values()
    written = await snapshot(cluster, two) | await write(cluster, "late")
    await asyncio.gather(one.kill(), two.kill(), three.kill())
    revert(cluster, two)
    await cluster.start()
    written |= await write(cluster, "new")
    await cluster.in_sync()
    assert await served(cluster) == written
    for node in (one, two, three):
        await until_health(cluster, node, "")


async def test_a_tail_that_its_producer_sent_again_is_not_reported(cluster):
    late, two, three = cluster.nodes.values()
    client = await cluster.client()
    await client.admin.create_topics({"orders": {"num_partitions": PARTITIONS}})
    await cluster.in_sync()
    async with client.producer() as producer:
        await asyncio.gather(*(producer.send_and_wait("orders", b"early", partition=p) for p in range(PARTITIONS)))
        await asyncio.gather(two.kill(), three.kill())
        sends = [await producer.send("orders", b"resent", partition=p) for p in range(PARTITIONS)]

        def is_appended():
            return any(b"resent" in path.read_bytes() for path in late.data.glob("orders-*/*.log"))

        await cluster.until(is_appended, "the leader has appended a batch")
        await late.kill()
        await cluster.start([two, three])
        await asyncio.gather(*sends)
    await late.start()
    await cluster.until(lambda: list(late.data.glob("set-aside/*/redundant")), "a tail is found in the partition")
    await until_health(cluster, late, "")


@pytest.mark.extended
async def test_a_quorum_of_a_reverted_and_a_stale_broker_is_reported(cluster):
    intact, reverted, stale = cluster.nodes.values()
    # An election after the snapshot would let the quorum reuse its term, which stops `intact` with `metadata-differs`.
    await cluster.make_raft_leader(intact)
    early = await snapshot(cluster, reverted)
    await stale.kill()
    lost = await write(cluster, "lost")
    await asyncio.gather(intact.kill(), reverted.kill())
    revert(cluster, reverted)
    await cluster.start([reverted, stale])
    new = await write(cluster, "new")
    try:
        await intact.start()
    except NodeExited:  # it had recorded that the lost metadata was committed
        assert "docs/runbook.md#" in intact.tail()
        (intact.data / "raft").rename(cluster.directory / "raft.old")
        (intact.data / "metadata.accept-older").touch()
        await intact.start()
    await cluster.in_sync()
    assert await served(cluster) == early | new
    await until_health(cluster, intact, "records-set-aside")
    assert f"flyq_log_set_aside_tails {PARTITIONS}" in (await intact.get("/metrics", TIMEOUT))[1]
    assert "records-set-aside" in (await command(cluster, "admin", "cluster", "health"))[1]
    assert await values(cluster, "log", "set-aside", "read", str(intact.data)) == lost
    assert (await command(cluster, "log", "set-aside", "acknowledge", str(intact.data), "--yes"))[0] == 0
    await until_health(cluster, intact, "")


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize("reverted", [True, False])
async def test_a_replica_that_moved_away_keeps_only_what_the_leader_lacks(cluster, reverted):
    away, two, three = cluster.nodes.values()
    admin = (await cluster.client()).admin
    await admin.create_topics({"orders": {"num_partitions": PARTITIONS}})
    partitions = [TopicPartition("orders", number) for number in range(PARTITIONS)]
    await asyncio.gather(*(move(cluster, tp, [2, 1]) for tp in partitions))
    await write(cluster, "early")
    await copy_disk(cluster, two)
    late = await write(cluster, "late")
    await asyncio.gather(away.kill(), two.kill(), three.kill())
    if reverted:
        revert(cluster, two)
    await cluster.start([two, three])
    await asyncio.gather(*(move(cluster, tp, [2, 3]) for tp in partitions))
    await write(cluster, "new")
    await away.start()
    await cluster.until(lambda: not list(away.data.glob("orders-*")), "the replicas are deleted")
    await until_health(cluster, away, "records-set-aside" if reverted else "")
    if reverted:
        assert await values(cluster, "log", "set-aside", "read", str(away.data)) == late
    else:
        assert not list(away.data.rglob("orders*"))


@pytest.mark.heavy
async def test_doctor_reports_a_deletion_that_the_leader_cannot_verify(cluster):
    intact, reverted, other = cluster.nodes.values()
    client, tp = await cluster.client(), TopicPartition("orders", 0)
    configs = {"cleanup.policy": "compact,delete", "segment.bytes": "4KiB", "min.compaction.lag.ms": 0}
    await client.admin.create_topics({"orders": {"num_partitions": 1, "configs": configs}})
    await move(cluster, tp, [2, 1])
    async with client.producer(compression="none") as producer:
        await producer.send_many("orders", [(b"key", b"replaced"), (b"key", b"deleted")])
        for number in range(3):
            await producer.send_and_wait("orders", os.urandom(2000).hex().encode(), key=b"%d" % number)

    async def is_compacted():
        await client.admin.run_compaction(["orders"], wait=True)
        logs = await client.admin.describe_logs(["orders"])
        return {each.broker_id for each in logs if each.log.compacted_to >= 2} == {1, 2}

    async def undone():
        _, output, _ = await command(cluster, "doctor", "--format", "json")
        return [it for it in json.loads(output)["findings"] if it["code"] == "deletion-undone"]

    await cluster.until(is_compacted, "both replicas have compacted the first batch")
    await copy_disk(cluster, reverted)
    await client.admin.delete_records({tp: 2})
    await asyncio.gather(intact.kill(), reverted.kill(), other.kill())
    revert(cluster, reverted)
    await cluster.start([reverted, other])
    assert "deleted" in await served(cluster)
    await intact.start()
    await cluster.in_sync()
    [finding] = await undone()
    assert finding["seen"] == "the leader serves offsets 0 to 1, which broker 1 has deleted"
    arguments = finding["advice"].partition("run flyq ")[2].partition(";")[0].split()
    assert (await command(cluster, *arguments[:3], "--yes", *arguments[3:]))[0] == 0
    assert "deleted" not in await served(cluster)
    assert await undone() == []
