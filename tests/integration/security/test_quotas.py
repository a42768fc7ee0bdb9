"""Quotas from the client's side: automatic throttling, REST clients that have to back off, and effects on others."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp
import pytest

from flyq.model.errors import InvalidRequest, QuotaExceeded
from flyq.model.limits import KIB
from flyq.model.messages.producer import InitProducerIdRequest
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.model.token_bucket import TokenBucket
from flyq.protocol import apis
from flyq.security import quotas

pytestmark = pytest.mark.slow

ALL = (Operation.WRITE, Operation.READ, Operation.CREATE)


class NoIdleCredit(TokenBucket):
    """Time repays debt but earns no credit, so a client exceeds its rate by the same amount however slowly it runs."""

    def balance(self, now: float) -> float:
        return min(super().balance(now), max(self._balance, 0.0))


@pytest.fixture
def no_idle_credit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "TokenBucket", NoIdleCredit)


async def limited(secure: Any, **limits: int) -> Any:
    """A user who may do much, slowly."""
    rules = [Acl("User:batch", operation, ResourceKind.TOPIC, "*") for operation in ALL]
    login = await secure.user("batch", rules)
    async with secure.connect() as client:
        await client.admin.create_topics(["orders"])
        await client.admin.alter_quota("User:batch", limits)
    return login


def waited(secure: Any, limit: str) -> float:
    return float(secure.broker.core.registry.wait_seconds_by_limit.get(limit, 0.0))


@pytest.mark.usefixtures("no_idle_credit")
async def test_a_producer_is_throttled_to_its_quota_without_errors(secure: Any) -> None:
    login = await limited(secure, bytes_in_per_second=200 * KIB)
    async with secure.connect(login) as client, client.producer(batch_size=16 * KIB) as producer:
        loop = asyncio.get_running_loop()
        began = loop.time()
        results = await asyncio.gather(
            *[producer.send_and_wait("orders", bytes(1000), partition=0) for _ in range(400)]
        )
        await producer.send_and_wait("orders", b"", partition=0)  # what the last ones were too much is waited off now
        took = loop.time() - began
    assert sorted(result.offset for result in results) == list(range(400))
    assert took >= 0.95, (
        "450 KB at 200 KiB a second: one second's worth is free, and there is no wait after the last requests"
    )
    assert waited(secure, "bytes_in_per_second") > 0.7


@pytest.mark.usefixtures("no_idle_credit")
async def test_a_consumer_is_throttled_to_its_quota_without_delaying_others(secure: Any) -> None:
    login = await limited(secure, bytes_out_per_second=150 * KIB)
    async with secure.connect() as client, client.producer() as producer:
        for _ in range(10):
            await producer.send_and_wait("orders", bytes(30 * KIB))
    async with secure.connect(login) as slow, secure.connect() as other:
        options = {"auto_offset_reset": "earliest", "max_partition_fetch_bytes": 32 * KIB}
        async with other.consumer("orders", **options) as consumer:
            for _ in range(10):
                await consumer.getone()
        assert waited(secure, "bytes_out_per_second") == 0
        loop = asyncio.get_running_loop()
        began = loop.time()  # before the consumer can prefetch
        async with slow.consumer("orders", **options) as consumer:
            for _ in range(10):
                await consumer.getone()
            assert loop.time() - began >= 0.7, "300 KB at 150 KiB a second, the first and the last at once"
    assert waited(secure, "bytes_out_per_second") > 0.5


async def test_partition_and_group_quotas(secure: Any) -> None:
    login = await limited(secure, partitions=5, groups=1)
    async with secure.connect(login) as client:
        await client.admin.create_topics({"a": {"num_partitions": 3}})
        with pytest.raises(QuotaExceeded, match="5 new partitions per hour"):
            await client.admin.create_topics({"b": {"num_partitions": 3}})


async def test_connections_and_producer_ids(secure: Any) -> None:
    login = await limited(secure, connections=3, producer_ids=1)
    kept = [await secure.open(login) for _ in range(3)]
    with pytest.raises(QuotaExceeded, match="3 connections per broker"):
        await secure.open(login)
    request = InitProducerIdRequest()
    async with asyncio.timeout(10):
        await kept[0].start_call(apis.INIT_PRODUCER_ID, request)
        with pytest.raises(QuotaExceeded, match="1 producer ids per hour"):
            await kept[1].start_call(apis.INIT_PRODUCER_ID, request)
    for connection in kept:
        connection.abort()


async def test_quotas_cannot_lock_out_every_user(secure: Any) -> None:
    async with secure.connect() as client:
        for limit in ("requests_per_second", "connections", "bytes_in_per_second"):
            with pytest.raises(InvalidRequest, match="add a deny ACL"):
                await client.admin.alter_quota("User:*", {limit: 0})
        await client.admin.alter_quota("User:*", {"requests_per_second": 1, "connections": 1})
    async with secure.connect() as client:
        await client.admin.alter_quota("User:*", {}, ["requests_per_second", "connections"])
        assert await client.admin.describe_quotas() == {}


@pytest.mark.usefixtures("no_idle_credit")
async def test_rest_clients_are_throttled(secure: Any) -> None:
    await limited(secure, requests_per_second=1)
    async with secure.connect() as client:
        token = await client.admin.create_token("batch")
    responses = [await secure.http("/v1/topics", f"Authorization: Bearer {token}") for _ in range(8)]
    statuses = [status for status, _, _ in responses]
    assert statuses[0] == 200
    assert 429 in statuses
    head = responses[statuses.index(429)][1]
    assert "Retry-After: " in head
    assert (await secure.http("/livez", f"Authorization: Bearer {token}"))[0] == 200


@pytest.mark.usefixtures("no_idle_credit")
async def test_http_produce_is_authorized_and_its_body_is_charged(secure: Any) -> None:
    await limited(secure, bytes_in_per_second=16 * KIB)
    await secure.user("reader", [Acl("User:reader", Operation.READ, ResourceKind.TOPIC, "*")])
    await secure.user("writer", [Acl("User:writer", Operation.WRITE, ResourceKind.TOPIC, "orders")])
    url, record = f"https://127.0.0.1:{secure.port}/v1/topics/orders/records", {"value": "x" * 1_000_000}
    async with secure.connect() as client, aiohttp.ClientSession() as http:
        for user, status in [("", 401), ("reader", 403), ("writer", 200), ("batch", 200), ("batch", 429)]:
            headers = {"Authorization": f"Bearer {await client.admin.create_token(user)}"} if user else {}
            async with http.post(url, json=record, headers=headers, ssl=secure.tls) as response:
                assert response.status == status, await response.text()
    expect = ("Expect: 100-continue", "Content-Type: application/json", "Content-Length: 100")
    assert (await secure.http("/v1/topics/orders/records", *expect, method="POST"))[0] == 401
