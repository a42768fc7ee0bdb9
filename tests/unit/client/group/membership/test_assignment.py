"""Tracking of the returned, processed and committable offsets of assigned partitions."""

from __future__ import annotations

from flyq.client.consumer.fetch_state import PartitionState
from flyq.client.group.membership.assignment import AssignedPartition, AssignmentState
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.records import OffsetAndMetadata
from flyq.model.ids import TopicPartition

T0 = TopicPartition("t", 0)


def placed(committed: int | None = None, position: int = -1) -> tuple[AssignmentState, AssignedPartition]:
    assignments, owned = AssignmentState(), AssignedPartition((7, 0), 1)
    assignments.add(owned)
    owned.start_from_committed(None if committed is None else OffsetAndMetadata(committed), 0)
    state = PartitionState(T0, 7)
    state.move(committed if committed is not None else position)
    assignments.attach(owned, T0, state)
    return assignments, owned


def mark_delivered(assignments: AssignmentState, owned: AssignedPartition, first: int, behind: int) -> None:
    owned.mark_delivered(first, behind, 3)
    assignments.processing[owned] = None


def test_records_count_as_processed_at_the_next_call() -> None:
    assignments, owned = placed(10)
    assert assignments.offsets_to_commit() == {}
    mark_delivered(assignments, owned, 10, 12)
    assert assignments.offsets_to_commit() == {}
    assert not owned.is_drained
    assert assignments.finish()
    assert not assignments.finish()
    assert assignments.offsets_to_commit() == {owned: OffsetAndMetadata(12, "", 3)}
    assert owned.is_drained
    owned.committed = owned.done
    assert assignments.offsets_to_commit() == {}


def test_the_start_position_is_committed_if_there_was_no_commit() -> None:
    assignments, owned = placed(None, 40)
    assert assignments.offsets_to_commit() == {owned: OffsetAndMetadata(40)}
    assignments, owned = placed(None, 40)
    assert owned.state is not None
    owned.state.position = 47
    assert assignments.offsets_to_commit() == {owned: OffsetAndMetadata(40)}, (
        "a call has taken records and not handed them out"
    )
    assignments, owned = placed(None)
    assert assignments.offsets_to_commit() == {}, "the position is still looked up"
    mark_delivered(assignments, owned, 40, 45)
    assert assignments.offsets_to_commit() == {owned: OffsetAndMetadata(40)}, "handed out before anybody looked"


def test_a_seek_overrides_records_in_progress() -> None:
    assignments, owned = placed(10)
    mark_delivered(assignments, owned, 10, 12)
    owned.record_seek(5)
    assignments.finish()
    assert assignments.offsets_to_commit() == {owned: OffsetAndMetadata(5)}


def test_the_handlers_of_run_are_tracked() -> None:
    assignments, owned = placed(10)
    owned.tracker = CommitTracker()
    for offset in (10, 11, 12):
        owned.tracker.added(offset)
    owned.running_count, owned.highest_started = 1, 11
    owned.tracker.finished(11, 4)
    assert assignments.offsets_to_commit() == {}
    owned.running_count = 0
    assert not owned.is_drained, "10 comes before 11, which is done"
    owned.tracker.finished(10, 4)
    assert owned.is_drained
    assert assignments.offsets_to_commit() == {owned: OffsetAndMetadata(12, "", 4)}


def test_a_partition_is_lost_with_records_in_progress() -> None:
    assignments, owned = placed(10)
    mark_delivered(assignments, owned, 10, 12)
    assert assignments.matching({(7, 0): 2}) == []
    assert assignments.matching({(7, 0): 1, (7, 1): 1}) == [owned]
    assignments.remove([owned], lost=True)
    assert owned.is_removed
    assert list(assignments.lost_uncommitted) == [T0]
    assert assignments.offsets_to_commit() == {}
    assert not assignments.processing
    again = AssignedPartition((7, 0), 2)
    assignments.add(again)
    assignments.remove([owned], lost=True)
    assert assignments.by_key == {(7, 0): again}, "a newer adoption stays"


def test_commits_carry_the_end_of_a_hung_list_until_they_pass_it() -> None:
    assignments, owned = placed(10)
    owned.tracker = CommitTracker()
    owned.tracker.added(10, 11, 12)
    owned.mark_hung(11)
    owned.mark_hung(10)
    assert owned.unbatched_until == 11
    for offset, unbatched_until in [(10, 11), (11, 11), (12, -1)]:
        commit = assignments.offsets_to_commit()[owned]
        successor = AssignedPartition((7, 0), 2)
        successor.start_from_committed(commit, 0)
        assert (successor.rewind_offset, successor.unbatched_until) == (offset, unbatched_until)
        owned.tracker.finished(offset, 0)
    assert commit.metadata == ""


def test_commits_do_not_carry_the_end_of_a_rejected_list() -> None:
    assignments, owned = placed(10)
    owned.tracker = CommitTracker()
    owned.tracker.added(10, 11)
    owned.unbatched_until = 11
    owned.tracker.finished(10, 0)
    assert assignments.offsets_to_commit()[owned].metadata == ""


def test_a_hung_list_does_not_shorten_a_rejected_one() -> None:
    owned = AssignedPartition((7, 0), 1)
    owned.unbatched_until = 20
    owned.mark_hung(11)
    assert owned.unbatched_until == 20


def test_other_metadata_unbatches_nothing() -> None:
    owned = AssignedPartition((7, 0), 1)
    for metadata in ("11", "flyq-unbatched-until=", "flyq-unbatched-until=11x"):
        owned.start_from_committed(OffsetAndMetadata(10, metadata), 0)
        assert owned.unbatched_until == -1


def test_a_partition_without_a_position_commits_nothing_for_a_list() -> None:
    assignments, owned = placed()
    owned.mark_hung(11)
    assert assignments.offsets_to_commit() == {}
