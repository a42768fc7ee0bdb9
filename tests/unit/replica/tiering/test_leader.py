"""What one decision of a tiered partition's leader evicts and proposes (U2, U6, U7, U12, U15)."""

import pytest
from msgspec.structs import replace

from flyq.metadata.commands.remote_commands import (
    AddRemoteObject,
    OpenRemoteLog,
    RaiseRemoteStart,
    SkipRemoteOffsets,
)
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.records import RemoteChanged
from flyq.metadata.image.remote_image import RemoteImage
from flyq.metadata.image.replay import replay
from flyq.model.remote_log import RemoteLog, RemoteObject
from flyq.remote.planner import would_reuse_offsets
from flyq.replica.core.engine import ReplicationEngine
from flyq.replica.core.lease import EndlessLease
from flyq.replica.tiering.leader import TieredLeader
from tests.support.replica.replicas import TP, Bench
from tests.support.storage.remote_objects import encoded, stored_batch


class Tiered(Bench):
    """The leader has four records of epoch 1, of which `committed` are below the high watermark."""

    def __init__(self, committed=4):
        super().__init__(1)
        self.engine = ReplicationEngine(self.shared, self.now)
        self.engine.replicas[TP] = self.replica
        self.configure(tiered=True)
        self.run()
        for name in "abcd":
            self.produce(name)
        self.run()
        for follower in (2, 3):
            self.ack(follower, committed)
        self.leader = TieredLeader(self.engine, self.replica, lambda bits: 1)

    def configure(self, **changes):
        self.replica.configure(replace(self.log.config, **changes), self.now)

    def decide(self, remote, *, disk_low=False, confirms=True):
        logs = PersistentMap([] if remote is None else [(TP, remote)])
        self.shared.set_image(replay(self.shared.image, 99, RemoteChanged(RemoteImage("store", logs))))
        command = self.leader.advance(self.now, disk_low)
        if confirms and (due := self.due(disk_low)) is not None:
            self.leader.evict(due, self.now, disk_low, ())
        self.run()
        return command

    def due(self, disk_low=True, lost=()):
        return self.leader.next_eviction(self.now, disk_low, lost)

    def uploaded(self, end, *, epochs=((1, 0),), age_ms=0):
        time_ms = self.now.wall_ms - age_ms
        return RemoteLog("p", 0, 0).with_object(RemoteObject(0, end, time_ms, time_ms, 100, 1, 1), epochs, False)


def test_a_partition_without_a_remote_log_opens_one():
    assert isinstance(Tiered().decide(None), OpenRemoteLog)


def test_only_an_expired_object_is_deleted():
    bench = Tiered()
    assert bench.decide(bench.uploaded(2)) is None
    assert bench.decide(bench.uploaded(2, age_ms=10**10)) == RaiseRemoteStart(*TP, 1, "p", 2, ((1, 0),))


@pytest.mark.parametrize(("committed", "start"), [(4, 2), (1, 1)])
def test_an_eviction_passes_neither_the_uploads_nor_the_high_watermark(committed, start):
    bench = Tiered(committed)
    bench.decide(bench.uploaded(3).with_start(2))
    assert bench.log.log_start_offset == start


@pytest.mark.parametrize(("committed", "start"), [(4, 3), (1, 1)])
def test_a_low_disk_evicts_what_is_uploaded_and_committed_once_it_is_confirmed(committed, start):
    bench = Tiered(committed)
    assert bench.decide(bench.uploaded(3), disk_low=True, confirms=False) is None
    assert bench.log.log_start_offset == 0 and bench.due(disk_low=False) is None
    due = bench.due()
    assert due.offset == start and due.is_urgent
    bench.leader.evict(due, bench.now, True, ())
    bench.leader.advance(bench.now, True)
    assert bench.due() is None
    bench.run()
    assert bench.log.log_start_offset == start


def test_an_eviction_by_the_local_limits_is_not_urgent(monkeypatch):
    bench = Tiered()
    monkeypatch.setattr("flyq.remote.planner.eviction_due", lambda tiers: 3)
    bench.decide(bench.uploaded(3), confirms=False)
    assert not bench.due(disk_low=False).is_urgent


