"""Quotas on new partitions, producer ids and groups: charging, rejection and refunds."""

from __future__ import annotations

from collections.abc import Awaitable
from types import SimpleNamespace
from typing import Any

import pytest

from flyq.broker.services.operations import OPERATIONS
from flyq.broker.services.policies.quotas import with_creation_quotas
from flyq.metadata.commands.commands import MAX_PRODUCER_EPOCH
from flyq.metadata.image.image import ProducerIds
from flyq.model.errors import NotAvailable, QuotaExceeded
from flyq.model.messages import core as m
from flyq.model.messages.group import GroupHeartbeatRequest, GroupHeartbeatResponse
from flyq.model.messages.producer import InitProducerIdRequest, InitProducerIdResponse
from flyq.model.request import ServiceRequest
from flyq.model.security import NO_SECURITY, Quota
from flyq.protocol import apis
from flyq.protocol.request import Peer, Reply
from flyq.security.quotas import Quotas

PEER = Peer(remote="10.0.0.1:5", principal="User:ann")


class Rig:
    """Handlers whose responses the test sets."""

    def __init__(self, **limits: int) -> None:
        self.quotas = Quotas()
        self.quotas.use({PEER.principal: Quota(PEER.principal, limits)} if limits else {})
        self.image: Any = SimpleNamespace(
            topic=lambda name: SimpleNamespace(partitions=[1, 2]), producers=ProducerIds(5, {}), security=NO_SECURITY
        )
        self.errors: dict[str, int] = {}
        self.fails = False

    async def send_request(self, api: apis.Api, message: m.Message) -> Any:
        request = ServiceRequest(PEER, message)
        result = with_creation_quotas(
            OPERATIONS[api.request].quota, self.handle, self.quotas, lambda: self.image, lambda: 0.0
        )(request)
        assert isinstance(result, Awaitable)
        return await result

    async def handle(self, request: ServiceRequest) -> Reply:
        if self.fails:
            raise NotAvailable
        message: Any = request.message
        if isinstance(message, InitProducerIdRequest):
            return Reply(InitProducerIdResponse(1, 0))
        if isinstance(message, GroupHeartbeatRequest):
            return Reply(GroupHeartbeatResponse())
        results = [m.TopicResult(name=topic.name, error=self.errors.get(topic.name, 0)) for topic in message.topics]
        return Reply(m.TopicsResponse(results))

    async def create(self, *partitions: int, dry: bool = False) -> None:
        topics = [m.NewTopic(f"t{at}", count) for at, count in enumerate(partitions)]
        await self.send_request(apis.CREATE_TOPICS, m.CreateTopicsRequest(topics, validate_only=dry))


async def test_new_partitions_have_a_limit() -> None:
    rig = Rig(partitions=10)
    await rig.create(100, dry=True)
    await rig.create(4, 4)
    with pytest.raises(QuotaExceeded, match="10 new partitions per hour"):
        await rig.create(3)
    await rig.send_request(apis.ALTER_TOPICS, m.AlterTopicsRequest([m.TopicAlteration("t", partitions=4)]))
    with pytest.raises(QuotaExceeded):
        await rig.send_request(apis.ALTER_TOPICS, m.AlterTopicsRequest([m.TopicAlteration("t", partitions=3)]))
    await rig.send_request(apis.ALTER_TOPICS, m.AlterTopicsRequest([m.TopicAlteration("t", {"a": "b"})]))


async def test_a_failed_creation_is_refunded() -> None:
    rig = Rig(partitions=10)
    rig.errors["t1"] = 83
    await rig.create(1, 9)
    rig.fails = True
    with pytest.raises(NotAvailable):
        await rig.create(9)
    rig.fails = False
    await rig.create(9)
    with pytest.raises(QuotaExceeded):
        await rig.create(1)


async def test_invalid_counts_are_not_refunded() -> None:
    rig = Rig(partitions=1)
    await rig.create(1)
    with pytest.raises(QuotaExceeded):
        await rig.create(-100, 1)


async def test_producer_ids_have_a_limit_and_their_epochs_have_none() -> None:
    rig = Rig(producer_ids=2)
    for _ in range(2):
        await rig.send_request(apis.INIT_PRODUCER_ID, InitProducerIdRequest())
    with pytest.raises(QuotaExceeded, match="2 producer ids per hour"):
        await rig.send_request(apis.INIT_PRODUCER_ID, InitProducerIdRequest())
    await rig.send_request(apis.INIT_PRODUCER_ID, InitProducerIdRequest(1, 0))
    with pytest.raises(QuotaExceeded):  # behind the last epoch comes a new id: that was a way to have any number
        await rig.send_request(apis.INIT_PRODUCER_ID, InitProducerIdRequest(1, MAX_PRODUCER_EPOCH))


async def test_groups_have_a_limit() -> None:
    rig = Rig(groups=1)
    member = b"m" * 16
    await rig.send_request(apis.GROUP_HEARTBEAT, GroupHeartbeatRequest(b"a", member, 0, 1))
    await rig.send_request(apis.GROUP_HEARTBEAT, GroupHeartbeatRequest(b"a", member, 3, 2))
    with pytest.raises(QuotaExceeded, match="1 consumer groups"):
        await rig.send_request(apis.GROUP_HEARTBEAT, GroupHeartbeatRequest(b"b", member, 0, 1))
    await rig.send_request(apis.GROUP_HEARTBEAT, GroupHeartbeatRequest(b"b", member, -1, 1))


async def test_without_a_quota_all_pass() -> None:
    await Rig().create(10_000, 10_000)
