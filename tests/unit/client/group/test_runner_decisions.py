"""Single decisions of the runners, in states that a run reaches only for a moment or in a race."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

import flyq
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.run.batch_runner import BatchRunner
from flyq.client.group.run.item import QUEUED, WAITING, Item
from flyq.client.group.run.runner import _RECHECK_SECONDS, Runner
from flyq.client.group.run.scheduler import KeyedScheduler
from flyq.client.handler_batches import batch_of, records_of
from flyq.client.handlers.control import MAX_DELAY_MS
from flyq.client.handlers.failure import describe
from flyq.client.handlers.outages import JobOutages, Outage
from flyq.client.queue.locked_jobs import PREFETCH_SECONDS
from flyq.client.queue.runner import JobRunner

RECORDS = [flyq.ConsumerRecord("t", 0, offset, 0, None, b"") for offset in range(3)]
FAILURE = describe(KeyError())


def runner_with(kind, **attributes):
    """Return a runner that has only these private attributes."""
    runner = object.__new__(kind)
    vars(runner).update({f"_{name}": value for name, value in attributes.items()})
    return runner


def item_of(records, *, is_stale=False):
    owned = AssignedPartition((1, 0), 0)
    owned.tracker = CommitTracker()
    owned.tracker.added(*[record.offset for record in records])
    owned.highest_started = records[-1].offset
    return Item(owned, CommitTracker() if is_stale else owned.tracker, batch_of(records))


# -- batches -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("count", "wait_seconds", "is_scheduled"), [(3, 1, True), (2, 0, True), (2, 1, False)])
def test_only_a_list_that_is_not_full_waits(count, wait_seconds, is_scheduled):
    runner = runner_with(BatchRunner, size=3, wait_seconds=wait_seconds, open={}, waiting={}, loop=Mock())
    runner._scheduler = KeyedScheduler(1)
    runner._order_key = lambda _: "key"
    item = item_of(RECORDS)
    assert runner._add_to_batch(item.owned, item.tracker, RECORDS[:count], is_single=False) == count
    assert (runner._scheduler.waiting, runner._loop.call_later.called) == (is_scheduled, not is_scheduled)


@pytest.mark.parametrize(("slots", "partitions"), [(3, 5), (5, 3)])
def test_the_limit_has_two_lists_for_each_call_that_can_run(slots, partitions):
    runner = runner_with(BatchRunner, size=100, least_outstanding=10, waiting={}, session=Mock())
    runner._settings = SimpleNamespace(slots=slots)
    runner._session.assignments.by_key = range(partitions)
    runner._update_max_outstanding()
    assert runner._max_outstanding == 600


@pytest.mark.parametrize("is_stale", [False, True])
def test_a_waiting_list_is_unstarted_unless_it_is_stale(monkeypatch, is_stale):
    monkeypatch.setattr(Runner, "_unstarted_offsets", lambda *_: ())
    item = item_of(RECORDS, is_stale=is_stale)
    offsets = runner_with(BatchRunner, waiting={item: None})._unstarted_offsets(item.owned)
    assert list(offsets) == ([] if is_stale else [0])


@pytest.mark.parametrize(
    ("count", "is_stale", "is_supervised", "option"),
    [(3, False, True, "--batch-size"), (3, False, False, "batch_size"), (3, True, True, None), (1, False, True, None)],
)
def test_only_a_current_list_is_marked_as_hung(monkeypatch, caplog, count, is_stale, is_supervised, option):
    monkeypatch.setattr(Runner, "_continue_without", Mock())
    item = item_of(RECORDS[:count], is_stale=is_stale)
    runner = runner_with(BatchRunner, is_supervised=is_supervised, settings=Mock())
    runner._continue_without(SimpleNamespace(record=item.record, item=item), FAILURE)
    assert item.owned.unbatched_until == (2 if option else -1)
    assert (f"lower {option} or" in caplog.text) == bool(option)


@pytest.mark.parametrize("count", [1, 3])
def test_refused_output_ends_the_attempts_only_of_a_list(monkeypatch, count):
    monkeypatch.setattr(Runner, "_retry_delay", lambda _, record, attempt, failure: failure.is_retriable)
    failure = FAILURE._replace(is_refusal=True, is_retriable=True)
    assert runner_with(BatchRunner)._retry_delay(batch_of(RECORDS[:count]), 1, failure) == (count == 1)


@pytest.mark.parametrize("is_stale", [False, True])
async def test_the_parts_of_a_split_list_have_not_started(is_stale):
    item = item_of(RECORDS, is_stale=is_stale)
    runner = runner_with(BatchRunner, report_retry=Mock(), scheduler=Mock(), order_key=Mock())
    await runner._after_last_attempt(item, FAILURE)
    assert [records_of(part.record) for part in runner._scheduler.add_next.call_args[0][1]] == [[r] for r in RECORDS]
    assert item.owned.highest_started == (2 if is_stale else -1)


# -- retries and outages in a group --------------------------------------------------------------------------


def test_outages_have_their_own_backoff_and_a_decoder_uses_its_attempts_first():
    settings = SimpleNamespace(retry=flyq.Retry(), dead_letter_topic="dead")
    runner = runner_with(Runner, settings=settings, pause_after=lambda step, _: step, report_outage=Mock())
    item = item_of(RECORDS)
    assert runner._outage_delay(item, FAILURE._replace(is_decoder_outage=True, is_retriable=True)) is None
    assert [runner._outage_delay(item, FAILURE._replace(is_declared_outage=True)) for _ in range(3)] == [1, 2, 3]


@pytest.mark.parametrize("is_outage", [False, True])
@pytest.mark.parametrize(
    ("has_room", "limit", "state"), [(True, None, WAITING), (False, None, QUEUED), (True, 1, QUEUED)]
)
async def test_a_backoff_keeps_its_slot_and_ends_at_a_revocation_only_in_an_outage(is_outage, has_room, limit, state):
    runner = Mock(_rate_limit=limit, _wait_unless_withheld=AsyncMock(), _wait_unless_revoked=AsyncMock())
    runner._has_room.return_value = has_room
    assert await Runner._wait_for_retry(runner, item_of(RECORDS), 1, is_requested=False, is_outage=is_outage) is state
    assert (runner._wait_unless_revoked.called, runner._wait_unless_withheld.called) == (is_outage, not is_outage)
    assert not runner._release.called


def test_a_partition_that_cannot_be_paused_is_not_parked():
    runner = Mock(_outstanding=lambda: 1)
    runner._waiting_partitions = Mock(parked=set(), limit=lambda _: 1, choose_to_park=lambda _: ["revoked"])
    runner._session.set_paused.return_value = False
    Runner._park_waiting(runner)
    assert not runner._waiting_partitions.parked


@pytest.mark.parametrize(("count", "has_room", "is_full"), [(1, False, True), (0, False, False), (1, True, False)])
def test_outages_fill_a_run_only_if_they_leave_no_room(count, has_room, is_full):
    items = {WAITING: [SimpleNamespace(outage=Outage(1))] * count}
    runner = runner_with(Runner, items=items, running=[], scheduler=SimpleNamespace(has_room=has_room))
    assert runner._is_full_of_outages() is is_full


def test_one_record_without_an_outage_will_make_room():
    items, running = {WAITING: [SimpleNamespace(outage=Outage(1))]}, [SimpleNamespace(outage=None)]
    runner = runner_with(Runner, items=items, running=running, scheduler=SimpleNamespace(has_room=False))
    assert not runner._is_full_of_outages()


@pytest.mark.parametrize("has_rebalance", [False, True])
@pytest.mark.parametrize(
    ("revoked", "running", "is_drained", "is_given_up"),
    [(True, 0, False, True), (False, 0, False, False), (True, 1, False, False), (True, 0, True, False)],
)
def test_only_an_idle_revoked_partition_is_given_up(has_rebalance, revoked, running, is_drained, is_given_up):
    owned = SimpleNamespace(revoked=revoked, running_count=running, is_drained=is_drained, highest_started=5)
    session = Mock(assignments=Mock(by_key={0: owned}), rebalance=Mock() if has_rebalance else None)
    runner_with(Runner, session=session)._give_up_idle_revoked()
    assert owned.highest_started == (-1 if is_given_up else 5)


# -- rate limits ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("waiting", "delay", "timers"), [(0, 1, []), (1, 1, [_RECHECK_SECONDS]), (1, 0.01, [0.01])])
def test_a_limited_group_looks_again_soon_while_records_wait(waiting, delay, timers):
    started = []
    runner = Mock(_scheduler=Mock(waiting=waiting), _dispatch_later=started.append)
    assert not Runner._check_rate_limit(runner, Mock(delay=lambda _: delay))
    assert started == timers


@pytest.mark.parametrize(
    ("delay", "timer", "is_stopping", "timers"),
    [
        (0, None, False, []),
        (1, None, False, [1 - PREFETCH_SECONDS]),
        (PREFETCH_SECONDS, None, False, [PREFETCH_SECONDS]),
        (1, "pending", False, []),
        (1, None, True, []),
    ],
)
def test_a_limited_worker_wakes_to_fetch_a_job_and_again_to_start_it(delay, timer, is_stopping, timers):
    runner = runner_with(JobRunner, rate_timer=timer, stopping=asyncio.Event(), loop=Mock())
    if is_stopping:
        runner._stopping.set()
    assert runner._available(Mock(delay=lambda _: delay, available=lambda _: 3)) == (0 if delay else 3)
    assert [call[0][0] for call in runner._loop.call_later.call_args_list] == timers


# -- outages in a queue --------------------------------------------------------------------------------------


def job_runner(retry):
    settings = SimpleNamespace(retry=retry, dead_letter_topic=None)
    return runner_with(JobRunner, settings=settings, outages=JobOutages(), jobs=Mock(), report_outage=Mock())


def test_the_outage_of_a_job_is_forgotten_after_its_last_attempt():
    runner = job_runner(flyq.Retry(max_outage="0s"))
    assert not runner._wait_for_outage(Mock(), FAILURE._replace(is_declared_outage=True, delay=1))
    assert not runner._outages._outages


def test_a_job_waits_at_most_the_longest_delay():
    runner = job_runner(flyq.Retry())
    assert runner._wait_for_outage(Mock(), FAILURE._replace(is_declared_outage=True, delay=MAX_DELAY_MS))
    assert runner._jobs.finish.call_args[0][2] == MAX_DELAY_MS
