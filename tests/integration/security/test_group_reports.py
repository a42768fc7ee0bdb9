"""The brokers' reports on a group need no permission on the cluster, and reveal nothing else."""

import time
from contextlib import aclosing

import pytest

from flyq import TopicPartition
from flyq.cli.state.groups import group_documents, topic_names
from flyq.model.errors import NotAuthorized
from flyq.model.messages.history import DescribeHistoryRequest, DescribeHistoryResponse
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis
from flyq.security.audit.log import Event
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_a_group_is_described_without_a_denial(secure, monkeypatch):
    resources = (ResourceKind.TOPIC, "t"), (ResourceKind.GROUP, "g")
    rules = [Acl("User:app", operation, *it) for it in resources for operation in (Operation.READ, Operation.DESCRIBE)]
    login = await secure.user("app", rules)
    async with secure.connect() as admin, admin.producer() as producer:
        await admin.admin.create_topics({"t": {"num_partitions": 2}})
        await producer.send_and_wait("t", b"v", partition=0)
        await admin.admin.reset_group_offsets("g", {TopicPartition("t", 0): 0})
        header = f"Authorization: Bearer {await admin.admin.create_token('app')}"
    async with (
        secure.connect(login) as client,
        client.consumer("t", group_id="g", auto_offset_reset="earliest", enable_auto_commit=False) as consumer,
    ):
        await consumer.getone()
        events = []
        monkeypatch.setattr("flyq.broker.services.policies.audit.Event", lambda *it: events.append(it) or Event(*it))
        infos = await client.admin._groups.describe([b"g"])
        [document] = await group_documents(client, list(infos.values()), await topic_names(client))
        assert document["lag_records"] == 1
        assert [lag.records for lag in (await client.admin.group_lag("g")).values()] == [1]
        status, _, body = await secure.http("/v1/topics/t/groups", header)
        assert (status, body["groups"][0]["lag"]) == (200, 1)
        assert events == []
        status, _, body = await secure.http("/v1/groups/g", header)
        assert (status, body["lag"], len(body["uncommitted"])) == (200, 1, 1)


@pytest.fixture
def short_intervals(monkeypatch):
    monkeypatch.setattr("flyq.model.reports.group_lag.GROUP_LATE_SECONDS", 0)
    monkeypatch.setattr("flyq.broker.monitoring.history.TREND_MS", 50)
    monkeypatch.setattr("flyq.broker.monitoring.groups.lag.CACHE_SECONDS", 0)
    monkeypatch.setattr("flyq.groups.usage.RESTART_MS", 0)


async def test_a_restricted_user_gets_the_verdicts_of_an_administrator(short_intervals, secure, monkeypatch):
    kinds = ResourceKind.TOPIC, ResourceKind.GROUP
    login = await secure.user("app", [Acl("User:app", Operation.DESCRIBE, it, "own-", prefix=True) for it in kinds])
    async with secure.connect() as admin, admin.producer() as producer:
        for topic in ("own-jobs", "own-records", "secret"):
            await admin.admin.create_topics([topic])
            for _ in range(5):
                await producer.send(topic, b"v", timestamp=int(time.time() - 3_600) * 1000)
            await producer.flush()
        async with admin.worker("own-jobs", group_id="own-queue") as worker:
            await (await anext(aiter(worker))).accept()
        async with admin.consumer("own-records", group_id="own-once", auto_offset_reset="earliest") as consumer:
            await consumer.getone()
            await consumer.commit()
        for group, topic in (("own-elsewhere", "secret"), ("secret", "own-records")):
            await admin.admin.reset_group_offsets(group, {TopicPartition(topic, 0): 0})
        tokens = [await admin.admin.create_token(user) for user in ("admin", "app")]

    async def verdicts(token):
        _, _, body = await secure.http("/v1/cluster/health?lag=1&partial=1", f"Authorization: Bearer {token}")
        return {it["what"]: it["severity"] for it in (*body["reasons"], *body.get("notices", ()))}

    own = {"queue own-queue": "warning", "group own-once": "info"}
    everything = own | {"group own-elsewhere": "warning", "group secret": "warning"}

    async def is_judged():
        return await verdicts(tokens[0]) == everything

    await until(is_judged, details=lambda: verdicts(tokens[0]))
    assert await verdicts(tokens[1]) == own
    _, _, body = await secure.http("/v1/cluster/health?partial=1", f"Authorization: Bearer {tokens[1]}")
    assert body["offsets_left_out"] == 1  # that of own-elsewhere, whose topic is hidden
    async with aclosing(await secure.open(login)) as connection:
        request = DescribeHistoryRequest(0, False, False, groups=True, dead_letters=True, group_partitions=True)
        response = await connection.call(apis.DESCRIBE_HISTORY, request, DescribeHistoryResponse, timeout=20)
        assert len(response.groups) == 2 and "secret" not in repr(response)
        monkeypatch.setattr("flyq.broker.monitoring.groups.lag.MAX_ROWS", 1)
        response = await connection.call(apis.DESCRIBE_HISTORY, request, DescribeHistoryResponse, timeout=20)
        assert response.offsets_left_out == 0
        for request in (DescribeHistoryRequest(samples=False), DescribeHistoryRequest(events=False)):
            with pytest.raises(NotAuthorized):
                await connection.call(apis.DESCRIBE_HISTORY, request, DescribeHistoryResponse, timeout=20)
