"""What one decision of a tiered partition's leader evicts, repairs and proposes (U2, U6, U7, U12, U15, U18)."""

from unittest.mock import Mock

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
from flyq.records.object_format import ObjectWriter
from flyq.remote.eviction import Reason, StoreStatus
from flyq.remote.planner import would_reuse_offsets
from flyq.remote.upload import rebuild_object
from flyq.replica.core.engine import ReplicationEngine
from flyq.replica.core.lease import EndlessLease
from flyq.replica.tiering.leader import TieredLeader
from flyq.storage.files.log_types import ReadResult
from tests.support.replica.replicas import TP, Bench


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

    def apply_remote(self, remote):
        logs = PersistentMap([] if remote is None else [(TP, remote)])
        self.shared.image = replay(self.shared.image, 99, RemoteChanged(RemoteImage("store", logs)))

    def decide(self, remote, *, disk_low=False, confirms=True):
        self.apply_remote(remote)
        command = self.leader.advance(self.now, disk_low)
        if confirms and (due := self.due(disk_low)) is not None:
            self.leader.evict(due, due, self.now)
        self.run()
        return command

    def due(self, disk_low=True, lost=()):
        self.leader.low_disk_offset = 99 if disk_low else 0
        found = self.leader.next_eviction(self.now, disk_low, StoreStatus.AVAILABLE, lost)
        return found if found.reason.evicts else None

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


def test_a_low_disk_evicts_what_is_uploaded_once_it_is_confirmed():
    bench = Tiered()
    assert bench.decide(bench.uploaded(3), disk_low=True, confirms=False) is None
    assert bench.log.log_start_offset == 0 and bench.due(disk_low=False) is None
    due = bench.due()
    assert (due.offset, due.reason) == (3, Reason.LOW_DISK)
    assert [(it.replicas, it.end) for it in bench.leader.evictable(bench.now, ())] == [([2, 3], 3), ([1], 3)]
    bench.leader.evict(due, due, bench.now)
    bench.leader.advance(bench.now, True)
    assert bench.due() is None
    bench.run()
    assert bench.log.log_start_offset == 3


def test_records_that_have_left_the_log_are_not_evicted_again():
    bench = Tiered()
    bench.log.advance_log_start(3)
    bench.decide(bench.uploaded(3), confirms=False)
    assert bench.due() is None


def two_objects(bench):
    return bench.uploaded(2).with_object(RemoteObject(2, 4, bench.now.wall_ms, 0, 100, 1, 2), (), False)


@pytest.mark.parametrize(
    ("change", "lost", "start"),
    [({}, [], 4), ({"offset": 2}, [], 2), ({"prefix": "earlier"}, [], 0), ({}, [1], 2), ({}, [0], 0)],
)
def test_only_what_is_both_confirmed_and_still_due_is_evicted(change, lost, start):
    bench = Tiered()
    bench.decide(remote := two_objects(bench), confirms=False)
    rows = list(remote.objects())
    confirmed = bench.due()._replace(**change)
    due = bench.leader.next_eviction(bench.now, True, StoreStatus.AVAILABLE, [rows[number] for number in lost])
    bench.leader.evict(confirmed, due, bench.now)
    bench.run()
    assert bench.log.log_start_offset == start


def real_objects(bench, *, epoch=1):
    """Return a remote log with the offsets 0 to 1 and 2 to 3, and the bytes of its objects by row."""
    remote, objects = RemoteLog("p", 0, 0), {}
    for base in (0, 2):
        writer = ObjectWriter()
        writer.add(bench.log.read(base, 10_000, base + 2).data, None)
        made = writer.finish()
        row = RemoteObject(base, base + 2, bench.now.wall_ms, bench.now.wall_ms, made.size, made.index_size, base)
        remote, objects[row] = remote.with_object(row, ((epoch, base),), False), made.data
    return remote, objects


def test_a_lost_object_is_rebuilt_with_the_same_bytes(monkeypatch):
    monkeypatch.setattr("flyq.remote.upload._READ_BYTES", 1)
    bench = Tiered()
    remote, objects = real_objects(bench)
    assert bench.leader.next_repair(objects) is None and bench.leader.blocking_object(objects) is None
    assert not bench.leader.evictable(bench.now, ())
    bench.decide(remote)
    assert bench.leader.next_repair(()) is None and bench.leader.blocking_object(objects) is None
    assert bench.leader.next_repair(objects).row.base == 0
    assert {row: bench.leader.next_repair([row]).read().data for row in objects} == objects


@pytest.mark.parametrize(("epoch", "change"), [(2, {}), (1, {"size": 1}), (1, {"index_size": 1})])
def test_other_batches_do_not_replace_an_object(epoch, change):
    bench = Tiered()
    remote, objects = real_objects(bench, epoch=epoch)
    bench.decide(remote)
    row = min(objects)._replace(**change)
    assert bench.leader.next_repair([row]).read() is None
    bench.leader.not_rebuildable.add(row)
    assert bench.leader.next_repair([row]) is None and bench.leader.blocking_object([row]) == row


def test_a_batch_that_extends_beyond_an_object_does_not_rebuild_it():
    log = Mock(log_start_offset=0, read=lambda offset, *_: ReadResult(b"", offset, offset))
    assert rebuild_object(log, RemoteLog("p", 0, 0), RemoteObject(0, 2, 0, 0, 1, 1, 1)) is None


@pytest.mark.parametrize("later", [None, RemoteLog("later", 0, 0)])
def test_the_decisions_for_a_retired_remote_log_are_not_repeated(later):
    bench = Tiered()
    bench.decide(bench.uploaded(2))
    assert bench.leader.is_current
    bench.apply_remote(later)
    assert not bench.leader.is_current


