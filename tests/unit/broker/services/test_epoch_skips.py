"""The epoch in which a restored topic opens, and the command that starts it (M20)."""

import pytest

from flyq.broker.services.admin.epoch_skips import choose_skip
from flyq.metadata.commands import commands as c
from flyq.model.errors import InvalidRequest
from flyq.model.messages.backup import Opening
from flyq.model.restored_epochs import opening_epoch
from tests.support.metadata.cluster import MetadataCluster

NOW, HOUR = 1_800_000_000_000, 3_600_000
CLOSED = {"restore_backup_id": "a" * 16, "restore_incomplete": "true"}


@pytest.mark.parametrize("source", [-1, 7, 200_000_000])
def test_a_later_restore_of_the_same_backup_passes_the_elections_of_the_first(source):
    assert opening_epoch(source, NOW, NOW + HOUR) > opening_epoch(source, NOW, NOW) + 500 > source + 50_000


@pytest.mark.parametrize("clock", [0, 2**47])
def test_a_wrong_clock_leaves_room_for_the_next_restore(clock):
    first = opening_epoch(20_000_000, NOW, clock)
    assert 20_000_000 < first < opening_epoch(first, clock, NOW) < c.MAX_SKIPPED_EPOCH


def test_a_skip_changes_only_the_epochs_of_the_restored_topic():
    cluster = MetadataCluster()
    live, topic = cluster.create("live"), cluster.create(**CLOSED)
    assert choose_skip(topic, Opening(renamed=True), NOW) is None
    cluster.do(choose_skip(topic, Opening(), NOW))
    state, before = cluster.state(), topic.partitions[0]
    assert state.leader_epoch == state.recovery_epoch == opening_epoch(-1, 0, NOW)
    assert (state.leader, state.isr, state.data_loss_possible) == (before.leader, before.isr, False)
    assert cluster.image.topic("live") == live
    assert choose_skip(cluster.image.topic("orders"), Opening(), NOW + HOUR) is None


def test_the_command_never_lowers_an_epoch_or_changes_an_open_topic():
    cluster = MetadataCluster()
    for topic in cluster.create(**CLOSED), cluster.create("open"):
        cluster.do(c.SkipEpochs(topic.topic_id, 50))
        cluster.do(c.SkipEpochs(topic.topic_id, 40))
    assert (cluster.state().leader_epoch, cluster.state("open").leader_epoch) == (50, 1)
    with pytest.raises(InvalidRequest, match="level 13"):
        MetadataCluster.at_level(12).do(c.SkipEpochs(1, 50))


def test_a_topic_that_has_opened_skips_no_epochs():
    cluster = MetadataCluster()
    topic = cluster.create()
    assert choose_skip(topic, Opening(), NOW) is None


def test_a_source_at_the_highest_epoch_gets_a_valid_command():
    cluster = MetadataCluster()
    topic = cluster.create(**CLOSED)
    cluster.do(choose_skip(topic, Opening(source_epoch=c.MAX_SKIPPED_EPOCH), NOW))
    assert cluster.state().leader_epoch == c.MAX_SKIPPED_EPOCH
