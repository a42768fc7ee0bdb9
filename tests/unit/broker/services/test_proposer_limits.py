"""Proposals that meet a full disk or a timeout."""

from __future__ import annotations

import asyncio

import pytest

from flyq.broker.services.proposer import Proposer
from flyq.metadata.commands.commands import AddBroker, CreateTopic
from flyq.model.errors import RequestTimedOut, StorageFull
from tests.support.metadata.cluster import MetadataCluster


@pytest.fixture
def cluster(world):
    cluster = MetadataCluster(1)
    world.configure(image=lambda: cluster.image)
    world.cluster.consensus = cluster
    return cluster


def deadline():
    return asyncio.get_running_loop().time() + 60


async def test_a_topic_that_no_disk_has_room_for_is_refused(world, cluster):
    async def disk_full():
        return "the disk is full"

    world.cluster.disk_full = disk_full
    with pytest.raises(StorageFull):
        await Proposer(world.cluster).change(CreateTopic("t", 1, 1), deadline())
    assert not cluster.image.topics


async def test_the_timeout_of_a_request_limits_its_proposal(world, cluster, monkeypatch):
    monkeypatch.setattr(cluster, "propose", lambda data: asyncio.Event().wait())
    with pytest.raises(RequestTimedOut):
        await Proposer(world.cluster).change(AddBroker(2), deadline(), timeout_ms=1)
