"""What runs record about Kafka, and where groups start if it is lost."""

import pytest

from flyq.kafka_import.lost_plan import list_missing, plan_starts, plan_writes
from flyq.kafka_import.plan import Action, TopicCopy
from flyq.kafka_import.report import Report
from flyq.kafka_import.seen import Observation
from flyq.kafka_import.source.cluster import Leader
from flyq.kafka_import.source.groups import SourceGroup, SourceOffset
from flyq.kafka_import.source.logs import SourceLog
from flyq.kafka_import.state import TopicState
from flyq.model.errors import GroupHasMembers, NotAuthorized
from flyq.model.ids import TopicPartition
from flyq.model.messages.backup import ExportedGroup, ExportedOffset
from flyq.model.messages.core import NewTopic

TP = TopicPartition("t", 0)
PENDING = SourceOffset(-1, pending=True)


def copy_of(kafka=(10, 90, 90), **configs):
    """The copy has the offsets from 10 to before 50."""
    topic = TopicCopy(NewTopic("t", 1, configs=configs), "", Action.CONTINUE, TopicState("t", 0), None, {})
    [copy] = topic.partitions
    copy.start, copy.end, copy.kafka = 10, 50, SourceLog(Leader(1, 1), *kafka)
    return topic


def run(topic, entry, *, completes=True, share=False):
    group = SourceGroup("g", share)
    if isinstance(entry, Exception):
        group.error = entry
    else:
        group.offsets[TP] = entry if isinstance(entry, SourceOffset) else SourceOffset(entry, f"at {entry}")
    for copied in (False, True)[: 1 + completes]:
        Observation("kafka", 0, [group]).record([topic], copied=copied)


def in_flyq(offset, *, name=b"g", members=0, initial=False):
    return [ExportedGroup(name, members, {}, [ExportedOffset(0, 0, offset, initial=initial)])]


@pytest.mark.parametrize(
    ("complete", "interrupted", "expected"),
    [
        ([20, 30], [], (30, "at 30")),
        ([], [30], (10, "")),
        ([20], [30], (20, "at 20")),
        ([30], [20, 40], (20, "at 20")),
        ([80], [], (50, "")),
        ([5], [], (10, "")),
        ([20, PENDING], [], (20, "at 20")),
        ([PENDING], [], (10, "")),
        ([20, NotAuthorized("no")], [], (20, "at 20")),
    ],
)
def test_a_group_starts_within_the_copy_and_before_the_last_complete_one(complete, interrupted, expected):
    topic = copy_of()
    for entry in complete:
        run(topic, entry)
    for entry in interrupted:
        run(topic, entry, completes=False)
    [start] = plan_starts([topic], [], {"g"}, ["g"])
    assert (start.offset, start.metadata) == expected


def test_what_was_seen_outlives_a_new_copy():
    run(topic := copy_of(), 30)
    topic.begin(1)
    assert [(start.kafka_offset, start.offset) for start in plan_starts([topic], [], {"g"}, [])] == [(30, 0)]


def test_offsets_in_flyq_are_never_raised_within_the_copy():
    def starts(existing, selected=("g",)):
        return [(start.offset, start.is_stored) for start in plan_starts([topic], existing, selected, [])]

    run(topic := copy_of(), 30)
    assert starts(in_flyq(20)) == [(20, True)]
    assert starts(in_flyq(40)) == starts(in_flyq(0, initial=True)) == [(30, False)]
    assert starts(in_flyq(80), selected=()) == [(50, False)]
    assert starts(in_flyq(80, name=b"\xff"), selected=()) == []
    topic.state.final_ends = [50]  # an interrupted --finish has verified its offsets
    assert starts(in_flyq(40)) == [(40, True)]


def test_a_share_group_repeats_its_jobs_and_members_in_flyq_prevent_a_write():
    run(topic := copy_of(), SourceOffset(30, lag=0), share=True)
    starts, report = plan_starts([topic], [], {"g"}, []), Report()
    [(group, plan)] = plan_writes(starts, [topic], [], None, report)
    assert (group.share, [reset.offset for reset in plan.resets]) == (True, [30])
    assert "from offset 30 to 49 run again" in plan.omissions[0].reason
    assert not plan_writes(starts, [topic], in_flyq(0, members=1), None, report)
    assert type(report.problems["group g"]) is GroupHasMembers


@pytest.mark.parametrize(
    ("kafka", "expected"),
    [
        ((10, 50, 50), []),
        ((10, 40, 45), []),
        ((60, 70, 80), [("records", "offsets 60 to 69"), ("transaction", "offsets 70 to 79")]),
        ((10, 40, 80), [("transaction", "offsets 50 to 79")]),
    ],
)
def test_missing_records(kafka, expected):
    run(topic := copy_of(kafka), 30)
    *missing, unknown = list_missing(topic)
    assert [(omission.kind, omission.reason[:16]) for omission in missing] == expected
    assert "after 1970-01-01" in unknown.reason


def test_a_compacted_copy_of_an_earlier_release():
    topic = copy_of(**{"cleanup.policy": "compact"})
    topic.state.mixed_replicas = True
    assert [omission.kind for omission in list_missing(topic)] == ["records", "unknown", "tombstones", "keys"]
