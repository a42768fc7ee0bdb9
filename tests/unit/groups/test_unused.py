"""Groups without members or offsets: when they are kept, and when they are removed."""

from __future__ import annotations

import pytest

from flyq.groups.expiry import MAX_GROUPS_PER_COMMAND, UNUSED_GROUP_MS, expired
from flyq.metadata.commands import group_commands as g
from flyq.metadata.commands.commands import DeleteTopic, encode_command
from flyq.metadata.controller import group_draft
from flyq.metadata.image.group_image import OffsetEntry, total_group_cost
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model import errors as e
from flyq.model import limits
from flyq.model.feature_levels import HIGHEST_LEVEL, KAFKA_LEVEL
from flyq.model.messages.group import Generation
from tests.support.metadata.cluster import MetadataCluster

NOW, WEEK_MS = 10**12, 7 * 24 * 3_600_000
SETTINGS = {"session.timeout.ms": "9000"}


class Rig(MetadataCluster):
    def __init__(self, level=HIGHEST_LEVEL):
        super().__init__(1, level=level)
        self.do(g.CreateOffsetsTopic(1))
        self.topic = self.create("t").topic_id

    @property
    def partition(self):
        assert decode_image(encode_image(self.image)) == self.image
        return self.image.groups.partitions[0]

    def expire(self, now):
        for command in expired(self.partition, now):
            self.do(command)
        return sorted(self.partition.groups)

    def join(self, group=b"g"):
        self.do(g.JoinGroup(1, group, b"m", ["t"], 1, 1))
        return g.RemoveMember(1, group, b"m", NOW)

    def commit(self):
        self.do(g.CommitKafkaOffsets([g.KafkaCommit(1, 1, b"g", b"", None, -1, 5, [g.KafkaOffset(self.topic, 0, 5)])]))

    def use(self, how):
        """Create the group, and return the command that makes it unused."""
        if how == "member leaves":
            return self.join()
        if how == "classic member leaves":
            member = g.StoredMember(b"m", None, "", "", 1, 1, ((b"range", b""),))
            self.do(g.SetClassicGroup(1, b"g", 0, Generation(1, "stable"), [], [member], 5))
            return g.SetClassicGroup(1, b"g", self.index, Generation(2), [b"m"], [], NOW)
        self.commit()
        return {
            "offset is deleted": g.DeleteOffsets(b"g", [(self.topic, 0)], self.index, NOW),
            "offset is reset": g.ResetOffsets(1, b"g", [g.OffsetReset(self.topic, 0, None)], NOW),
            "topic is deleted": DeleteTopic(self.topic, NOW),
        }[how]


every_way = pytest.mark.parametrize(
    "how", ["member leaves", "classic member leaves", "offset is deleted", "offset is reset", "topic is deleted"]
)


@every_way
def test_unused_group_is_kept_for_a_while(how):
    rig = Rig()
    rig.do(rig.use(how))
    assert rig.expire(NOW + UNUSED_GROUP_MS) == [b"g"]
    assert rig.expire(NOW + UNUSED_GROUP_MS + 1) == []
    assert rig.partition.size == 0


@every_way
def test_a_command_from_a_lower_level_removes_the_group_at_once(how):
    rig = Rig(KAFKA_LEVEL)
    rig.do(rig.use(how))
    assert not rig.partition.groups


@every_way
def test_unused_group_can_be_deleted(how):
    rig = Rig()
    rig.do(rig.use(how))
    rig.do(g.DeleteGroup(1, b"g", NOW))
    assert (len(rig.partition.groups), rig.partition.size) == (0, 0)


def test_group_is_removed_with_its_expired_offsets():
    rig = Rig()
    rig.commit()
    assert rig.expire(NOW) == []


def test_delayed_expiry_spares_a_group_that_was_used_again():
    rig = Rig()
    rig.do(rig.join())
    [command] = expired(rig.partition, 2 * NOW)
    rig.join()
    rig.do(command)
    assert len(rig.partition.groups[b"g"].members) == 1
    rig.do(g.RemoveMember(1, b"g", b"m", 2 * NOW))
    rig.do(command)
    assert b"g" in rig.partition.groups


def test_configuration_precedes_and_outlasts_the_members():
    rig = Rig()
    rig.do(g.SetGroup(1, b"g", remove=list(SETTINGS), time_ms=NOW))
    assert not rig.partition.groups
    rig.do(g.SetGroup(1, b"g", SETTINGS, time_ms=NOW - WEEK_MS))
    assert rig.expire(NOW) == [b"g"]
    rig.do(rig.join())
    assert rig.expire(NOW + WEEK_MS) == [b"g"]
    assert rig.partition.groups[b"g"].configs == SETTINGS
    assert rig.expire(NOW + WEEK_MS + 1) == []


def test_a_change_of_the_configuration_changes_the_size():
    rig = Rig()
    rig.join()
    rig.do(g.SetGroup(1, b"g", SETTINGS, time_ms=NOW))
    assert rig.partition.size == total_group_cost(b"g", rig.partition.groups[b"g"])


def test_a_group_that_is_unused_from_its_start_is_not_stored_but_its_records_are():
    rig = Rig()
    draft = group_draft.PartitionDraft(rig.partition, rig.index + 1)
    group, key = draft.group(b"g"), (rig.topic, 0)
    group.write(key, OffsetEntry(5, 1, b"", NOW, b"", 0, 1, draft.next_offset))
    group.delete_offset(key, NOW)
    [record] = draft.record(rig.image)
    assert (record.groups, len(record.written)) == ((), 2)


def test_creating_a_group_needs_the_feature_level():
    with pytest.raises(e.InvalidRequest, match="feature level 6"):
        Rig(KAFKA_LEVEL).do(g.SetGroup(1, b"g", SETTINGS, time_ms=NOW))


def test_unused_groups_are_bounded(monkeypatch):
    monkeypatch.setattr(group_draft, "MAX_OFFSETS_PARTITION_BYTES", 10_000)
    rig = Rig()
    for number in range(30):
        rig.do(rig.join(b"%d" % number))
    assert 4_000 < rig.partition.size <= 5_000
    for number in range(5):
        rig.do(g.SetGroup(1, b"c%d" % number, SETTINGS, time_ms=NOW))
    with pytest.raises(e.GroupFull):
        rig.do(g.SetGroup(1, b"more", SETTINGS, time_ms=NOW))


def test_groups_whose_members_chose_an_assignor_are_bounded(monkeypatch):
    monkeypatch.setattr(group_draft, "MAX_OFFSETS_PARTITION_BYTES", 10_000)
    rig = Rig()
    for group in (b"%d" % number for number in range(30)):
        rig.do(g.JoinGroup(1, group, b"m", ["t"], 1, 1, assignor="range"))
        rig.do(g.RemoveMember(1, group, b"m", NOW))
    assert 4_000 < rig.partition.size <= 5_000
    for group in (b"new", b"newer"):
        rig.do(g.SetGroup(1, group, {"assignor": "range"}, time_ms=NOW))
        assert rig.partition.groups[group].configs == {"assignor": "range"}


def test_largest_expiry_fits_a_command():
    command = g.ExpireOffsets(1, 0, NOW, NOW, groups=[bytes(limits.MAX_GROUP_ID)] * MAX_GROUPS_PER_COMMAND)
    assert len(encode_command(command)) <= limits.MAX_COMMAND_BYTES
