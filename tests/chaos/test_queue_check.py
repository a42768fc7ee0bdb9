"""The queue checker reports each violation, and accepts what at-least-once delivery allows."""

import pytest

from tests.chaos.queues.check import Event, History, check, check_ticks
from tests.chaos.queues.worker import Journal, read_journal


def event(kind, job, at):
    return Event(kind, job, 0, "abc".index(job), at, "worker")


# Job a is accepted explicitly, b is finished by `run`, and c is a dead letter.
EVENTS = [
    *(event("delivered", job, 1) for job in "abc"),
    *(event("finished", job, 2) for job in "ab"),
    event("confirmed", "a", 3),
]
VALID = History(["a", "b", "c"], EVENTS, ["c"], [(5, {0: 2}), (9, {0: 3})], {0: 3, 1: 0})


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({}, []),
        ({"acknowledged": ["a"], "dead_letters": []}, []),
        ({"dead_letters": ["b", "c", "c"]}, []),
        ({"dead_letters": []}, ["lost-job"]),
        ({"acknowledged": ["never delivered"]}, ["lost-job"]),
        ({"offsets": [(5, {0: 2})]}, ["stuck-queue"]),
        ({"events": [*EVENTS, event("early", "a", 1)]}, ["early-job"]),
        ({"offsets": []}, ["stuck-queue"]),
        ({"ends": {0: 3, 1: 1}}, ["stuck-queue"]),
    ],
)
def test_every_acknowledged_job_must_end(changes, found):
    assert [*check(VALID._replace(**changes))] == found


@pytest.mark.parametrize(("job", "confirmed_at"), [("a", 3), ("b", 5), ("c", 9)])
def test_a_job_may_repeat_only_until_its_first_confirmation(job, confirmed_at):
    def anomalies(at):
        return [*check(VALID._replace(events=[*EVENTS, event("delivered", job, at), event("confirmed", job, 20)]))]

    assert anomalies(confirmed_at - 0.5) == []
    assert anomalies(confirmed_at + 0.5) == ["repeated-job"]


def test_an_offset_that_moves_back_does_not_withdraw_a_confirmation():
    offsets = [(5, {0: 2}), (6, {0: 0}), (9, {0: 3})]
    assert [*check(VALID._replace(events=[*EVENTS, event("delivered", "b", 7)], offsets=offsets))] == ["repeated-job"]


@pytest.mark.parametrize(
    ("ticks", "found"),
    [
        ([(10, 11), (20, 45), (50, 50)], []),
        ([(40, 41), (40, 45), (50, 50)], ["repeated-tick"]),
        ([(30, 39), (50, 50)], ["lost-tick"]),
        ([(30, 31), (40, 41)], ["stuck-schedule"]),
        ([], ["stuck-schedule"]),
    ],
)
def test_every_tick_has_one_job_unless_it_was_missed(ticks, found):
    assert [*check_ticks(ticks, 10, 45)] == found


def test_a_journal_omits_a_partly_written_event(tmp_path):
    path = tmp_path / "worker.jsonl"
    path.touch()
    Journal(path).add("finished", b"b", 0, 1, 2.0)
    path.write_text(path.read_text() + '["conf')
    assert read_journal(path) == [event("finished", "b", 2)]
