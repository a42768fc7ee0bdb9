"""Locks and confirmed jobs survive the loss of a leader and a move (Q2-Q5), and ACLs apply."""

from __future__ import annotations

import json
from functools import partial

import pytest

import flyq
from flyq.model.errors import FlyqError, NotAuthorized
from flyq.model.messages import share as sh
from flyq.model.messages.security import AclInfo, AlterAclsRequest
from flyq.model.security import Operation, ResourceKind
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from tests.support.backup import backups
from tests.support.clusters.cluster import TIMEOUT, ProcessCluster
from tests.support.groups.share_members import ShareMember

pytestmark = pytest.mark.slow


async def lists_jobs(node, offsets):
    status, body = await node.get("/v1/groups/g/jobs", TIMEOUT)
    return status == 200 and [job["offset"] for job in json.loads(body)["jobs"]] == offsets


async def test_locks_follow_the_partition(tmp_path):
    async def on_some_broker(request):
        """Repeat a request until the coordinator or leader has served it."""
        results = []

        async def served():
            for node in [node for node in cluster.nodes.values() if node.running]:
                member.connection = connections[node.port]
                try:
                    results.append(await request())
                    return True
                except FlyqError as error:
                    if not error.retriable:
                        raise
            return False

        await cluster.until(served, "the request is served")
        return results[0]

    async with ProcessCluster(tmp_path, shim=False, security=True) as cluster:
        client = await cluster.client()
        await client.admin.create_topics({"t": {"replication_factor": 3}})
        await client.admin.alter_group("g", {"share.record.lock.duration.ms": "1h", "session.timeout.ms": "30m"})
        await backups.produce(client, "abcde", topic="t")
        await cluster.in_sync()
        connections = {node.port: await cluster.open(node, TIMEOUT) for node in cluster.nodes.values()}
        member = ShareMember(None)
        await on_some_broker(member.join)
        jobs = await on_some_broker(lambda: member.take(3))
        await on_some_broker(lambda: member.acknowledge(jobs[1:2]))

        await (killed := await cluster.leader("t")).kill()
        assert await on_some_broker(lambda: member.acknowledge(jobs[:1], sh.RENEW)) == []
        [fourth] = await on_some_broker(lambda: member.fetch(1))
        assert await on_some_broker(lambda: member.acknowledge([fourth])) == []
        listed = (await client.admin.queue_jobs("g")).jobs
        assert [(job.offset, job.age_is_exact, bool(job.host)) for job in listed] == [
            (0, False, True),
            (2, False, False),
        ]
        for kind, name, offsets in ((ResourceKind.GROUP, "g", []), (ResourceKind.TOPIC, "t", [0, 2])):
            await member.call(apis.ALTER_ACLS, AlterAclsRequest([AclInfo("anonymous", Operation.DESCRIBE, kind, name)]))
            for node in [node for node in cluster.nodes.values() if node.running]:  # one of them forwards the request
                await cluster.until(partial(lists_jobs, node, offsets), "an anonymous user sees the permitted jobs")

        source = await cluster.leader("t", excluding=[killed])
        [target] = [number for number, node in cluster.nodes.items() if node not in (killed, source)]
        await client.admin.reassign_partitions({flyq.TopicPartition("t", 0): [target]})
        node = await cluster.leader("t", excluding=[killed, source])
        [fifth] = await on_some_broker(lambda: member.fetch(9))
        assert (fourth.offset, fifth.offset) == (3, 4)
        assert await on_some_broker(lambda: member.acknowledge([*jobs, fifth])) == []
        assert (await member.stored()).offset == 5

        group_only = AclInfo("anonymous", Operation.READ, ResourceKind.GROUP, "g")
        await member.call(apis.ALTER_ACLS, AlterAclsRequest([group_only]))
        member.connection = await ClientConnection.open(node.host, node.port, ssl=cluster.tls)
        with pytest.raises(NotAuthorized, match="may not read topic"):
            await member.fetch(1)
        for connection in (member.connection, *connections.values()):
            connection.close()


@pytest.mark.heavy
async def test_a_cancelled_job_stays_cancelled_when_its_leader_is_killed(tmp_path):
    async with ProcessCluster(tmp_path, shim=False) as cluster:
        client, tp = await cluster.client(), flyq.TopicPartition("t", 0)
        await client.admin.create_topics({"t": {"replication_factor": 3}})
        await backups.produce(client, "a", topic="t")
        async with client.worker("t", group_id="g") as worker:
            await (await anext(aiter(worker))).accept()
        await backups.produce(client, "bcde", topic="t")
        await cluster.in_sync()
        first = await client.admin.cancel_job("g", tp, 1)
        await (await cluster.leader("t")).kill()
        second = await client.admin.cancel_job("g", tp, 3)
        assert (first.may_have_started, second.may_have_started) == (False, True)
        assert await client.admin.cancel_job("g", tp, 1) == first
        offsets = []
        async with client.worker("t", group_id="g") as worker:
            async for job in worker:
                offsets.append(job.record.offset)
                await job.accept()
                if offsets[-1] == 4:
                    break
        assert [offset for offset in offsets if offset] == [2, 4]
