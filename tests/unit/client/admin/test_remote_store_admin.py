"""A verification of the remote store reads every object, and ends although a broker or the store does not respond."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.client.admin import remote_store
from flyq.client.cluster.metadata import PartitionView
from flyq.model.errors import NotAvailable, NotLeader
from flyq.model.messages.cluster import PartitionDescription
from flyq.model.messages.remote import DAMAGED, MISSING, RemoteFault, VerifyRemoteLogResponse


def led_by(broker):
    return PartitionView(broker, 0)


class FakeCluster:
    """`views` has the cached view of every partition, then what each refresh finds. The last one stays."""

    def __init__(self, request, *views, attempts=1):
        self.request, self.connection, self.attempts = request, AsyncMock(), attempts
        self.views, self.retry_seconds, self.progress = list(views or [led_by(1)]), [], []
        self.cache = SimpleNamespace(leader=lambda *_: self.views[0])

    async def refresh(self, topics):
        self.views = self.views[1:] or self.views

    async def retrying(self, attempt, timeout):
        self.retry_seconds.append(timeout)
        for _ in range(self.attempts - 1):
            with suppress(NotLeader):
                return await attempt()
        return await attempt()

    async def verify(self, partitions, contents=False):
        states = [Mock(PartitionDescription, topic="t", topic_id=1, partition=number) for number in range(partitions)]
        admin = remote_store.RemoteStoreAdmin(self)
        return await admin.verify_remote_store(
            states, contents=contents, on_progress=lambda *done: self.progress.append(done)
        )


def responding(*responses):
    return AsyncMock(side_effect=[(each, b"") for each in responses])


@pytest.mark.parametrize("view", [led_by(2), None], ids=["replaced", "deleted"])
async def test_a_leader_that_hangs_is_awaited_only_while_it_leads(monkeypatch, view):
    monkeypatch.setattr(remote_store, "_LEADER_CHECK_SECONDS", 0.001)
    cluster = FakeCluster(lambda *_, **__: asyncio.Event().wait(), led_by(1), led_by(1), view)
    [check] = await cluster.verify(1)
    assert isinstance(check.error, NotLeader) and cluster.views == [view]


async def test_an_outage_is_not_retried_for_every_partition():
    cluster = FakeCluster(AsyncMock(side_effect=NotAvailable("refused")))
    assert all(isinstance(check.error, NotAvailable) for check in await cluster.verify(100))
    assert 0 < sum(map(bool, cluster.retry_seconds)) <= 16


@pytest.mark.parametrize("view", [led_by(None), None], ids=["leaderless", "deleted"])
async def test_a_partition_without_a_leader_is_not_verified(view):
    [check] = await FakeCluster(AsyncMock(), view).verify(1)
    assert check.error.message == "partition t-0 has no leader"


@pytest.mark.parametrize(("cached", "asked"), [(led_by(1), [1, 2]), (None, [2, 2])], ids=["stale", "unknown"])
async def test_the_leader_is_looked_up_if_it_is_unknown_or_has_refused(cached, asked):
    request = AsyncMock(side_effect=[NotLeader(), (VerifyRemoteLogResponse([]), b"")])
    cluster = FakeCluster(request, cached, led_by(2), attempts=2)
    [check] = await cluster.verify(1)
    assert check.error is None and [call.args[0] for call in cluster.connection.call_args_list] == asked


async def test_without_contents_only_the_listing_is_compared():
    cluster = FakeCluster(responding(VerifyRemoteLogResponse([], objects=2, next_offset=0, end_offset=20)))
    [check] = await cluster.verify(1)
    assert (check.objects, check.error) == (2, None) and cluster.progress == [(0, 2, 0), (1, 0, 0)]


@pytest.mark.parametrize("last_offset", [-1, 20], ids=["the end", "further uploads"])
async def test_contents_are_read_up_to_the_end_of_the_listing(last_offset):
    missing, damaged = RemoteFault(MISSING, 0, 10, 1, "a"), RemoteFault(DAMAGED, 10, 20, 1, "b")
    request = responding(
        VerifyRemoteLogResponse([missing], objects=2, size=50, next_offset=0, end_offset=20),
        VerifyRemoteLogResponse([missing], objects=1, size=20, next_offset=10, end_offset=30),
        VerifyRemoteLogResponse([damaged], objects=1, size=30, next_offset=last_offset, end_offset=30),
    )
    cluster = FakeCluster(request)
    [check] = await cluster.verify(1, contents=True)
    assert [call.args[2].offset for call in request.call_args_list] == [-1, 0, 10]
    assert check == remote_store.RemoteCheck("t", 0, objects=2, size=50, faults=[missing, damaged])
    assert [sum(column) for column in zip(*cluster.progress, strict=True)] == [1, 2, 50]
