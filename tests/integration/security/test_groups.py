"""A group member that loses read permission gets the reason, and its partitions move to other members."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flyq.model.errors import NotAuthorized
from flyq.model.ids import TopicPartition
from flyq.model.messages.group import GroupHeartbeatRequest, GroupHeartbeatResponse
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis

pytestmark = pytest.mark.slow


async def test_a_member_that_loses_read_permission_loses_its_partitions(secure: Any) -> None:
    """He kept them until his session was over, or for ever, and his consumer said nothing."""
    right = Acl("User:ann", Operation.READ, ResourceKind.TOPIC, "orders")
    login = await secure.user("ann", [right, Acl("User:ann", Operation.READ, ResourceKind.GROUP, "billing")])
    options = {"group_id": "billing", "auto_offset_reset": "earliest"}
    async with secure.connect() as admin, secure.connect(login) as client, asyncio.timeout(20):
        await admin.admin.create_topics(["orders"])
        await admin.admin.reset_group_offsets("billing", {TopicPartition("orders", 0): 0})
        await admin.admin.alter_group("billing", {"heartbeat.interval.ms": "100"})
        async with admin.producer() as producer:
            await producer.send_and_wait("orders", b"x")
        async with client.consumer("orders", **options) as anns:
            while not await anns.getmany(timeout_ms=1_000):
                pass
            async with admin.consumer("orders", **options) as others:
                await admin.admin.alter_acls(remove=[right])
                with pytest.raises(NotAuthorized):
                    while True:
                        await anns.getmany(timeout_ms=1_000)
                while not others.assignment:
                    await others.getmany(timeout_ms=100)
                with pytest.raises(NotAuthorized, match="User:ann may not read topic orders"):  # now by the group
                    await anns.getmany(timeout_ms=1_000)


async def test_a_member_without_group_permission_gets_an_error(secure: Any) -> None:
    """It looked for the group's coordinator for ever, and its caller hung."""
    login = await secure.user("shop", [Acl("User:shop", Operation.READ, ResourceKind.TOPIC, "orders")])
    async with secure.connect() as client:
        await client.admin.create_topics(["orders"])
    async with secure.connect(login, close_timeout_ms=500) as client, asyncio.timeout(10):
        with pytest.raises(NotAuthorized, match="may not describe group g"):
            async with client.consumer("orders", group_id="g") as reader:
                await reader.getone()


async def test_a_heartbeat_without_topics_is_authorized_against_the_subscription(secure: Any) -> None:
    """It stayed as long as it sent heartbeats: they name topics only when these change."""
    right = Acl("User:ann", Operation.READ, ResourceKind.TOPIC, "orders")
    login = await secure.user("ann", [right, Acl("User:ann", Operation.READ, ResourceKind.GROUP, "billing")])
    member = await secure.open(login)

    async def heartbeat(epoch: int, seq: int, topics: list[str] | None = None) -> GroupHeartbeatResponse:
        request = GroupHeartbeatRequest(b"billing", b"m", epoch, seq, topics=topics)
        return await member.call(apis.GROUP_HEARTBEAT, request, GroupHeartbeatResponse, timeout=20)

    async with secure.connect() as admin:
        await admin.admin.create_topics(["orders"])
        joined = await heartbeat(0, 1, ["orders"])
        assert not (await heartbeat(joined.epoch, 2)).error
        await admin.admin.alter_acls(remove=[right])
    with pytest.raises(NotAuthorized, match="User:ann may not read topic orders"):
        await heartbeat(joined.epoch, 3)
    assert not (await heartbeat(-1, 4, ["orders"])).error, "it may always go"
    member.abort()
