"""A busy broker appends the small requests of all its partitions in rounds (L15)."""

from __future__ import annotations

from math import inf

import pytest
from msgspec.structs import replace

from flyq.model.errors import NotLeader
from flyq.model.ids import PartitionId
from flyq.model.returning_clients import WAIT_FROM_SCORE
from flyq.records.builder import encode_batch
from flyq.records.header import parse_header
from flyq.replica.core import produce
from flyq.replica.core.append_rounds import (
    COLLECT_ITERATIONS,
    COLLECT_SECONDS,
    MAX_ROUND_SECONDS,
    ROUND_COMMIT_TIMES,
    SLOW_COMMIT_SECONDS,
    SLOW_DISK_REQUESTS,
    AppendRounds,
    PartitionRounds,
)
from flyq.replica.core.engine import ReplicationEngine
from flyq.replica.core.links import NEAR_EXPIRY_SECONDS, Link
from flyq.replica.core.messages import OK, PartitionAck, PeerFrame
from flyq.replica.core.outputs import Now
from flyq.replica.core.state import Limits
from flyq.replica.core.steps import Sync
from flyq.replica.steps import perform
from flyq.storage.files.identity import PartitionIdentity
from tests.support.replica.replicas import Bench

BUSY = Limits().busy_requests
BUSY_PARTITION = Limits().busy_partition_requests
COMMIT_SECONDS = 0.002


def round_trip(link, seconds, now):
    [frame] = link.frames([], [], now - seconds)
    link.record_frame(PeerFrame(2, 1, frame.seq, frame.seq, (), ()))
    link.measure_round_trip(now)


class Broker:
    """The engine of broker 1, which leads one partition for each of `replicas`.

    Broker 2 is near, and `distance` is the round trip to broker 3. The disk is instant, and the test sends the acks.
    """

    def __init__(self, replicas=((1, 2, 3),) * 4, policy="group", distance=0.001):
        self.bench = bench = Bench(1, policy)
        self.now, self.rounds = bench.now, bench.shared.rounds
        self.engine = ReplicationEngine(bench.shared, self.now)
        for peer, seconds in ((2, 0.001), (3, distance)):
            round_trip(bench.shared.links[peer], seconds, self.now.seconds)
        self.replicas = []
        for number, brokers in enumerate(replicas):
            log = bench.manager.create(PartitionIdentity("c", 9, "u", number), bench.log.config)
            state = replace(bench.state, topic_id=9, partition=number, replicas=brokers, isr=brokers)
            self.replicas.append(self.engine.add(log, state, 1, self.now))
        self.outcomes, self.pushes, self.flushes, self.syncs, self.must_flush = {}, [], 0, [], False
        self.commit(seconds=0)

    def iterate(self):
        """Do what the driver does in one loop iteration. Flushes wait for `commit`."""
        self.must_flush = self.engine.advance_rounds(self.now)
        outputs = self.engine.take(self.now)
        self.outcomes |= {outcome.request: outcome for outcome in outputs.outcomes}
        self.pushes += [push for peer, frame in outputs.frames if peer == 2 for push in frame.pushes if push.size]
        self.syncs += [each for each in outputs.steps if isinstance(each[1], Sync)]
        for each in outputs.steps:
            if not isinstance(each[1], Sync):
                self._run(*each)
                self.iterate()

    def _run(self, partition, step):
        result = perform(self.engine.replicas[partition].store.log, self.bench.manager, step, self.now.wall_ms)
        self.engine.step_done(partition, step, result, self.now)

    def advance(self, seconds):
        self.now = Now(self.now.seconds + seconds, self.now.wall_ms)
        self.iterate()

    def produce(self, name, number=0, acks=-1, value=b"v", producer=(-1, -1, -1)):
        data = encode_batch([1], None, [value], producer=producer)
        self.engine.produce(PartitionId(9, number), name, memoryview(data), [(0, parse_header(data))], acks, self.now)
        self.iterate()

    def fill(self, count, name="first", numbers=range(4)):
        """Produce to the partitions in turn."""
        for index in range(count):
            self.produce((name, index), numbers[index % len(numbers)])

    def commit(self, numbers=None, peers=(2, 3), seconds=COMMIT_SECONDS):
        """After `seconds`, complete the flushes of what has been appended, and let `peers` confirm it."""
        self.iterate()
        self.now = Now(self.now.seconds + seconds, self.now.wall_ms)
        while self.syncs or self.bench.out.steps:
            syncs, self.syncs, self.bench.out.steps = self.syncs + self.bench.out.steps, [], []
            self.flushes += len(syncs)
            for each in syncs:
                self._run(*each)
        for number, replica in enumerate(self.replicas):
            end = replica.store.log.log_end_offset
            fields = {"rewinds": 0, "code": OK, "log_start": 0, "high_watermark": 0, "matched": end, "flushed": end}
            for peer in peers if numbers is None or number in numbers else ():
                replica.acknowledged(peer, 1, PartitionAck(9, number, replica.state.leader_epoch, **fields), self.now)
        self.iterate()

    @property
    def appended(self):
        return sum(replica.store.log.log_end_offset for replica in self.replicas)


