"""Which partition directories are deleted, quarantined or kept until a comparison (A7, A11)."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from flyq.metadata.commands import commands as c
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.replica.reconcile import reconcile
from flyq.replica.removed_replicas import RemovedReplicas
from flyq.storage.files.identity import PartitionIdentity
from tests.support.metadata.cluster import MetadataCluster


def log_with(epoch=0, watermark_epoch=0, start=0, end=0):
    epochs = SimpleNamespace(latest=epoch, epoch_at=lambda offset: epoch)
    return SimpleNamespace(
        leader_epochs=epochs, high_watermark_epoch=watermark_epoch, log_start_offset=start, log_end_offset=end
    )


class Directories(MetadataCluster):
    """Broker 1's view of a topic with one partition on `replicas`."""

    def __init__(self, *replicas):
        super().__init__(0)
        for broker in (1, 2, 3, 4):
            self.register(broker)
        self.do(c.CreateTopic("orders", 1, len(replicas), replicas=[list(replicas)]))
        self.id, self.deleted = self.state().id, {}
        self.identity = PartitionIdentity("c", self.id.topic_id, "orders", 0)

    def change(self, **fields):
        topic = replace(self.image.topic("orders"), partitions=(replace(self.state(), **fields),))
        self.machine.image = self.image.with_topic(self.index, topic)

    def delete(self):
        self.deleted[self.id.topic_id] = self.image.topic("orders")
        self.do(c.DeleteTopic(self.id.topic_id))

    def decision(self, log, **fields):
        identity = replace(self.identity, **fields)
        logs = {} if log is None else {identity.partition_id: log}
        result = reconcile([identity], logs, self.image, self.deleted, 1)
        return next((name for name, partitions in result._asdict().items() if partitions), "serve")


@pytest.mark.parametrize(
    ("replicas", "identity", "expected"),
    [
        ((1, 2), {}, "delete"),
        ((1, 2), {"topic": "other"}, "quarantine"),
        ((1, 2), {"partition": 1}, "quarantine"),
        ((2, 3), {}, "quarantine"),
    ],
)
def test_a_topics_deletion_covers_only_its_own_replicas(replicas, identity, expected):
    cluster = Directories(*replicas)
    cluster.delete()
    assert cluster.decision(log_with(), **identity) == expected


@pytest.mark.parametrize(
    ("log", "expected"), [(log_with(4, 4), "delete"), (log_with(5, 4), "quarantine"), (log_with(4, 5), "quarantine")]
)
def test_a_removal_does_not_cover_a_log_that_has_seen_its_epoch(log, expected):
    cluster = Directories(2, 3)
    cluster.change(removed=((1, 5),))
    assert cluster.decision(log) == expected


@pytest.mark.parametrize(
    ("replicas", "log", "expected"),
    [
        ((1, 2), log_with(0), "serve"),
        ((1, 2), None, "serve"),
        ((1, 2), log_with(1), "quarantine"),
        ((2, 1), log_with(1), "serve"),
        ((2, 1), log_with(2), "quarantine"),
        ((1,), log_with(1), "serve"),
        ((1,), log_with(2), "offline"),
    ],
)
def test_a_log_that_is_ahead_of_the_metadata_is_not_served(replicas, log, expected):
    assert Directories(*replicas).decision(log) == expected


@pytest.mark.parametrize(
    ("partition", "log", "expected"),
    [(0, log_with(), "serve"), (0, None, "serve"), (0, log_with(end=1), "quarantine"), (2, None, "quarantine")],
)
def test_committed_offsets_that_the_metadata_lacks_are_quarantined(partition, log, expected):
    cluster = Directories(2, 3)
    cluster.do(CreateOffsetsTopic(2))
    offsets_topic = {"topic": OFFSETS_TOPIC, "topic_id": cluster.image.groups.topic_id}
    assert cluster.decision(log, partition=partition, **offsets_topic) == expected
    assert cluster.decision(log_with()) == "quarantine"


def decommission(cluster):
    cluster.do(c.DrainBroker(4, draining=True))
    cluster.do(c.RemoveBroker(4))


def add_broker(cluster, starts):
    for _ in range(starts):
        cluster.register(5)


HARMLESS = {
    "nothing": lambda cluster: None,
    "own restart": lambda cluster: cluster.register(1),
    "new broker": lambda cluster: add_broker(cluster, 1),
    "earlier recovery": lambda cluster: cluster.change(recovery_epoch=3),
    "deletion": Directories.delete,
}
DOUBTFUL = {
    "other restart": lambda cluster: cluster.register(2),
    "restart of a new broker": lambda cluster: add_broker(cluster, 2),
    "later recovery": lambda cluster: cluster.change(recovery_epoch=4),
    "decommissioning": decommission,
}


async def is_kept(event, log, *, restarted_earlier=False):
    """Remove a replica after `event`, and return whether it waits for a comparison instead of being deleted."""
    cluster, log_dirs = Directories(1, 2), Mock(in_doubt=set(), remove=AsyncMock())
    context = Mock(logs=Mock(logs={} if log is None else {cluster.id: log}))
    removed = RemovedReplicas(1, context, cluster, log_dirs, AsyncMock())
    removed.before_change(cluster.image, cluster.id, Mock(occurred=lambda *_: restarted_earlier))
    event(cluster)
    await removed.remove([cluster.id])
    log_dirs.remove.assert_awaited_once_with([] if log_dirs.in_doubt else [cluster.id])
    return bool(log_dirs.in_doubt)


@pytest.mark.parametrize("event", HARMLESS | DOUBTFUL)
async def test_a_removed_replica_is_kept_if_the_others_may_have_lost_records(event):
    assert await is_kept((HARMLESS | DOUBTFUL)[event], log_with(3, end=9)) == (event in DOUBTFUL)


@pytest.mark.parametrize(("log", "expected"), [(log_with(3, start=9, end=9), False), (None, True)])
async def test_a_removed_replica_is_not_kept_if_it_is_known_to_be_empty(log, expected):
    assert await is_kept(DOUBTFUL["other restart"], log) == expected


async def test_a_removed_replica_is_kept_if_the_others_restarted_before_the_move():
    assert await is_kept(HARMLESS["nothing"], log_with(3, end=9), restarted_earlier=True)
