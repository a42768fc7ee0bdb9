"""The commands, snapshots and checksums of tiered storage."""

from __future__ import annotations

import struct

import pytest
from msgspec.structs import replace

from flyq.metadata.commands.commands import AlterClusterConfigs, AlterTopicConfigs, CreateTopic, DeleteTopic
from flyq.metadata.commands.remote_commands import (
    AddRemoteObject,
    DropRemoteLog,
    HoldRemoteRemovals,
    OpenRemoteLog,
    RaiseRemoteStart,
    RecordRemoteStore,
    SkipRemoteOffsets,
)
from flyq.metadata.snapshot.checksum import ImageChecksum
from flyq.metadata.snapshot.snapshot import decode_image, encode_image, image_pieces
from flyq.model.errors import CorruptState, InvalidConfig, InvalidRequest, MetadataConflict, NotLeader
from flyq.model.remote_log import Page, RemoteLog, RemoteObject
from tests.support.metadata.cluster import MetadataCluster

ON, OFF = {"remote.storage.enable": "true"}, {"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"}


class Tiered:
    def __init__(self):
        self.cluster = cluster = MetadataCluster.at_level(13)
        cluster.do(RecordRemoteStore("a" * 32))
        self.id = cluster.create(remote_storage_enable="true").partitions[0].id
        self.opening = OpenRemoteLog(*self.id, 1, "b" * 16, 10, cluster.index)
        cluster.do(self.opening)

    @property
    def log(self):
        return self.cluster.image.remote_log(self.id)

    def addition(self):
        return AddRemoteObject(
            *self.id, 1, self.log.prefix, (self.log.end, self.log.end + 10, 5, 6, 100, 9, 7), [(1, 0)]
        )

    def alter(self, configs):
        self.cluster.do(AlterTopicConfigs(self.id.topic_id, configs))


def checksum(image):
    steps = ImageChecksum().compute(image)
    with pytest.raises(StopIteration) as done:
        while True:
            next(steps)
    return done.value.value


def test_below_the_feature_level_the_settings_are_refused_as_before():
    cluster = MetadataCluster.at_level(12)
    topic = cluster.create(remote_storage_enable="false", local_retention_ms="-2")
    for configs in (ON, {"local.retention.ms": "5"}, {"remote.log.delete.on.disable": "false"}):
        with pytest.raises(InvalidConfig):
            cluster.do(AlterTopicConfigs(topic.topic_id, configs))
    with pytest.raises(InvalidConfig):
        cluster.do(AlterTopicConfigs(topic.topic_id, remove=["remote.log.delete.on.disable"]))
    with pytest.raises(InvalidRequest, match="level 13"):
        cluster.do(RecordRemoteStore("a" * 32))
    with pytest.raises(InvalidConfig):
        Tiered().cluster.do(AlterClusterConfigs(ON))


def test_repeated_and_deposed_commands_change_nothing():
    tiered = Tiered()
    tiered.cluster.do(first := tiered.addition())
    second, before = tiered.addition(), tiered.log
    with pytest.raises(MetadataConflict):
        tiered.cluster.do(first)
    tiered.cluster.do(tiered.opening)
    assert tiered.cluster.do(RecordRemoteStore("c" * 32)) == {"store_id": "a" * 32}
    tiered.cluster.fence(tiered.cluster.state().leader)
    for command in (second, RaiseRemoteStart(*tiered.id, 1, before.prefix, 15)):
        with pytest.raises(NotLeader):
            tiered.cluster.do(command)
    assert tiered.log is before


def test_a_retired_log_blocks_tiering_and_its_late_commands_are_refused():
    tiered = Tiered()
    late, prefix = tiered.addition(), tiered.log.prefix
    tiered.alter(OFF)
    tiered.cluster.do(DropRemoteLog(*tiered.id, "another"))
    with pytest.raises(InvalidConfig, match="have yet to be removed"):
        tiered.alter(ON)
    tiered.cluster.do(DropRemoteLog(*tiered.id, prefix))
    tiered.alter(ON)
    with pytest.raises(MetadataConflict):
        tiered.cluster.do(tiered.opening)
    tiered.cluster.do(replace(tiered.opening, random_id="c" * 16, seen_index=tiered.cluster.index))
    with pytest.raises(MetadataConflict):
        tiered.cluster.do(late)
    prefix = tiered.log.prefix
    tiered.cluster.do(DeleteTopic(tiered.id.topic_id))
    assert tiered.log is None and list(tiered.cluster.image.remote.retired.values()) == [prefix]


