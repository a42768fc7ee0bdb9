"""A verification of the remote store ends although a broker or the store does not respond."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

from flyq.client.admin import remote_store
from flyq.client.cluster.metadata import PartitionView
from flyq.model.errors import NotAvailable, NotLeader


class FakeCluster:
    """Each refresh finds another leader."""

    def __init__(self, request):
        self.request, self.connection, self.leader, self.retry_seconds = request, AsyncMock(), 1, []
        self.cache = SimpleNamespace(leader=lambda *_: PartitionView(self.leader, 0))

    async def refresh(self, topics):
        self.leader += 1

    async def retrying(self, attempt, timeout):
        self.retry_seconds.append(timeout)
        return await attempt()

    async def verify(self, partitions):
        states = [SimpleNamespace(topic="t", topic_id=1, partition=number) for number in range(partitions)]
        return await remote_store.verify_remote_store(self, states, False, lambda *_: None)


async def test_a_leader_that_hangs_is_awaited_only_until_it_is_replaced(monkeypatch):
    monkeypatch.setattr(remote_store, "_LEADER_CHECK_SECONDS", 0.001)
    [check] = await FakeCluster(lambda *_, **__: asyncio.Event().wait()).verify(1)
    assert isinstance(check.error, NotLeader)


async def test_an_outage_is_not_retried_for_every_partition():
    cluster = FakeCluster(AsyncMock(side_effect=NotAvailable("refused")))
    assert all(isinstance(check.error, NotAvailable) for check in await cluster.verify(100))
    assert 0 < sum(map(bool, cluster.retry_seconds)) <= 16
