"""Which offsets and groups the coordinator lists as expired (O4)."""

import pytest

from flyq.groups.expiry import UNUSED_GROUP_MS, expired
from flyq.metadata.image.group_image import GroupState, MemberState, OffsetEntry, OffsetsPartition
from flyq.metadata.image.persistent_map import PersistentMap

NOW = 10**10


def commands(group, **limits):
    return list(expired(OffsetsPartition(0, 1, 1, groups=PersistentMap([(b"g", group)])), NOW, **limits))


def test_a_group_with_members_forgets_a_deleted_topic_but_keeps_its_old_offsets():
    group = GroupState(
        members=PersistentMap([(b"m", MemberState(b"m", 1, {}, ("kept",), 1, 1))]),
        offsets=PersistentMap([((4, 0), OffsetEntry(5, 1, b"", 1, b"m", 1, 1, 0))]),
        deleted_topics=PersistentMap([("deleted", (7, 1))]),
    )
    assert [command.entries for command in commands(group)] == [[(b"g", 7, 0)]]


@pytest.mark.parametrize(
    ("unused_ms", "limits", "is_removed"),
    [(UNUSED_GROUP_MS, {}, False), (UNUSED_GROUP_MS + 1, {}, True), (1001, {"retention_ms": 1000}, True)],
)
def test_an_unused_group_is_removed_after_the_shorter_of_two_limits(unused_ms, limits, is_removed):
    found = commands(GroupState(emptied_ms=NOW - unused_ms), **limits)
    assert [command.groups for command in found] == ([[b"g"]] if is_removed else [])
