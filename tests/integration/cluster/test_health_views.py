"""`cluster health`, HTTP, the dashboard and `doctor` give the same codes and severities for broken clusters."""

import asyncio
import errno
import json
from contextlib import AsyncExitStack, suppress

import pytest

from flyq import FlyqError, TopicPartition
from tests.chaos.reports import command
from tests.support.clusters.cluster import ProcessCluster
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.heavy


def verdicts(*lists):
    return {(row["code"], row["severity"]) for rows in lists for row in rows}


async def views(cluster):
    """Return the verdicts of the command, of HTTP, of the dashboard and of `doctor`."""
    commands = [command(cluster, *it, "--format", "json") for it in (("admin", "cluster", "health"), ("doctor",))]
    pages = [cluster.nodes[1].get(f"/v1/cluster/health{query}", HANG_SECONDS) for query in ("", "?lag=1")]
    health, doctor, http, dashboard = [json.loads(it[1]) for it in await asyncio.gather(*commands, *pages)]
    assert all(it["healthy"] == (not it["reasons"]) for it in (health, http, dashboard))
    of_dashboard = verdicts(dashboard["reasons"], dashboard.get("notices", ()))
    return verdicts(health["reasons"]), verdicts(http["reasons"]), of_dashboard, verdicts(doctor["findings"])


async def expect(cluster, *expected):
    """Wait until the dashboard shows these codes, and all views agree. Each has the findings of the one before it."""

    async def agree():
        health, http, dashboard, doctor = found = await views(cluster)
        print(*map(sorted, found), sep="\n")
        return health == http <= dashboard <= doctor and {code for code, _ in dashboard} >= {*expected}

    await cluster.until(agree, f"all views show {expected}", timeout=120)


async def voter_never_started(cluster, admin):
    return ("voter-missing",)


async def killed_broker(cluster, admin):
    await cluster.nodes[3].kill()
    return "broker-fenced", "broker-unreachable", "under-replicated", "voter-missing"


async def paused_broker(cluster, admin):
    cluster.nodes[3].pause()
    return "broker-fenced", "under-replicated"


async def lost_quorum(cluster, admin):
    await cluster.nodes[2].kill()
    await cluster.nodes[3].kill()
    return "no-controller", "quorum"


async def only_replica_down(cluster, admin):
    await admin.create_topics({"single": {"num_partitions": 3, "replication_factor": 1}})
    await cluster.nodes[3].kill()
    return ("leaderless",)


async def too_few_in_sync(cluster, admin):
    await admin.create_topics({"strict": {"configs": {"min.insync.replicas": 3}}})
    await cluster.nodes[3].kill()
    return ("under-min-isr",)


async def full_disk(cluster, admin):
    cluster.nodes[3].inject_disk_fault(f"write {errno.ENOSPC}")
    await write(cluster, "orders")
    return ("disk-full",)


async def even_voters(cluster, admin):
    await cluster.make_raft_leader(cluster.nodes[1])
    await admin.set_voters([1, 2], allow_even=True)
    return ("even-voters",)


async def demoted_broker(cluster, admin):
    assert (await command(cluster, "admin", "brokers", "demote", "3"))[0] == 0
    return ("broker-demoted",)


async def wrong_clock(cluster, admin):
    cluster.nodes[3].jump_clock(600)
    return ("clock",)


async def different_settings(cluster, admin):
    await cluster.nodes[3].stop()
    await cluster.nodes[3].start(FLYQ_KAFKA__NUM_PARTITIONS="6")
    return ("settings-differ",)


async def late_group(cluster, admin):
    await write(cluster, "orders", timestamp=1)
    await admin.reset_group_offsets("billing", {TopicPartition("orders", 0): 0})
    return ("consumer-lag",)


async def write(cluster, topic, **options):
    with suppress(FlyqError):
        async with (await cluster.client()).producer(delivery_timeout_ms=20_000) as producer:
            await producer.send_and_wait(topic, b"v", partition=0, **options)


@pytest.mark.parametrize(
    "fault",
    [
        voter_never_started, killed_broker, paused_broker, lost_quorum, only_replica_down, too_few_in_sync, full_disk,
        even_voters, demoted_broker, wrong_clock, different_settings, late_group,
    ],
)  # fmt: skip
async def test_the_views_agree(tmp_path, fault):
    cluster = ProcessCluster(tmp_path / "cluster")
    async with AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        started = [cluster.nodes[number] for number in (1, 2, 3) if number < 3 or fault is not voter_never_started]
        await cluster.start(started)
        admin = (await cluster.client()).admin
        settings = {"num_partitions": 3, "replication_factor": len(started), "configs": {"retention.ms": -1}}
        await admin.create_topics({"orders": settings})
        await expect(cluster, *await fault(cluster, admin))
