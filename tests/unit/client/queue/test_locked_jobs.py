"""The worker's decisions (Q6, Q13), and the ranges that it acknowledges."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flyq import ConsumerRecord
from flyq.client.handlers.rate_limit import Rate, RateLimit
from flyq.client.queue.acknowledger import MAX_JOBS_PER_REQUEST
from flyq.client.queue.job import MAX_DELAY_MS
from flyq.client.queue.locked_jobs import LockedJob, LockedJobs, Outcome
from flyq.client.queue.ranges import merge, split_refused
from flyq.model.limits import MAX_METADATA
from flyq.model.messages.share import ACCEPT, RELEASE, RETURN, START, AcknowledgedPartition, ShareAcknowledgeRequest
from flyq.protocol.codec import encode_message


def job(offset: int, count: int = 1, token: int = 1, *, suspect: bool = False) -> LockedJob:
    return LockedJob(
        (1, 0), ConsumerRecord("t", 0, offset, 0, None, b""), count, token, suspect, suspect and count >= 5
    )


def holding(free: int, *received: LockedJob, attempts: int | None = 5) -> LockedJobs:
    jobs = LockedJobs(3600)
    jobs.start_reading(free, attempts)
    jobs.received(received, 0)
    return jobs


def returned(jobs: LockedJobs) -> list[int]:
    return [outcome.job.record.offset for outcome in jobs.take_outcomes() if outcome.action == RETURN]


def test_demand_is_free_handlers_plus_recent_jobs() -> None:
    jobs = holding(2, job(0))
    assert jobs.demand(0) == 1
    jobs.finish(Outcome(jobs.take(0), ACCEPT), 0)
    jobs.free += 1
    assert (jobs.demand(0.01), jobs.demand(0.06)) == (3, 2)


def test_a_job_behind_a_long_one_is_returned() -> None:
    jobs = holding(1, job(0), job(1))
    assert jobs.take(0) and not jobs.take(0)
    assert not jobs.return_unstarted(0.19)
    assert jobs.return_unstarted(0.21)
    assert returned(jobs) == [1]


def test_a_blocked_loop_fetches_nothing_but_a_slow_one_gets_a_job() -> None:
    jobs = holding(8, job(0))
    jobs.return_unstarted(0.3)
    assert (returned(jobs), jobs.demand(0.3)) == ([0], 0)
    assert (jobs.startable(), jobs.demand(1)) == (0, 8)
    jobs.received([job(0)], 1)
    assert jobs.take(1.3)


def test_no_job_starts_after_the_process_was_paused() -> None:
    jobs = holding(1, job(0))
    assert (jobs.take(60), returned(jobs)) == (None, [0])


def confirm(jobs: LockedJobs, now: float = 0) -> list[tuple[int, int]]:
    jobs.review_suspect(now)
    jobs.settled(outcomes := jobs.take_outcomes(), now)
    return [(outcome.job.record.offset, outcome.action) for outcome in outcomes]


def test_a_suspect_waits_until_its_start_and_the_previous_suspects_outcome_are_stored() -> None:
    jobs = holding(8, job(0, 4, suspect=True), job(1, 4, suspect=True))
    assert (jobs.take(0), confirm(jobs)) == (None, [(1, RETURN), (0, START)])
    jobs.finish(Outcome(jobs.take(0), ACCEPT), 0)
    jobs.received([job(2, 4, suspect=True)], 0)
    assert confirm(jobs) == [(0, ACCEPT), (2, RETURN)]
    jobs.received([job(3, 4, suspect=True)], 0)
    assert confirm(jobs) == [(3, START)]


def test_a_suspect_does_not_run_after_a_late_or_refused_start() -> None:
    jobs = holding(8, job(0, 5, suspect=True))
    jobs.review_suspect(0)
    jobs.settled(jobs.take_outcomes(), 60)
    assert (jobs.take(60), jobs.unsettled) == (None, 1)
    jobs.settled(jobs.take_outcomes(), 60, refused=True)
    assert (jobs.take(60), jobs.suspect, jobs.demand(60)) == (None, None, 8)


@pytest.mark.parametrize("attempts", [5, None])
def test_the_last_attempt_of_a_suspect_runs_alone(attempts: int | None) -> None:
    jobs = holding(8, job(0), attempts=attempts)
    earlier, suspect = jobs.take(0), job(2, 5, suspect=True)
    jobs.received([job(1), suspect], 0)
    assert (confirm(jobs), jobs.take(0), jobs.renewable()) == ([], None, [earlier, suspect])
    jobs.finish(Outcome(earlier, ACCEPT), 0)
    assert confirm(jobs) == [(0, ACCEPT), (2, START)]
    assert (jobs.take(0), jobs.take(0), jobs.demand(0)) == (suspect, None, 0)
    jobs.finish(Outcome(suspect, ACCEPT), 0)
    assert not jobs.take(0)
    confirm(jobs)
    assert jobs.take(0)


def test_an_unsettled_last_attempt_only_delays_other_partitions() -> None:
    jobs = holding(8, job(0, 5, suspect=True))
    confirm(jobs)
    suspect = jobs.take(0)
    assert [jobs.review_suspect(now) or jobs.demand(now) for now in (0, 100)] == [0, 0], "it is still running"
    jobs.finish(Outcome(suspect, ACCEPT), 100)
    assert [jobs.review_suspect(now) or jobs.demand(now) for now in (100, 129)] == [0, 0]
    assert jobs.review_suspect(130) and jobs.demand(130)
    assert confirm(jobs, 131) == [(0, ACCEPT)] and jobs.suspect is None


def test_a_job_gets_three_deliveries_whatever_its_attempts() -> None:
    assert [holding(1, attempts=1).is_exhausted(job(0, count)) for count in (3, 4)] == [False, True]


def test_a_busy_worker_returns_a_suspect_later_each_time() -> None:
    jobs = holding(1, job(0))
    jobs.take(0)
    for arrival, deadline in ((0, 1), (1, 3), (3, 7)):
        jobs.received([job(1, 4, suspect=True)], arrival)
        assert (confirm(jobs, deadline - 0.1), confirm(jobs, deadline)) == ([], [(1, RETURN)])


def test_a_long_job_makes_others_wait_for_a_suspect_only_once() -> None:
    jobs = holding(8, job(0))
    long = jobs.take(0)
    for now in range(600):
        jobs.received([job(1, 5, suspect=True)], now)
        assert (jobs.demand(now), confirm(jobs, now + 1)) == (7 if now else 0, [(1, RETURN)])
    jobs.received([job(1, 5, suspect=True)], 600)
    jobs.finish(Outcome(long, ACCEPT), 600)
    assert (confirm(jobs, 600), jobs.demand(600)) == ([(0, ACCEPT), (1, START)], 0)


def test_a_worker_that_is_never_idle_runs_a_last_attempt_eventually() -> None:
    jobs, held_back = holding(64), 0
    for now in range(1_000):
        for running in [each for each in jobs.running if now - each.since >= 20]:
            jobs.finish(Outcome(running, ACCEPT), now)
            jobs.free += 1
        if (0, START) in confirm(jobs, now):
            break
        if now and jobs.suspect is None:
            jobs.received([job(0, 5, suspect=True)], now)
        if jobs.demand(now):
            jobs.received([job(now + 1)], now)
            assert jobs.take(now)
        else:
            held_back += 1
    assert jobs.take(now).suspect
    assert held_back <= 20 + now / 10


@pytest.mark.parametrize("action", [ACCEPT, RELEASE])
@pytest.mark.parametrize("count", [2, 6])
def test_a_running_job_that_is_delivered_again_stays_locked_without_running(action: int, count: int) -> None:
    jobs, repeat = holding(8, job(0)), job(0, count, token=2, suspect=count > 3)
    earlier = jobs.take(0)
    earlier.is_lost = True
    jobs.received([repeat], 40)
    assert (confirm(jobs, 40), jobs.take(40), jobs.renewable(), jobs.demand(40)) == ([], None, [repeat], 7)
    jobs.finish(Outcome(earlier, action), 50)
    assert jobs.renewable() == ([repeat] if action == ACCEPT else [])
    assert sorted(confirm(jobs, 50) + confirm(jobs, 50)) == [(0, action), (0, RETURN)]
    jobs.received([job(0, 2, token=3)], 50)
    assert jobs.take(50)


def test_an_overdue_job_does_not_keep_its_next_delivery() -> None:
    jobs = holding(8, job(0))
    jobs.take(0)
    jobs.received([job(0, 2, token=2)], 40)
    assert jobs.newly_overdue(3600)
    assert (returned(jobs), jobs.renewable()) == ([0], [])


def test_a_long_job_causes_no_prefetch() -> None:
    jobs = holding(1, job(0))
    jobs.finish(Outcome(jobs.take(0), ACCEPT), 1)
    jobs.free += 1
    assert jobs.demand(1) == 1


def test_a_suspect_only_delays_a_loop_that_collects_jobs() -> None:
    jobs = holding(8, job(0, 5, suspect=True), attempts=None)
    confirm(jobs)
    jobs.take(0)
    assert (jobs.review_suspect(29), jobs.demand(29), jobs.review_suspect(30), jobs.demand(30)) == (False, 0, True, 7)


def test_a_lock_is_renewed_until_the_job_timeout() -> None:
    jobs = holding(1, job(0))
    running = jobs.take(0)
    assert (jobs.newly_overdue(3599), jobs.renewable()) == ([], [running])
    assert (jobs.newly_overdue(3600), jobs.newly_overdue(3601), jobs.renewable()) == ([running], [], [])


def test_a_stopped_worker_returns_late_arrivals() -> None:
    jobs = holding(8, job(0))
    jobs.stop_reading()
    jobs.received([job(1)], 0)
    assert (returned(jobs), jobs.demand(0), jobs.unsettled) == ([0, 1], 0, 2)


@pytest.mark.slow
@given(
    st.dictionaries(st.tuples(st.integers(0, 9), st.integers(1, 2)), st.tuples(st.integers(1, 2), st.integers(0, 1)))
)
def test_ranges_cover_exactly_their_outcomes(wanted: dict[tuple[int, int], tuple[int, int]]) -> None:
    outcomes = [Outcome(job(offset, token=token), *fields) for (offset, token), fields in wanted.items()]
    ranges = merge(outcomes)
    covered = [((n, r.token), (r.action, r.delay_ms)) for r in ranges for n in range(r.first, r.last + 1)]
    assert sorted(covered) == sorted(wanted.items())
    _, lost = split_refused(outcomes, [(r.first, r.last, r.token) for r in ranges if r.action == RELEASE])
    assert lost == [outcome for outcome in outcomes if outcome.action == RELEASE]


def test_the_largest_request_fits() -> None:
    partition = AcknowledgedPartition(2**62, 2**30, merge([Outcome(job(2**62, token=2**62), RELEASE, MAX_DELAY_MS)]))
    assert len(encode_message(ShareAcknowledgeRequest(bytes(255), [partition] * MAX_JOBS_PER_REQUEST))) < MAX_METADATA


def test_a_rate_limit_leaves_jobs_in_the_queue_until_they_may_start() -> None:
    jobs = LockedJobs(3600)
    jobs.start_reading(64, 5, RateLimit(Rate(1, 1)))
    assert jobs.demand(0) == 1
    jobs.received([job(0), job(1)], 0)
    first = jobs.take(0)
    assert first and not jobs.take(0) and not jobs.take_after(first, 0)
    assert jobs.return_unstarted(0.21) and returned(jobs) == [1]
    jobs.startable()
    assert (jobs.demand(0.5), jobs.demand(0.98)) == (0, 1)


def test_a_high_rate_limit_fetches_no_more_jobs_than_the_handlers_can_start() -> None:
    jobs = LockedJobs(3600)
    jobs.start_reading(2, 5, RateLimit(Rate(1000, 1)))
    assert jobs.demand(0) == 2


def test_a_suspect_is_announced_only_once_the_rate_limit_lets_it_start() -> None:
    jobs = LockedJobs(3600)
    jobs.start_reading(64, 5, RateLimit(Rate(2, 1)))
    jobs.received([job(0)], 0)
    assert jobs.take(0)
    jobs.received([job(1, 2, suspect=True)], 0)
    jobs.review_suspect(0.1)
    assert not jobs.take_outcomes()
    jobs.review_suspect(0.6)
    assert [outcome.action for outcome in jobs.take_outcomes()] == [START]