def test_records_that_have_left_the_log_are_not_evicted_again():
    bench = Tiered()
    bench.log.advance_log_start(3)
    bench.decide(bench.uploaded(3), confirms=False)
    assert bench.due() is None


def two_objects(bench):
    return bench.uploaded(2).with_object(RemoteObject(2, 4, bench.now.wall_ms, 0, 100, 1, 2), (), False)


@pytest.mark.parametrize(
    ("change", "lost", "start"),
    [({}, [], 4), ({"offset": 2}, [], 2), ({"prefix": "earlier"}, [], 0), ({}, [(2, 4)], 2), ({}, [(0, 2)], 0)],
)
def test_only_what_is_both_confirmed_and_still_due_is_evicted(change, lost, start):
    bench = Tiered()
    bench.decide(two_objects(bench), confirms=False)
    bench.leader.evict(bench.due()._replace(**change), bench.now, True, lost)
    bench.run()
    assert bench.log.log_start_offset == start


def test_the_objects_before_a_leaders_first_upload_are_inherited():
    bench = Tiered()
    bench.decide(remote := two_objects(bench), confirms=False)
    assert bench.due().inherited == list(remote.objects())
    for earlier in (bench.uploaded(2), remote):
        bench.leader.addition(earlier, encoded([stored_batch(earlier.end)], 1), bench.now)
    assert [row.end for row in bench.due().inherited] == [2]


CHANGES = {
    "next epoch": lambda bench: bench.apply_state(leader_epoch=2),
    "replica removed": lambda bench: bench.engine.replicas.clear(),
    "not serving": lambda bench: setattr(bench.replica.leader, "serving", False),
    "configuration pending": lambda bench: bench.configure(retention_ms=-1),
    "tiering ended": lambda bench: (bench.configure(tiered=False), bench.run()),
}


@pytest.mark.parametrize("change", CHANGES)
def test_nothing_is_evicted_or_deleted_by_an_outdated_leader_or_configuration(change):
    bench = Tiered()
    CHANGES[change](bench)
    assert bench.leader.is_current == (change not in ("next epoch", "replica removed"))
    assert bench.decide(bench.uploaded(2, age_ms=10**10), disk_low=True) is None
    assert bench.log.log_start_offset == 0


@pytest.mark.parametrize(
    ("advanced_in_epoch", "expected"), [(1, RaiseRemoteStart), (2, AddRemoteObject), (0, AddRemoteObject)]
)
def test_a_start_beyond_the_uploads_is_a_deletion_only_if_it_precedes_the_opening(advanced_in_epoch, expected):
    bench = Tiered()
    bench.log.advance_log_start(2, advanced_in_epoch)
    assert type(bench.decide(RemoteLog("p", 0, 0, opened_in_epoch=2))) is expected


def test_a_log_that_lacks_uploaded_offsets_skips_them_before_it_evicts():
    bench = Tiered()
    assert bench.decide(bench.uploaded(9), disk_low=True) == SkipRemoteOffsets(*TP, 1, "p", 9)
    assert bench.log.log_start_offset == 0


def test_skipping_offsets_ends_with_a_confirmation_of_the_records_that_the_log_had():
    bench = Tiered()
    bench.shared.lease = EndlessLease(1)
    remote = two_objects(bench).with_object(RemoteObject(4, 9, 0, 0, 100, 1, 3), ((7, 4),), False)
    bench.decide(remote := replace(remote, skipped_to=9))
    assert bench.log.log_end_offset == 9 and bench.due() is None
    for follower in (2, 3):
        bench.ack(follower, 9)
    bench.decide(remote, confirms=False)
    due = bench.due(disk_low=False)
    assert (due.offset, [row.end for row in due.rows], due.is_urgent) == (9, [2, 4], True)
    assert bench.log.log_start_offset == 0
    bench.decide(replace(remote, epochs=((1, 0),)), confirms=False)
    assert [row.end for row in bench.due().rows] == [2, 4, 9]


def test_records_of_an_older_epoch_do_not_continue_the_uploads():
    bench = Tiered()
    assert not would_reuse_offsets(bench.log, bench.uploaded(2, epochs=()))
    bench.log.advance_log_start(2)
    assert would_reuse_offsets(bench.log, bench.uploaded(2, epochs=((5, 0),)))