def test_a_restore_cannot_stop_being_tiered():
    cluster = Tiered().cluster
    topic_id = cluster.do(CreateTopic("copy", 1, 1, ON | {"restore.incomplete": "true"}))["topic_id"]
    with pytest.raises(InvalidConfig, match="during a restore"):
        cluster.do(AlterTopicConfigs(topic_id, OFF))


def test_snapshots_and_checksums_show_every_change():
    tiered, seen = Tiered(), set()
    for change in (
        lambda: tiered.cluster.do(tiered.addition()),
        lambda: tiered.cluster.do(tiered.addition()),
        lambda: tiered.cluster.do(replace(tiered.addition(), unmarked=((8, 2, True),))),
        lambda: tiered.cluster.do(SkipRemoteOffsets(*tiered.id, 1, tiered.log.prefix, 40)),
        lambda: tiered.cluster.do(HoldRemoteRemovals(True)),
        lambda: tiered.cluster.do(RaiseRemoteStart(*tiered.id, 1, tiered.log.prefix, 25)),
        lambda: tiered.cluster.do(RaiseRemoteStart(*tiered.id, 1, tiered.log.prefix, 99)),
        lambda: tiered.alter(OFF),
    ):
        change()
        restored = decode_image(encode_image(image := tiered.cluster.image))
        assert restored == image and checksum(restored) == checksum(image) not in seen
        seen.add(checksum(image))


def test_a_snapshot_whose_rows_do_not_reach_the_end_is_refused():
    tiered = Tiered()
    tiered.cluster.do(tiered.addition())
    image = tiered.cluster.image
    logs = image.remote.logs.changed({tiered.id: replace(tiered.log, end=21)})
    with pytest.raises(CorruptState, match="remote log"):
        decode_image(encode_image(image.with_remote(image.index, replace(image.remote, logs=logs))))


def test_lookups_cross_pages():
    log = RemoteLog("p", 0, 0)
    for number in range(600):
        log = log.with_object(
            RemoteObject(2 * number, 2 * number + 2, number, 0, 10, 1, 1), [(number // 300, 0)], False
        )
    log = log.with_start(511)
    assert [len(page) for page in log.pages] == [1, 256, 88]
    assert [log.object_at(offset) and log.object_at(offset).base for offset in (510, 511, 512, 1199, 1200)] == [
        None, 510, 512, 1198, None,
    ]  # fmt: skip
    assert next(log.objects(timestamp=520)).base == 1040 and log.size_from(0) == 3445
    assert log.epochs_with([(0, 0), (5, 900), (6, 1300)]) == [(0, 0), (1, 600), (5, 1200), (6, 1300)]


@pytest.mark.slow
def test_a_hundred_thousand_objects_are_encoded_page_by_page():
    tiered = Tiered()
    log, image = tiered.log, tiered.cluster.image
    rows = [struct.pack(">qqqqIIQ", base, base + 1, 0, 0, 1, 1, 1) for base in range(10, 100_010)]
    pages = tuple(Page.of(b"".join(rows[first : first + 256])) for first in range(0, len(rows), 256))
    logs = image.remote.logs.changed({tiered.id: replace(log, end=100_010, pages=pages)})
    image = image.with_remote(image.index, replace(image.remote, logs=logs))
    pieces = list(image_pieces(image))
    assert max(map(len, pieces)) < 16_000 and sum(map(len, pieces)) < 6 * 2**20
    assert decode_image(b"".join(pieces)) == image


def test_a_delayed_deletion_does_not_lower_the_start():
    tiered = Tiered()
    tiered.cluster.do(tiered.addition())
    for start in (15, 12):
        tiered.cluster.do(RaiseRemoteStart(*tiered.id, 1, tiered.log.prefix, start))
    assert tiered.log.start == 15


def test_a_deletion_is_refused_once_its_remote_log_or_topic_is_gone():
    tiered = Tiered()
    deletion = RaiseRemoteStart(*tiered.id, 1, tiered.log.prefix, 15)
    tiered.alter(OFF)
    with pytest.raises(MetadataConflict, match="was deleted"):
        tiered.cluster.do(deletion)
    tiered.cluster.do(DeleteTopic(tiered.id.topic_id))
    with pytest.raises(NotLeader):
        tiered.cluster.do(deletion)
