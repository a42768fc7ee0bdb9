"""The rules of share groups, on the metadata state machine."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from flyq.groups.expiry import expired
from flyq.groups.share.lease import DeliveryLease
from flyq.metadata.commands.commands import CreateTopic
from flyq.metadata.commands.group_commands import OffsetReset, RemoveMember, ResetOffsets, SetGroup
from flyq.metadata.image.group_configs import checked_group_configs
from flyq.model import cbor, errors
from flyq.model.limits import MAX_SHARE_STATE_BYTES, MAX_UNFINISHED_RECORDS
from flyq.model.messages.offset import ShareState
from flyq.model.messages.share import REJECT, RELEASE, RENEW, RETURN, START, Acknowledgement, SessionLocks
from flyq.model.queues.share_runs import MAX_DELIVERY_COUNT, Run, RunState, decode_runs, encode_runs
from flyq.model.reports.group_lag import backlog
from tests.support.groups.share_leader import GROUP, KEY, WORKER, Log, World, ranges


@pytest.fixture
def world():
    return World()


def test_an_accept_and_its_repetition_wait_for_a_known_outcome(world):
    jobs = world.fetch(3)
    world.acknowledge(jobs)
    delayed = world.leader.take_command(world.moment)
    world.leader.command_done(None, world.now)
    assert world.acknowledge(jobs) == world.leader.take_settled() == []
    world.fetch(1)
    world.store()
    assert [error for _, error in world.leader.take_settled()] == [None, None]
    assert (world.apply(delayed), world.store().next) == ([0], 4)


def test_a_whole_batch_ends_at_the_limits_of_locks_and_of_unfinished_records(world):
    def fetch():
        return world.fetch(10, whole_batches=True)

    jobs = fetch()
    assert ranges(jobs) == [(0, 1999, 1)] and not fetch()
    world.acknowledge(jobs, RELEASE, delay_ms=5000)
    world.acknowledge(world.fetch(1500), RELEASE, delay_ms=5000)
    assert ranges(fetch()) == [(3500, MAX_UNFINISHED_RECORDS - 1, 1)] and not fetch()


def test_a_reset_fences_checkpoints_and_sessions(world):
    jobs = world.fetch(3, session := SessionLocks())
    delayed = world.leader.take_command(world.moment)
    other_epoch = replace(delayed, checkpoints=[replace(delayed.checkpoints[0], leader_epoch=0)])
    assert world.apply(other_epoch) == [errors.FencedLeaderEpoch.code]
    world.apply(RemoveMember(1, GROUP, b"w", 1))
    world.apply(ResetOffsets(1, GROUP, [OffsetReset(3, 0, 0)], 1))
    assert world.apply(delayed) == [errors.OffsetConflict.code]
    with pytest.raises(errors.ShareSessionNotFound):
        world.acknowledge(jobs, holder=session)


def test_a_new_leader_keeps_native_locks_and_returns_those_of_sessions(world):
    native, _ = world.fetch(2), world.fetch(2, SessionLocks())
    assert world.store().running == 4
    world.restart()
    assert ranges(world.fetch(2)) == [(2, 3, 1)]
    world.store(29)
    assert world.acknowledge(native, RENEW) == []
    assert (world.store(29).running, world.store(2).running) == (2, 0)


def test_suspects_are_delivered_alone_and_only_kafka_locks_exhaust_them(world):
    for count in (1, 2, 3):
        assert ranges(world.fetch(2)) == [(0, 1, count)]
        world.store(31)
    assert ranges(world.fetch(1, takes_suspect=False)) == [(2, 2, 1)]
    for count in (4, 5):
        native = world.fetch(9)
        assert ranges(native + world.fetch(9, SessionLocks())) == [(0, 0, count), (1, 1, count)]
        world.acknowledge(native, START)
        state = world.store(31)
    assert (state.dead, ranges(world.fetch(9))) == (1, [(0, 0, 6)])


def test_a_last_attempt_ends_unanswered_only_after_its_start(world):
    for _ in range(4):
        world.acknowledge(world.fetch(1), RELEASE)
        world.store()
    for alone in (False, True, True):
        assert [(lock.first, lock.count, lock.alone) for lock in world.fetch(1)] == [(0, 5, alone)]
        world.store()
        world.restart()
        world.store()
        world.store(31)


def test_several_fatal_records_take_no_other_of_a_kafka_consumer(world, monkeypatch):
    monkeypatch.setattr(Log, "end", 20)
    accepted, fatal = set(), {3, 4, 11}
    while locks := world.fetch(500, session := SessionLocks()):
        offsets = {offset for lock in locks for offset in range(lock.first, lock.last + 1)}
        if not offsets & fatal:
            world.acknowledge(locks, holder=session)
            accepted |= offsets
        session.closed = True
        world.store()
    assert (accepted, world.store().dead) == (set(range(20)) - fatal, 3)


def test_the_limit_stops_new_records_but_not_retries(world):
    for _ in range(2):
        jobs = world.fetch(9_999)
        assert world.fetch(1) == []
        world.acknowledge(jobs, RELEASE, delay_ms=5_000)
    assert world.store().at_limit
    assert world.fetch(1) == []
    world.store(5)
    world.acknowledge(world.fetch(1), RETURN)
    assert ranges(world.fetch(1)) == [(1, 1, 2)], "the end of the lock on 0 is not stored"
    world.store()
    assert ranges(world.fetch(1)) == [(0, 0, 2)]


def test_the_lock_limit_is_reported_while_it_holds_back_jobs(world):
    world.fetch(9_999)
    state = world.store()
    assert [backlog(end, end, state).jobs.at_limit for end in (2_000, 2_001)] == [False, True]
    world.apply(SetGroup(1, GROUP, {"share.partition.max.record.locks": "3000"}))
    assert not world.store().at_limit


def test_a_token_differs_after_a_recovery_that_reuses_its_index(world, monkeypatch):
    lost = world.fetch(1)
    world.restart()
    recovered = replace(world.machine.image.topics_by_id[3].partitions[0], recovery_epoch=10_000)
    monkeypatch.setattr(world.leader, "_state", lambda share: recovered)
    assert ranges(world.fetch(1)) == ranges(lost)
    assert world.acknowledge(lost) == [(0, 0, lost[0].token)]


def test_a_late_accept_finishes_a_record_unless_it_is_dead_or_a_session_holds_it(world):
    [late] = world.fetch(4)
    world.store(31)
    world.restart()
    world.acknowledge(world.fetch(1), REJECT)
    _, other = world.fetch(1, SessionLocks()), world.fetch(1)
    for action in (RELEASE, REJECT, RENEW, RETURN, START):
        assert world.acknowledge([late], action) == [(0, 3, late.token)]
    assert world.acknowledge([late]) == [(0, 1, late.token)]
    assert world.acknowledge(other) == []
    assert ((state := world.store()).dead, state.running, state.retrying) == (1, 1, 0)


def test_a_late_accept_waits_until_the_previous_leader_has_stopped(world, monkeypatch):
    late = world.fetch(1)
    world.store(31)
    with monkeypatch.context() as new_leader:
        new_leader.setattr(world.leader.lease, "has_taken_over", lambda state, now: False)
        with pytest.raises(errors.NotReady):
            world.acknowledge(late)
        assert world.store().retrying == 1
    assert (world.acknowledge(late), world.store().retrying) == ([], 0)


def test_a_token_from_long_after_the_start_does_not_survive_a_recovery(world, monkeypatch):
    world.index = 2**30
    world.apply(SetGroup(1, GROUP, {"share.partition.max.record.locks": "3000"}))
    lost = world.fetch(1)
    world.restart()
    recovered = replace(world.machine.image.topics_by_id[3].partitions[0], recovery_epoch=2)
    monkeypatch.setattr(world.leader, "_state", lambda share: recovered)
    world.fetch(1)
    assert world.acknowledge(lost) == [(0, 0, lost[0].token)]


def test_returned_suspects_take_turns(world):
    for _ in range(3):
        world.fetch(3)
        world.store(31)
    for offset in (0, 1, 2, 0):
        suspect = world.fetch(1)
        assert ranges(suspect) == [(offset, offset, 4)]
        world.acknowledge(suspect, RETURN)
        world.store()


@pytest.mark.parametrize("stored", [0, 1, 3, 4, 5, 7, 8, 24, 33, 37])
def test_every_released_state_is_stored_unchanged(stored):
    state = ShareState(1, runs=cbor.encode([0, 1, 2, stored, 9]))
    assert encode_runs(decode_runs(0, state), 1)[1].runs == state.runs


def test_a_sessions_acknowledgements_apply_together(world):
    jobs = world.fetch(1, session := SessionLocks()) + world.fetch(1)
    with pytest.raises(errors.InvalidRecordState, match="offset 1"):
        world.acknowledge(jobs, holder=session)
    assert world.store().running == 2


def test_the_largest_state_fits():
    runs = [
        Run(n << 40, (n << 40) + 1, MAX_DELIVERY_COUNT, RunState.REJECTED, 0, n % 2 << 62)
        for n in range(MAX_UNFINISHED_RECORDS)
    ]
    assert len(encode_runs(runs, 2**62)[1].runs) <= MAX_SHARE_STATE_BYTES


def test_a_successor_waits_until_the_previous_lease_has_ended(world):
    topics = world.machine.image.topics_by_id
    elected = replace(topics[3].partitions[0], leader_epoch=2)
    old, new = DeliveryLease(0, standalone=False), DeliveryLease(0, standalone=False)
    old.confirm(10)
    new.topics_changed(topics, 10)
    states = [(old.is_fresh(now), new.has_taken_over(elected, now)) for now in (10.99, 11.01, 11.2)]
    assert states == [(True, False), (False, False), (False, True)]


def test_entries_expire_only_with_an_explicit_retention(world):
    world.apply(RemoveMember(1, GROUP, b"w", 1))
    assert not list(expired(world.machine.image.groups.partitions[0], 10**13))
    world.apply(SetGroup(1, GROUP, {"offsets.retention.ms": "1000"}))
    assert next(expired(world.machine.image.groups.partitions[0], 10**13)).entries == [KEY]


@pytest.mark.parametrize(
    "value", ["", "none", "by_duration:P", "by_duration:PT", "by_duration:-P1D", "by_duration:P1M"]
)
def test_invalid_start_positions(value):
    with pytest.raises(errors.InvalidConfig, match="earliest, latest or a duration"):
        checked_group_configs({"share.auto.offset.reset": value})


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_setting_for_renewals_refuses_only_a_sessions_renewals(world, is_enabled):
    world.apply(SetGroup(1, GROUP, {"share.renew.acknowledge.enable": str(is_enabled).lower()}))
    jobs = world.fetch(3, session := SessionLocks())
    if is_enabled:
        assert world.acknowledge(jobs, RENEW, session) == []
    else:
        with pytest.raises(errors.InvalidRecordState, match="renew"):
            world.acknowledge(jobs, RENEW, session)
    assert world.acknowledge(jobs, holder=session) == []


def test_the_token_of_a_record_without_a_lock_acknowledges_nothing(world):
    (job,) = world.fetch(1)
    world.acknowledge([job], RELEASE)
    without_token = Acknowledgement(job.first, job.last, REJECT, 0, 0)
    assert world.leader.acknowledge(object(), KEY, WORKER, [without_token], world.moment) == [(0, 0, 0)]
    world.store()
    assert ranges(world.fetch(1)) == [(0, 0, 2)]


def test_only_the_records_below_the_log_start_are_finished_by_retention(world):
    world.fetch(3)
    world.store()
    share = world.leader.open(KEY, world.now)
    share.trim(0)
    assert not share.dirty
    share.trim(2)
    assert (share.unfinished, share.next) == (1, 3)
    share.trim(10)
    assert (share.unfinished, share.next) == (0, 10)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"partition": 7}, errors.FencedLeaderEpoch),
        ({"group": b"consumers"}, errors.OffsetConflict),
        ({"topic_id": 101}, errors.OffsetConflict),
    ],
    ids=["no partition", "consumer group", "no entry"],
)
def test_a_checkpoint_replaces_only_an_entry_of_a_share_group(world, change, error):
    world.apply(CreateTopic("other", 1, 1))  # its id is the index, 101
    world.apply(ResetOffsets(1, b"consumers", [OffsetReset(3, 0, 0)], 9))
    origin = world.index
    world.fetch(3)
    world.now += 1
    command = world.leader.take_command(world.moment)
    checkpoint = replace(command.checkpoints[0], origin=origin, **change)
    before = world.machine.image
    assert world.apply(replace(command, checkpoints=[checkpoint])) == [error.code]
    assert world.machine.image is before


def test_no_dead_letter_is_due_for_an_offset_that_has_left_the_log(world, monkeypatch):
    """After an unclean recovery, another record may have had that offset (Q9)."""
    world.acknowledge(world.fetch(1), REJECT)
    world.store()
    share = world.leader.shares[KEY]
    assert world.leader.dead_records(share, 1).first == 0
    monkeypatch.setattr(Log, "start", 1)
    assert world.leader.dead_records(share, 1) is None
