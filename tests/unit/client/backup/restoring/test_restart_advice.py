"""A restore names the clients that its brokers cannot protect."""

import pytest

from flyq.broker.services.admin.epoch_skips import restore_risks
from flyq.client.backup.restoring.opening import restart_advice
from flyq.model.messages.backup import RestoreRisks
from tests.support.metadata.cluster import MetadataCluster

SUBJECTS = "every Kafka client", "ConsumePartition", "newer than the backup", "manually assigned"
EVERY_CLIENT, WITHOUT_EPOCHS, NEWER_TOPICS, ASSIGNED = SUBJECTS


def subjects(risks, level=13, *, is_failover=True, has_gap=False):
    text = " ".join(restart_advice(risks, level, is_failover=is_failover, has_gap=has_gap))
    return [subject for subject in SUBJECTS if subject in text]


def test_kafka_clients():
    assert subjects(RestoreRisks()) == []
    assert subjects(RestoreRisks(offsets=True)) == [WITHOUT_EPOCHS, NEWER_TOPICS]
    assert subjects(RestoreRisks(offsets=True), has_gap=True) == [NEWER_TOPICS]


def test_older_brokers_report_no_risks_but_have_them_all():
    assert subjects(RestoreRisks(), 12, has_gap=True) == [EVERY_CLIENT, ASSIGNED]
    assert subjects(RestoreRisks(), 12, is_failover=False) == [EVERY_CLIENT]


@pytest.mark.parametrize(
    ("levels", "is_recent", "expected"), [([13], False, []), ([13, 13], True, []), ([12, 13], False, [ASSIGNED])]
)
def test_consumers_that_waited_before_an_upgrade(levels, is_recent, expected):
    cluster = MetadataCluster(0)
    for level in levels:
        cluster.register(1, level=level)
    assert subjects(restore_risks(cluster.image, created_since_0_9=is_recent)) == expected
