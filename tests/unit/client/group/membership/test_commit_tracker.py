"""Commits never pass an unfinished record. Checked against a simple model."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.records import ConsumerRecord


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(st.lists(st.integers(1, 5), min_size=1, max_size=40), st.randoms(use_true_random=False))
def test_commits_never_pass_an_unfinished_record(gaps: list[int], random: object) -> None:
    """Offsets have holes (compaction); records are finished in any order, between others that are added."""
    offsets = [sum(gaps[: i + 1]) for i in range(len(gaps))]
    tracker, added, finished = CommitTracker(), 0, set()
    while len(finished) < len(offsets):
        open_ = [o for o in offsets[:added] if o not in finished]
        if added < len(offsets) and (not open_ or random.random() < 0.5):  # type: ignore[attr-defined]
            tracker.added(offsets[added])
            added += 1
        else:
            done = random.choice(open_)  # type: ignore[attr-defined]
            finished.add(done)
            tracker.finished(done, done * 10)
        whole = [o for i, o in enumerate(offsets[:added]) if all(p in finished for p in offsets[: i + 1])]
        assert tracker.committable == (whole[-1] + 1 if whole else None)
        assert tracker.leader_epoch == (whole[-1] * 10 if whole else -1)
        assert len(tracker) == added - len(whole)
        assert tracker.oldest == next((o for o in offsets[:added] if o not in finished and o not in whole), None)
    assert len(tracker) == 0
    assert tracker.last == offsets[-1]


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(st.integers(0, 3), min_size=1, max_size=12))
def test_finishing_records_together_is_like_finishing_each(turns: list[int]) -> None:
    records = [ConsumerRecord("t", 0, 2 * n, 0, None, None, (), n) for n in range(len(turns))]
    together, each = trackers = CommitTracker(), CommitTracker()
    for tracker in trackers:
        tracker.added(*[record.offset for record in records])
    for turn in sorted(set(turns)):
        together.finished_all(chosen := [record for n, record in enumerate(records) if turns[n] == turn])
        for record in chosen:
            each.finished(record.offset, record.leader_epoch)
        assert len({(t.committable, t.leader_epoch, t.oldest, len(t)) for t in trackers}) == 1


def test_an_unfinished_record_holds_back_the_rest() -> None:
    tracker = CommitTracker()
    for offset in range(100):
        tracker.added(offset)
    for offset in range(100):
        if offset != 7:
            tracker.finished(offset, 1)
    assert (tracker.committable, tracker.oldest, len(tracker)) == (7, 7, 93)
    for wrong in (99, 5):
        with pytest.raises(ValueError, match="is not greater than"):
            tracker.added(wrong)
