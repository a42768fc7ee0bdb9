"""Each transaction of an exactly-once run holds the output of exactly the records that its offsets cover."""

from __future__ import annotations

from math import inf
from random import Random

import pytest

from flyq.client.group.exactly_once.outputs import Limits, Output, Outputs, OutputTracker, RecordOutput
from flyq.client.group.membership.assignment import AssignedPartition, AssignmentState
from flyq.client.records import OffsetAndMetadata
from flyq.model.limits import MAX_COMMIT_ENTRIES


class Run:
    def __init__(self) -> None:
        self.assignments = AssignmentState()
        self.owned = AssignedPartition((1, 0), 1)
        self.owned.start_from_committed(OffsetAndMetadata(0), 1)
        self.assignments.add(self.owned)
        self.outputs = Outputs(self.assignments)

    def poll(self, offsets: range) -> OutputTracker:
        if not isinstance(self.owned.tracker, OutputTracker):
            self.owned.tracker = self.outputs.new_tracker(self.owned)
        self.owned.has_uncommitted = True
        self.owned.tracker.added(*offsets)
        return self.owned.tracker

    def finish(self, tracker: OutputTracker, offset: int) -> None:
        self.outputs.add(tracker, RecordOutput(offset, 0, (("out", None, None, None, None, offset),), 10))
        tracker.finished(offset, 0)

    def take(self, size: float = inf, step: float = inf) -> tuple[list[int | None], OffsetAndMetadata | None]:
        output = self.output = Output()
        while self.outputs.take(output, Limits(size, inf, inf), step):
            pass
        assert output.size <= max(size, 10) or not all(entry.in_order for entry in output.records[self.owned])
        assert output.records.keys() == ({self.owned} if output.sends else set())
        return [send[-1] for send in output.sends], output.offsets.get(self.owned)


@pytest.mark.parametrize("seed", range(30))
def test_output_and_offsets_agree_in_any_order_of_finishes_and_aborts(seed: int) -> None:
    random, run = Random(seed), Run()
    running: list[tuple[OutputTracker, int]] = []
    written: list[int | None] = []
    position = 0
    while len(written) < 100:
        if len(running) < 5:
            polled = range(position, position + random.randint(1, 8))
            tracker, position = run.poll(polled), polled.stop
            running += [(tracker, offset) for offset in polled]
        run.finish(*running.pop(random.randrange(min(4, len(running)))))
        if random.random() < 0.2:
            sends, offset = run.take(random.choice([0, 35, inf]), random.choice([10, 25, inf]))
            for _ in range(random.randint(0, min(3, len(running)))):  # handlers continue during the commit
                run.finish(*running.pop(0))
            if random.random() < 0.2:
                run.outputs.discard()
                rewound = run.owned.rewind()
                position = position if rewound is None else rewound
            elif random.random() < 0.2:
                run.outputs.put_back(run.output)
            elif offset is not None:
                run.outputs.committed(run.output)
                written += sends
                run.owned.mark_committed(offset, 1)
            assert run.owned.committed is not None and written == list(range(run.owned.committed.offset))


def test_the_output_of_a_lost_partition_is_dropped() -> None:
    run = Run()
    tracker = run.poll(range(3))
    run.finish(tracker, 0)
    run.finish(tracker, 2)
    run.assignments.remove([run.owned], lost=True)
    assert run.outputs.size == 20 and run.take() == ([], None) and run.outputs.size == 0


def test_a_seek_keeps_the_output_of_finished_records() -> None:
    run = Run()
    tracker = run.poll(range(3))
    run.finish(tracker, 0)
    run.finish(tracker, 2)
    run.owned.record_seek(50)
    assert run.take() == ([0, 2], OffsetAndMetadata(50))
    assert run.owned.rewind() == 0, "an abort also undoes the seek, which would skip those records"


def test_an_abort_after_a_seek_during_a_commit_commits_no_record_without_its_output() -> None:
    run = Run()
    tracker = run.poll(range(10))
    for offset in range(10):
        run.finish(tracker, offset)
    _, in_flight = run.take()
    assert in_flight is not None
    run.owned.record_seek(0)
    run.finish(run.poll(range(3)), 0)
    run.owned.mark_committed(in_flight, 2)
    run.outputs.discard()
    assert run.owned.rewind() == 10
    assert run.take() == ([], None)


def test_a_seek_is_committed_no_earlier_than_the_output_before_it() -> None:
    run = Run()
    tracker = run.poll(range(5))
    for offset in (0, 1, 3, 4):
        run.finish(tracker, offset)
    run.owned.record_seek(50)
    assert run.take(size=0) == ([0], OffsetAndMetadata(1, "", 0))
    assert run.take(size=0) == ([1], OffsetAndMetadata(2, "", 0))
    assert run.take(size=0) == ([3, 4], OffsetAndMetadata(50)), "no offset lies between these two"


def partitions(count: int, records: int, *, has_output: bool = True) -> tuple[Outputs, list[AssignedPartition]]:
    """Return the outputs of `count` partitions with `records` finished records each."""
    assignments = AssignmentState()
    outputs, assigned = Outputs(assignments), [AssignedPartition((1, n), 1) for n in range(count)]
    for owned in assigned:
        owned.start_from_committed(OffsetAndMetadata(0), 1)
        assignments.add(owned)
        tracker = owned.tracker = outputs.new_tracker(owned)
        tracker.added(*range(records))
        for offset in range(records):
            if has_output:
                outputs.add(tracker, RecordOutput(offset, 0, (("out", None, None, None, None, offset),), 10))
            tracker.finished(offset, 0)
    return outputs, assigned


def commit(outputs: Outputs, size: float = inf, sends: float = inf) -> Output:
    output = Output()
    outputs.take(output, Limits(size, inf, sends), inf)
    for owned, offset in output.offsets.items():
        owned.mark_committed(offset, 1)
    outputs.committed(output)
    return output


@pytest.mark.slow
@pytest.mark.parametrize("has_output", [True, False])
def test_more_partitions_than_a_transaction_has_offsets(has_output: bool) -> None:
    outputs, assigned = partitions(MAX_COMMIT_ENTRIES + 7, 1, has_output=has_output)
    first, second = commit(outputs), commit(outputs)
    assert (len(first.offsets), first.is_full) == (MAX_COMMIT_ENTRIES, True)
    assert (len(second.offsets), second.is_full) == (7, False)
    assert first.offsets.keys() | second.offsets.keys() == set(assigned)
    assert second.records.keys() == (second.offsets.keys() if has_output else set())


def test_partitions_take_turns_and_revoked_ones_go_first() -> None:
    outputs, (a, b, c) = partitions(3, 10)
    assert [list(commit(outputs, size=20).offsets) for _ in range(4)] == [[a], [b], [c], [a]]
    c.revoke()
    assert list(commit(outputs, sends=3).offsets.items()) == [(c, OffsetAndMetadata(5, "", 0))]


def test_a_transaction_that_ends_with_a_batch_commits_all_of_its_records() -> None:
    run = Run()
    tracker = run.poll(range(4))
    run.outputs.add(tracker, RecordOutput(0, 0, (("out", None, None, None, None, 0),), 10, batch_end=2))
    for offset in range(3):
        tracker.finished(offset, 0)
    run.finish(tracker, 3)
    assert run.take(size=10) == ([0], OffsetAndMetadata(3, "", 0))
