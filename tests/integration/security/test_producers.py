"""Two users may write to the same topic, and one of them uses the other's producer id."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flyq.model.errors import FencedProducer
from flyq.model.messages import core as m
from flyq.model.messages.producer import InitProducerIdRequest, InitProducerIdResponse
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.builder import build_batch
from flyq.records.header import stamp_producer
from flyq.records.message import Message

pytestmark = pytest.mark.slow


def may_write(user: str) -> Acl:
    return Acl(f"User:{user}", Operation.WRITE, ResourceKind.TOPIC, "orders")


async def write(connection: ClientConnection, topic_id: int, producer_id: int, sequence: int) -> m.ProduceResult:
    """One record under these numbers."""
    data = bytearray(build_batch([Message(b"x", None, None, 1)], now_ms=1))
    stamp_producer(data, producer_id, 0, sequence)
    request = m.ProduceRequest([m.ProducePartition(topic_id, 0, len(data))])
    async with asyncio.timeout(20):
        response, _ = await connection.start_call(apis.PRODUCE, request, [data])
    assert isinstance(response, m.ProduceResponse)
    return response.partitions[0]


async def new_id(connection: ClientConnection) -> int:
    """A producer id for the connection's principal."""
    found = await connection.call(apis.INIT_PRODUCER_ID, InitProducerIdRequest(), InitProducerIdResponse, timeout=20)
    return found.producer_id


async def test_another_users_producer_id_cannot_be_used_even_after_a_restart(secure: Any) -> None:
    """The other's next batch was then treated as a duplicate: acknowledged, and not in the log."""
    logins = [await secure.user(name, [may_write(name)]) for name in ("shop", "thief")]
    async with secure.connect() as client:
        await client.admin.create_topics(["orders"])
    shop, other_user = [await secure.open(login) for login in logins]
    found = await shop.call(apis.METADATA, m.MetadataRequest(["orders"]), m.MetadataResponse, timeout=20)
    topic_id = found.topics[0].topic_id
    taken, own = await new_id(shop), await new_id(other_user)
    assert (await write(shop, topic_id, taken, 0)).base_offset == 0
    assert (await write(other_user, topic_id, taken, 1)).error == FencedProducer.code
    assert (await write(other_user, topic_id, own, 0)).base_offset == 1
    await secure.broker.stop()
    await secure.start()
    shop, other_user = [await secure.open(login) for login in logins]
    assert (await write(other_user, topic_id, taken, 1)).error == FencedProducer.code
    result = await write(shop, topic_id, taken, 1)
    assert (result.error, result.base_offset) == (0, 2)
    for connection in (shop, other_user):
        connection.abort()
