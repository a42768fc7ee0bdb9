"""Giving up the remote store drops the retired remote logs, and only while no topic is tiered (U1)."""

from __future__ import annotations

import pytest

from flyq.broker.services.admin.remote_store import give_up_remote_store
from flyq.metadata.commands.commands import DeleteTopic
from flyq.metadata.commands.remote_commands import OpenRemoteLog, RecordRemoteStore
from flyq.model.errors import InvalidRequest, NotAvailable
from flyq.model.messages.remote import GiveUpRemoteStoreRequest
from flyq.model.request import Peer, ServiceRequest
from tests.support.brokers.contexts import Contexts
from tests.support.metadata.cluster import MetadataCluster


def add_tiered_topic(cluster, name):
    topic = cluster.create(name, remote_storage_enable="true")
    epoch = topic.partitions[0].leader_epoch
    cluster.do(OpenRemoteLog(topic.topic_id, 0, epoch, "b" * 16, 0, cluster.index))
    return topic


@pytest.fixture
def cluster():
    """Has one retired remote log, and a topic that is not tiered."""
    cluster = MetadataCluster()
    cluster.do(RecordRemoteStore("a" * 32))
    cluster.create("local")
    cluster.do(DeleteTopic(add_tiered_topic(cluster, "deleted").topic_id))
    return cluster


async def give_up(cluster, **fields):
    context = Contexts(lambda: cluster.image, None).cluster(cluster)
    reply = await give_up_remote_store(context, ServiceRequest(Peer(), GiveUpRemoteStoreRequest(**fields)))
    return reply.message.partition_count


async def test_the_retired_logs_are_dropped(cluster):
    assert await give_up(cluster) == 1
    assert not len(cluster.image.remote.retired)


async def test_a_dry_run_only_counts_them(cluster):
    assert await give_up(cluster, validate_only=True) == 1
    assert len(cluster.image.remote.retired) == 1


async def test_a_tiered_topic_prevents_it(cluster):
    add_tiered_topic(cluster, "orders")
    with pytest.raises(InvalidRequest, match="still use the remote store: orders;"):
        await give_up(cluster)
    assert len(cluster.image.remote.retired) == 1


async def test_a_failed_drop_fails_the_request(cluster):
    async def refuse(command):
        raise NotAvailable("no controller")

    cluster.propose = refuse
    with pytest.raises(NotAvailable):
        await give_up(cluster)
