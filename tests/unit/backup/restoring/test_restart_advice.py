"""A restore names the clients that its brokers cannot protect."""

from flyq.backup.restoring.opening import restart_advice
from flyq.model.messages.backup import RestoreRisks

SUBJECTS = "ConsumePartition", "newer than the backup"
WITHOUT_EPOCHS, NEWER_TOPICS = SUBJECTS


def subjects(risks, *, has_gap=False):
    text = " ".join(restart_advice(risks, has_gap=has_gap))
    return [subject for subject in SUBJECTS if subject in text]


def test_kafka_clients():
    assert subjects(RestoreRisks()) == []
    assert subjects(RestoreRisks(offsets=True)) == [WITHOUT_EPOCHS, NEWER_TOPICS]
    assert subjects(RestoreRisks(offsets=True), has_gap=True) == [NEWER_TOPICS]
