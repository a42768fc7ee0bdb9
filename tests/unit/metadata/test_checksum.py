"""The metadata checksum depends only on the state (M13)."""

from __future__ import annotations

from unittest import mock

import pytest

from flyq.metadata.commands.commands import encode_command
from flyq.metadata.machine import MetadataMachine
from flyq.metadata.snapshot import checksum
from flyq.metadata.snapshot.checksum import ImageChecksum
from flyq.metadata.snapshot.snapshot import decode_image
from tests.support.metadata_cluster import MetadataCluster
from tests.unit.metadata.test_golden_files import WRITER, golden


def compute(image, state=None):
    steps = (state or ImageChecksum()).compute(image)
    while True:
        try:
            next(steps)
        except StopIteration as done:
            return done.value


def test_replay_and_snapshot_agree_and_every_change_shows():
    machine, incremental = MetadataMachine("c"), ImageChecksum()
    commands = WRITER.CLUSTER_COMMANDS | WRITER.GROUP_COMMANDS | WRITER.SECURITY_COMMANDS
    for index, (name, command) in enumerate(commands.items(), 1):
        outcome = machine.apply(index, encode_command(command))
        found = compute(machine.image, incremental)
        assert found == compute(decode_image(machine.snapshot())), name
        assert (found != compute(outcome.before)) == bool(outcome.records), name
    assert machine.image.groups and machine.image.security.index


@pytest.mark.parametrize(
    ("name", "expected"), [("metadata_snapshot_v3", 579011477828014782), ("metadata_snapshot_v4", 158061196190080029)]
)
def test_the_checksum_does_not_change_between_releases(name, expected):
    """A change needs a new `metadata_check.VERSION`, or brokers would stop during a rolling upgrade."""
    assert compute(decode_image(golden(name))) == expected


def test_only_changed_topics_are_hashed_again():
    cluster, state = MetadataCluster(), ImageChecksum()
    cluster.create("old")
    compute(cluster.image, state)
    topic = cluster.create("new")
    with mock.patch.object(checksum, "topic_fields", wraps=checksum.topic_fields) as fields:
        compute(cluster.image, state)
    fields.assert_called_once_with(topic)