def test_only_an_object_that_continues_the_current_remote_log_is_recorded():
    bench = Tiered()
    command = AddRemoteObject(*TP, 1, "p", RemoteObject(2, 4, 0, 0, 1, 1, 1))
    for remote, expected in ((None, False), (bench.uploaded(3), False), (bench.uploaded(2), True)):
        bench.apply_remote(remote)
        assert bench.leader.can_record(command) == expected
    bench.apply_state(leader_epoch=2)
    assert not bench.leader.can_record(command)


def test_a_repair_waits_for_the_last_stable_offset():
    bench = Tiered(committed=3)
    remote, objects = real_objects(bench)
    bench.decide(remote)
    assert bench.leader.next_repair([max(objects)]) is None and bench.leader.blocking_object(objects) is None


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("start", [1, 2])
def test_an_object_is_rebuilt_with_the_batches_below_the_log_start(is_deleted, start):
    bench = Tiered()
    remote, objects = real_objects(bench)
    bench.log.advance_log_start(start)
    bench.apply_remote(remote.with_start(start) if is_deleted else remote)
    job = bench.leader.next_repair(objects)
    assert job.row == (min(objects) if start == 1 else max(objects)) and job.read().data == objects[job.row]
    assert bench.leader.blocking_object(objects) is None


def test_an_object_whose_first_segment_is_gone_is_not_rebuilt():
    log = Mock(log_start_offset=1, read_deleted=lambda *_: None)
    assert rebuild_object(log, RemoteLog("p", 0, 0), RemoteObject(0, 2, 0, 0, 1, 1, 1)) is None


@pytest.mark.parametrize("transactional", [False, True])
def test_a_log_that_lacks_uploaded_offsets_repairs_only_objects_without_transactions(transactional):
    bench = Tiered()
    remote, objects = real_objects(bench)
    beyond = RemoteObject(4, 9, 0, 0, 100, 1, 3)
    bench.apply_remote(replace(remote, transactional=transactional))
    assert bench.leader.next_repair(objects) is not None
    bench.apply_remote(remote.with_object(beyond, (), transactional))
    assert (bench.leader.next_repair(objects) is None) == transactional
    assert bench.leader.blocking_object([beyond]) is None and not bench.leader.evictable(bench.now, ())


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
    bench.apply_remote(bench.uploaded(2))
    rows = [RemoteObject(base, 2, 0, 0, 1, 1, 1) for base in (-1, 0)]
    assert bench.leader.next_repair(rows) is None and bench.leader.blocking_object(rows) is None
    assert not bench.leader.evictable(bench.now, ())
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
    assert (due.offset, [row.end for row in due.rows], due.reason) == (9, [2, 4], Reason.SKIPPED_OFFSETS)
    assert bench.log.log_start_offset == 0
    bench.decide(replace(remote, epochs=((1, 0),)), confirms=False)
    assert [row.end for row in bench.due().rows] == [2, 4, 9]
    bench.leader.not_rebuildable.add(last := bench.due().rows[-1])
    assert bench.leader.blocking_object([last]) == last


def test_records_of_an_older_epoch_do_not_continue_the_uploads():
    bench = Tiered()
    assert not would_reuse_offsets(bench.log, bench.uploaded(2, epochs=()))
    bench.log.advance_log_start(2)
    assert would_reuse_offsets(bench.log, bench.uploaded(2, epochs=((5, 0),)))


def with_idle_role(bench):
    role = bench.leader._role = Mock(produce_queue=Mock(waiting=[]), markers=Mock(unwritten=[]))
    return role


@pytest.mark.parametrize("obstacle", [None, "stale tail", "waiting write", "unwritten marker"])
def test_offsets_are_skipped_only_after_everything_earlier_is_appended_and_uploaded(obstacle):
    bench = Tiered()
    role = with_idle_role(bench)
    role.produce_queue.waiting = obstacle == "waiting write"
    role.markers.unwritten = obstacle == "unwritten marker"
    remote = bench.uploaded(3 if obstacle == "stale tail" else 9, epochs=((7, 0),))
    assert (bench.leader._skip_uploaded_offsets(remote, bench.now) is None) == bool(obstacle)


def test_a_long_skip_takes_several_holes_which_need_no_confirmation(monkeypatch):
    monkeypatch.setattr("flyq.replica.tiering.leader.MAX_HOLE_OFFSETS", 3)
    bench, ends = Tiered(), []
    bench.shared.lease = EndlessLease(1)
    remote = two_objects(bench).with_object(RemoteObject(4, 9, 0, 0, 100, 1, 3), ((7, 4),), False)
    for _ in range(3):
        bench.decide(replace(remote, skipped_to=9), confirms=False)
        ends.append(bench.log.log_end_offset)
    assert ends == [7, 9, 9] and bench.due() is None
    for follower in (2, 3):
        bench.ack(follower, 9)
    bench.decide(replace(remote, skipped_to=9), confirms=False)
    assert [row.end for row in bench.due(disk_low=False).rows] == [2, 4]


@pytest.mark.parametrize(("committed", "skipped_to"), [(3, 0), (4, 4)])
def test_a_skip_repeats_the_missing_markers_once_and_ends_when_all_is_committed(committed, skipped_to):
    bench = Tiered(committed)
    role = with_idle_role(bench)
    remote = replace(bench.uploaded(4), skipped_to=4, unmarked=((8, 0, True),))
    for _ in range(2):
        bench.leader._skip_uploaded_offsets(remote, bench.now)
    role.markers.repeat.assert_called_once_with(8, 0, True)
    assert bench.leader._skipped_to == skipped_to
