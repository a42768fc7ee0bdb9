"""The arithmetic of deletion previews."""

from __future__ import annotations

import pytest

from flyq.cli.admin.deletion.estimate import Deletion, Estimate, add_readers
from flyq.model.messages.core import LogInfo, OffsetResult, SegmentInfo
from flyq.model.messages.offset import CommittedPartition, GroupInfo, MemberInfo, ShareState
from flyq.model.settings.retention_changes import Loss


def estimate(deletion: Deletion, at_cutoff: OffsetResult | None = None, log: LogInfo | None = None) -> Estimate:
    found = Estimate("t", 7, deletion)
    found.add_partition(0, range(100, 200), at_cutoff, log, 1000)
    return found


def group(offset: int, share: ShareState | None = None, name: bytes = b"g", topic_id: int = 7) -> GroupInfo:
    entry = CommittedPartition(topic_id=topic_id, partition=0, offset=offset, share=share)
    return GroupInfo(group=name, offsets=[entry], share=share is not None)


@pytest.mark.parametrize(
    ("reader", "text"),
    [
        (group(140), "group g (10)"),
        (group(0, name=b"a\n\x1b"), r"group a\x0a\x1b (50)"),
        (group(150), ""),
        (group(0, topic_id=8), ""),
        (group(100, ShareState(140, running=1, retrying=2)), "queue g (13)"),
        (group(100, ShareState(190, retrying=2)), "queue g (up to 2)"),
        (group(160, ShareState(190, retrying=2)), ""),
        (GroupInfo(group=b"g", members=[MemberInfo(b"m", topics=["t"])]), "group g (up to 50)"),
        (GroupInfo(group=b"g", members=[MemberInfo(b"m", assigned=[(7, 0)])]), "group g (up to 50)"),
    ],
)
def test_unread_offsets(reader: GroupInfo, text: str) -> None:
    found = estimate(Deletion(before={0: 150}))
    add_readers([found], [reader])
    assert list(found.lines())[1:] == ([f"t: not yet read by {text}"] if text else [])


def test_an_offline_partition_is_not_counted_as_empty() -> None:
    found = estimate(Deletion())
    found.unknown[1] = "no leader"
    add_readers([found], [group(200, name=b"a"), group(190, name=b"b")])
    assert list(found.lines()) == [
        "t: 100 of 100 offsets to delete in 1 partition(s)",
        "t: cannot count the records to delete in 1 partition(s): no leader",
        "t: not yet read by group b (10 in the counted partitions), group a (unknown)",
    ]


@pytest.mark.parametrize(("limit", "count"), [(0, 100), (500, 75), (1050, 25), (1100, 0)])
def test_a_size_limit_follows_the_segments(limit: int, count: int) -> None:
    segments = [SegmentInfo(base, base + 50, size, 0, 0, 0, "", True) for base, size in ((100, 100), (150, 1000))]
    log = LogInfo(log_start_offset=100, segments=segments)
    assert estimate(Deletion([Loss("", size=limit)]), log=log).count == count


@pytest.mark.parametrize("has_segments", [True, False])
@pytest.mark.parametrize(("limit", "count"), [(0, 100), (100, 90), (600, 40), (1000, 0)])
def test_a_size_limit_counts_uploaded_bytes_once(limit: int, count: int, has_segments: bool) -> None:
    segments = [SegmentInfo(base, base + 20, 200, 0, 0, 0, "", True) for base in (140, 160, 180) if has_segments]
    tiers = {"local_start_offset": 140, "remote_end_offset": 170, "remote_size": 700}
    log = LogInfo(log_start_offset=100, log_end_offset=200, size=600, segments=segments, **tiers)
    assert estimate(Deletion([Loss("", size=limit)]), log=log).count == count


def test_a_future_timestamp_does_not_hide_a_loss() -> None:
    found = estimate(Deletion([Loss("", 30)]), OffsetResult(offset=100, timestamp=10**15))
    assert "up to 100 of 100" in next(found.lines())


def test_an_offset_past_the_end_deletes_nothing() -> None:
    found = estimate(Deletion(before={0: 201}))
    assert not found.may_delete
    assert "will be refused" in next(found.lines())
