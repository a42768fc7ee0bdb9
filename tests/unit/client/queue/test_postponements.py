"""For how long a worker postpones a job."""

from math import inf

from flyq.client.handlers.failure import WaitLimit
from flyq.client.queue.postponements import Postponements

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000


def may_wait(postponements, job, now, due=0, expires=7 * DAY):
    return postponements.may_wait(job, WaitLimit(15 * MINUTE, due), expires, now, now)


def test_each_job_counts_from_its_first_postponement():
    worker = Postponements()
    assert may_wait(worker, "a", DAY)
    assert may_wait(worker, "a", DAY + 14 * MINUTE)
    assert may_wait(worker, "b", DAY + 15 * MINUTE)
    assert not may_wait(worker, "a", DAY + 15 * MINUTE)
    assert not may_wait(worker, "a", DAY + 16 * MINUTE)  # its next attempt does not wait again


def test_restarted_workers_give_up_halfway_to_the_end_of_retention():
    assert may_wait(Postponements(), "a", 3 * DAY)
    assert not may_wait(Postponements(), "a", 4 * DAY)
    assert may_wait(Postponements(), "a", 400 * DAY, expires=inf)


def test_a_delayed_job_counts_from_its_due_time():
    assert may_wait(Postponements(), "a", 6 * DAY, due=6 * DAY)
    assert may_wait(Postponements(), "a", 14 * MINUTE, expires=20 * MINUTE)


def test_a_due_time_in_the_future_does_not_extend_the_wait():
    worker = Postponements()
    assert may_wait(worker, "a", 0, due=400 * DAY)
    assert not may_wait(worker, "a", 15 * MINUTE, due=400 * DAY)


def test_a_backlog_beyond_the_capacity_ends_in_turns():
    worker = Postponements(capacity=1)
    assert may_wait(worker, "a", 0) and may_wait(worker, "b", 0)
    assert may_wait(worker, "b", 15 * MINUTE) and not may_wait(worker, "a", 15 * MINUTE)
    worker.forget("a")
    assert may_wait(worker, "b", 15 * MINUTE) and not may_wait(worker, "b", 30 * MINUTE)


def test_a_job_that_another_worker_finished_frees_its_room():
    worker = Postponements(capacity=1)
    assert may_wait(worker, "a", 0) and may_wait(worker, "b", 2 * HOUR)
    assert not may_wait(worker, "b", 2 * HOUR + 15 * MINUTE)