@pytest.fixture
def broker():
    """A broker with an open round, for which "a" and "b" wait in partition 0."""
    broker = Broker()
    broker.fill(BUSY)
    broker.produce("a", producer=(7, 0, 0))
    broker.produce("b")
    assert broker.appended == BUSY
    return broker


def test_the_requests_of_a_round_share_a_flush_and_a_push_and_wait_for_their_own_commit():
    broker = Broker()
    broker.fill(BUSY)
    broker.commit()
    broker.outcomes, broker.pushes, broker.flushes = {}, [], 0
    broker.fill(BUSY * 3 // 4 - 1, "second")
    assert broker.appended == BUSY  # most of the answered producers have yet to return
    broker.produce("last")
    assert (broker.appended, len(broker.pushes), broker.outcomes) == (BUSY * 7 // 4, 4, {})
    assert not broker.must_flush  # the followers' appends may share it
    broker.commit()
    assert (len(broker.outcomes), broker.flushes, broker.rounds.due_at) == (BUSY * 3 // 4, 4, inf)


def test_a_partition_without_uncommitted_requests_waits_too():
    broker = Broker()
    broker.fill(BUSY, numbers=range(3))
    broker.produce("a", 3)
    assert broker.appended == BUSY


@pytest.mark.parametrize(("requests", "appended"), [(BUSY_PARTITION - 1, BUSY_PARTITION), (BUSY_PARTITION,) * 2])
def test_fewer_requests_open_a_round_if_one_partition_has_them(requests, appended):
    broker = Broker()
    broker.fill(requests + 1, numbers=[0])
    assert broker.appended == appended


@pytest.mark.parametrize(("requests", "case"), [(BUSY - 1, {}), (BUSY, {"policy": "os"}), (BUSY, {"distance": 0.02})])
def test_nothing_waits_where_that_costs_more_than_it_saves(requests, case):
    broker = Broker(**case)
    broker.fill(requests + 1)
    assert broker.appended == requests + 1


def test_producers_that_do_not_return_are_awaited_in_proportion_to_the_commit_time(broker):
    opened_at = broker.now.seconds
    broker.commit()
    assert broker.rounds.due_at == pytest.approx(opened_at + ROUND_COMMIT_TIMES * COMMIT_SECONDS)
    broker.advance(ROUND_COMMIT_TIMES * COMMIT_SECONDS)
    assert broker.appended == BUSY + 2


def test_at_a_steady_rate_a_round_ends_with_its_commit():
    broker = Broker()
    broker.fill(BUSY, numbers=range(3))
    broker.produce("quiet", 3)
    broker.fill(BUSY, "second", numbers=range(3))
    assert broker.appended == BUSY
    broker.commit()
    assert broker.appended == 2 * BUSY + 1


def test_late_commits_of_an_earlier_round_do_not_keep_the_next_from_opening(broker):
    broker.advance(MAX_ROUND_SECONDS)
    broker.commit()
    broker.fill(BUSY + 1, "second")
    assert broker.rounds.is_open and broker.appended == 2 * BUSY + 2


def test_a_round_that_never_commits_ends(broker):
    broker.advance(MAX_ROUND_SECONDS)
    assert broker.appended == BUSY + 2 and not broker.outcomes
    broker.produce("c")  # the stalled requests open no further round
    assert broker.appended == BUSY + 3


@pytest.mark.parametrize(("seconds", "iterations"), [(0, COLLECT_ITERATIONS), (COLLECT_SECONDS * 0.6, 2)])
def test_without_followers_a_committed_round_lasts_a_few_short_iterations(seconds, iterations):
    broker = Broker([(1,)] * 4)
    broker.fill(BUSY + 1)
    broker.commit()
    for _ in range(iterations):
        assert (broker.appended, broker.rounds.due_at) == (BUSY, -inf)  # no timer is needed
        broker.advance(seconds)
    assert broker.appended == BUSY + 1 and broker.must_flush


@pytest.mark.parametrize(
    ("replicas", "seconds", "requests", "opens"),
    [
        ((1,), COMMIT_SECONDS, SLOW_DISK_REQUESTS, True),
        ((1,), COMMIT_SECONDS, SLOW_DISK_REQUESTS - 1, False),
        ((1,), SLOW_COMMIT_SECONDS / 2, SLOW_DISK_REQUESTS, False),
        ((1, 2, 3), COMMIT_SECONDS, SLOW_DISK_REQUESTS, False),
    ],
)
def test_a_few_requests_open_a_round_on_a_slow_disk_without_followers(replicas, seconds, requests, opens):
    broker = Broker([replicas] * 4)
    broker.produce("timed")
    broker.commit(seconds=seconds)
    broker.fill(requests)
    assert broker.rounds.is_open == opens


class Load:
    """Drives `AppendRounds` alone, with one partition whose appends each commit after `commit_seconds`."""

    STEP_SECONDS = 0.00005

    def __init__(self, has_followers, commit_seconds):
        self.rounds = AppendRounds(BUSY, BUSY_PARTITION)
        self.partition = PartitionRounds(self.rounds, PartitionId(9, 0))
        self.has_followers = has_followers
        self.commit_seconds = commit_seconds
        self.now = 0.0
        self.queued = 0
        self.end = 0
        self.committed = 0
        self.committed_at = 0.0
        self.commits = []
        """The time and size of each append."""

    def run(self, arrivals, return_seconds=inf, seconds=0.06):
        """Requests come at the times in `arrivals`, and again `return_seconds` after their commit.

        Return the size of each append, and how long after the previous commit it began.
        """
        arrivals = sorted(arrivals)
        appends = []
        while self.now < seconds:
            self.now += self.STEP_SECONDS
            while self.commits and self.commits[0][0] <= self.now:
                self.committed_at, size = self.commits.pop(0)
                self.committed += size
                self.partition.committed_up_to(self.committed, self.now)
                arrivals = sorted(arrivals + [self.now + return_seconds] * size)
            while arrivals and arrivals[0] <= self.now:
                arrivals.pop(0)
                self.rounds.arrived(self.now)
                self.queued += 1
            for _ in range(COLLECT_ITERATIONS + 1):
                self.rounds.advance(self.now)
            if self.queued and self.rounds.is_open:
                self.partition.wait()
            elif self.queued:
                appends.append((self.queued, self.now - self.committed_at))
                self._append()
        return appends

    def _append(self):
        self.end += self.queued
        self.partition.appended(self.queued, self.end, self.has_followers, self.now)
        self.commits.append((self.now + self.commit_seconds, self.queued))
        self.queued = 0
        self.rounds.advance(self.now)


TWO_HALVES = [0.0] * 10 + [0.0005] * 10
with_and_without_followers = pytest.mark.parametrize("has_followers", [True, False])


@with_and_without_followers
def test_on_a_slow_disk_two_halves_of_producers_come_to_share_a_round(has_followers):
    sizes = [size for size, _ in Load(has_followers, 0.003).run(TWO_HALVES, return_seconds=0.0004)]
    assert sizes[0] == 10 and set(sizes[WAIT_FROM_SCORE + 1 :]) == {20}


def test_on_a_fast_disk_a_round_does_not_wait_for_its_producers():
    appends = Load(False, 0.001).run(TWO_HALVES, return_seconds=0.0004)
    assert {size for size, _ in appends} == {10}


@with_and_without_followers
@pytest.mark.parametrize("commit_seconds", [0.001, 0.002, 0.008])
def test_requests_at_a_steady_rate_wait_only_for_the_running_commit(has_followers, commit_seconds):
    arrivals = [0.0] * BUSY_PARTITION + [number / 10_000 for number in range(1000)]
    appends = Load(has_followers, commit_seconds).run(arrivals, seconds=0.1)
    assert len(appends) > 10 and max(delay for _, delay in appends[1:]) < 2 * Load.STEP_SECONDS


def test_producers_that_pause_are_not_awaited():
    appends = Load(False, 0.003).run(TWO_HALVES, return_seconds=0.002)
    assert max(delay for _, delay in appends) < 2 * Load.STEP_SECONDS


def test_a_round_waits_only_briefly_for_producers_that_have_stopped():
    load = Load(False, 0.003)
    load.run(TWO_HALVES, return_seconds=0.0004, seconds=0.03)
    [(size, delay)] = load.run([load.now], seconds=0.06)
    assert size == 1 and delay == pytest.approx(0.0015, abs=2 * Load.STEP_SECONDS)


def open_rounds(has_followers=True):
    """Return rounds of which one has opened at time 0."""
    rounds = AppendRounds(BUSY, BUSY_PARTITION)
    rounds.appended(BUSY, 1, has_followers)
    rounds.advance(0.0)
    return rounds


def test_a_commit_time_after_the_end_of_a_round_schedules_nothing():
    rounds = open_rounds()
    rounds.advance(MAX_ROUND_SECONDS)
    rounds.measured(COMMIT_SECONDS)
    assert rounds.due_at == inf


def test_a_longer_commit_time_does_not_prolong_a_round():
    rounds = open_rounds()
    rounds.measured(COMMIT_SECONDS)
    rounds.measured(2 * COMMIT_SECONDS)
    rounds.completed(BUSY, rounds.number)
    rounds.advance(2 * COMMIT_SECONDS)
    assert rounds.due_at == ROUND_COMMIT_TIMES * COMMIT_SECONDS


def test_an_append_during_a_round_does_not_open_it_again():
    rounds = open_rounds()
    rounds.appended(1, 1, True)
    assert (rounds.is_open, rounds.due_at) == (True, MAX_ROUND_SECONDS)


def test_the_stalled_requests_of_a_partition_count_for_one_round():
    rounds = open_rounds()
    rounds.advance(MAX_ROUND_SECONDS)
    rounds.appended(1, BUSY + 1, True)
    assert rounds.due_at == inf


def test_with_followers_neither_the_first_commits_nor_the_last_end_a_round():
    rounds = open_rounds()
    for requests in (1, BUSY - 2, 1):
        rounds.completed(requests, rounds.number)
        rounds.advance(COMMIT_SECONDS)
        assert rounds.is_open


def test_the_wait_for_producers_does_not_exceed_the_limit_of_a_waiting_partition():
    load = Load(False, 0.003)
    load.run(TWO_HALVES, return_seconds=0.0004, seconds=0.03)
    load.run([], seconds=load.commits[0][0] + 0.0001)
    assert load.rounds.is_open and load.rounds.due_at > load.now
    load.rounds.wait(PartitionId(9, 1), 0.0005)
    load.rounds.arrived(load.now)
    assert load.rounds.due_at < load.now


def test_no_round_opens_if_its_requests_have_committed_meanwhile():
    rounds = AppendRounds(BUSY, BUSY_PARTITION)
    rounds.appended(BUSY, 1, True)
    rounds.completed(BUSY, rounds.number)
    rounds.advance(1.0)
    assert (rounds.is_open, rounds.due_at) == (False, inf)


@pytest.mark.parametrize("slow", [{"numbers": [0]}, {"peers": [2]}], ids=["partitions", "follower"])
def test_what_is_slow_does_not_hold_up_the_others(slow):
    """Partitions 1 to 3 never commit, and fill round after round. Partition 0 has no replica on broker 3."""
    broker = Broker([(1, 2), *[(1, 2, 3)] * 3])
    broker.produce("timed")
    broker.commit()
    for turn in range(4):
        broker.fill(BUSY, turn, numbers=[1, 2, 3])
        broker.produce(turn)
        assert broker.replicas[0].leader.produce_queue.is_delaying
        broker.advance(ROUND_COMMIT_TIMES * COMMIT_SECONDS * 1.01)
        broker.commit(**slow)
        assert list(broker.outcomes) == ["timed", *range(turn + 1)]


def test_without_followers_waiting_requests_join_the_flush_of_a_partly_committed_round():
    broker = Broker([(1,)] * 4)
    broker.fill(BUSY)
    broker.produce("waiting", 3)
    broker.advance(COMMIT_SECONDS)
    assert broker.appended == BUSY
    broker._run(*broker.syncs.pop(0))
    broker.iterate()
    assert 0 < len(broker.outcomes) < BUSY / 2
    assert (broker.appended, broker.must_flush) == (BUSY + 1, True)


def test_a_few_slow_requests_do_not_prolong_a_round():
    broker = Broker()
    broker.fill(BUSY)
    broker.commit(numbers=[0, 1, 2])
    broker.fill(BUSY * 3 // 4, "second")
    assert broker.appended == BUSY * 7 // 4


@pytest.mark.interpreted
@pytest.mark.parametrize("limit", ["MAX_DELAYED_BYTES", "MAX_COMBINED_REQUEST_BYTES", None])
def test_a_request_that_must_not_wait_releases_those_of_its_partition_in_order(broker, monkeypatch, limit):
    if limit:
        monkeypatch.setattr(produce, limit, 200)
    broker.produce("other", 1)
    broker.produce("c", acks=-1 if limit else 0, value=bytes(150))
    assert broker.appended == BUSY + 3
    broker.commit()
    assert [broker.outcomes[name].base_offset - BUSY // 4 for name in "abc"] == [0, 1, 2]


def test_the_retry_of_a_waiting_request_is_appended_once(broker):
    broker.produce("retry", producer=(7, 0, 0))
    broker.advance(MAX_ROUND_SECONDS)
    broker.commit()
    assert broker.outcomes["retry"].base_offset == broker.outcomes["a"].base_offset and broker.appended == BUSY + 2


def test_waiting_requests_fail_unwritten_when_the_epoch_ends(broker):
    replica = broker.replicas[0]
    replica.apply(replace(replica.state, leader_epoch=2, leader=2), 1, broker.now)
    broker.advance(MAX_ROUND_SECONDS)
    errors = [broker.outcomes[name].error for name in "ab"]
    assert [(type(error), error.details) for error in errors] == [(NotLeader, {})] * 2 and broker.appended == BUSY


def test_failed_requests_open_no_round():
    broker = Broker()
    broker.fill(BUSY - 1)
    broker.engine.remove(broker.replicas[0].id)
    broker.fill(2, "second", numbers=[3])
    assert broker.appended == BUSY + 1


def test_a_leader_that_misses_the_end_of_a_round_waits_for_the_next(broker):
    leader = broker.replicas[0].leader
    leader.serving = False  # as while it compares its log (L13)
    broker.advance(MAX_ROUND_SECONDS)
    broker.fill(BUSY, "second", numbers=[1, 2, 3])
    leader.serving = True
    leader.append_queued(broker.now)
    broker.advance(MAX_ROUND_SECONDS)
    assert broker.appended == 2 * BUSY + 2


def test_waiting_requests_that_find_the_disk_full_make_the_leader_resign(broker):
    broker.bench.fs.limit_space(10)
    broker.engine.advance_rounds(Now(broker.now.seconds + MAX_ROUND_SECONDS, broker.now.wall_ms))
    assert [type(outcome.error).__name__ for outcome in broker.bench.out.outcomes] == ["StorageFull"] * 2
    assert len(broker.bench.out.resigns) == 1


def test_a_peer_stays_near_under_load_but_not_at_a_distance():
    link = Link(1, 1, 0)
    steps = [(0.01, False), (0.001, True), (0.01, True), (0.01, True), (0.02, True), (0.02, False), (0.01, False)]
    for number, (seconds, is_near) in enumerate(steps, 1):
        round_trip(link, seconds, now := number * 0.6 * NEAR_EXPIRY_SECONDS)
        assert link.is_near(now) == is_near
