"""A follower whose leader may have lost acknowledged records (L14, F8)."""

from __future__ import annotations

import contextlib
import itertools
import struct

import pytest

from flyq.metadata.commands.commands import RegisterBroker
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.records.builder import hole_batch
from flyq.records.markers import marker_batch
from flyq.replica.core.messages import AHEAD, GAP
from flyq.replica.core.steps import CompareBatch, Reset, SetAside, Truncate
from flyq.storage.datadir.incarnation import IncarnationTracker
from flyq.storage.datadir.peer_digests import NO_MATCH, NOT_RECORDED, read_peer_digests
from flyq.storage.datadir.set_aside import find_tails
from flyq.storage.files.checked_file import write_checked
from flyq.storage.files.file_cache import FileCache
from flyq.storage.manager import LogManager
from flyq.storage.tools.offline import read_batches
from tests.support.replica.replicas import TP, Bench, batch
from tests.support.storage.sim_filesystem import SimulatedCrash


def follower(watermark=0, restarted=True, **state):
    """Broker 2 has one record of epoch 1 and two of epoch 3. Broker 1 has restarted, and leads epoch 5."""
    bench = Bench(2)
    bench.apply_state(leader=1, leader_epoch=3)
    bench.push(batch(0, 1), batch(1, 3), batch(2, 3), epoch=3, epoch_start=1, high_watermark=watermark)
    bench.run()
    if restarted:
        bench.commit(RegisterBroker(1, 2, bytes(8), {}, level=HIGHEST_LEVEL))
        bench.shared.image = bench.machine.image
    bench.apply_state(leader_epoch=5, isr=(1,), **state)
    return bench


def kept(bench):
    tails = find_tails(bench.fs, "/data")
    return [b.header.base_offset for tail in tails for b in read_batches(bench.fs, tail.path, tail.first_offset)]


@pytest.mark.parametrize(
    ("last", "options", "ahead"),
    [
        ((-1, -1), {}, True),
        ((1, 3), {}, True),
        ((2, 3), {}, False),
        ((1, 4), {"elr": (2,)}, False),
        ((1, 1), {}, False),  # the leader may have committed offset 1 in epoch 4
        ((1, 1), {"watermark": 1}, False),
        ((1, 1), {"watermark": 2}, True),
        ((1, 1), {"elr": (2,)}, True),
        ((1, 3), {"recovery_epoch": 5}, False),
    ],
)
def test_a_later_log_takes_over_only_if_that_is_safe(last, options, ahead):
    bench = follower(**options)
    bench.push(prev=last, epoch=5, epoch_start=last[0] + 1)
    bench.run()
    assert (bench.out.acks[1][-1].code == AHEAD) == ahead
    assert kept(bench) == list(range(bench.log.log_end_offset, 3))


def test_a_successor_does_not_bring_back_deleted_records():
    bench = follower()
    bench.push(prev=(1, 3), epoch=5, epoch_start=2, log_start=1)
    bench.run()
    assert (bench.out.acks[1][-1].code, bench.log.log_start_offset) == (AHEAD, 1)


@pytest.mark.parametrize(("recovery_epoch", "expected"), [(-1, []), (5, [1, 2])])
def test_without_a_restart_only_a_recovery_keeps_the_tail(recovery_epoch, expected):
    bench = follower(restarted=False, recovery_epoch=recovery_epoch)
    bench.push(prev=(0, 1), epoch=5, epoch_start=1)
    bench.run()
    assert (bench.log.log_end_offset, kept(bench)) == (1, expected)


@pytest.mark.parametrize(("epoch", "step"), [(3, Reset), (4, SetAside)])
def test_a_reset_for_removed_tombstones_keeps_a_log_that_diverges(epoch, step):
    bench, fields = follower(), {"epoch": 5, "epoch_start": 9, "horizon": 8}
    bench.push(prev=(8, 4), **fields)
    assert (bench.out.acks[1][-1].code, bench.out.acks[1][-1].hint) == (GAP, 2)
    bench.push(batch(2, epoch), prev=(1, 3), **fields)
    bench.push(batch(0, 1), **fields)
    assert isinstance(bench.run()[0], step)
    assert kept(bench) == ([0, 1, 2] if step is SetAside else [])


def test_an_earlier_recovery_does_not_make_a_reset_keep_the_log():
    bench, fields = follower(restarted=False, recovery_epoch=3), {"epoch": 5, "epoch_start": 9, "horizon": 8}
    bench.push(batch(2, 4), prev=(1, 3), **fields)
    bench.push(batch(0, 1), **fields)
    assert isinstance(bench.run()[0], Reset)
    assert not kept(bench)


def marker(index):
    data = marker_batch(7, 0, commit=True, index=index, now_ms=0)
    struct.pack_into(">q", data, 0, 1)  # the offset
    struct.pack_into(">i", data, 12, 3)  # the leader epoch
    return data


@pytest.mark.parametrize(
    ("local", "pushed", "differs"),
    [
        (marker(10), marker(10), False),
        (marker(10), hole_batch(1, 1, 3), False),
        (marker(10), marker(11), True),
        (marker(10), batch(1, 3), True),
        (batch(1, 3), marker(10), True),
    ],
    ids=["same", "expired", "another marker", "local marker", "pushed marker"],
)
def test_a_marker_reveals_a_reused_leader_epoch(local, pushed, differs):
    bench = Bench(2)
    bench.apply_state(leader=1, leader_epoch=3)
    bench.push(batch(0, 3), local, epoch=3, epoch_start=0)
    bench.run()
    bench.commit(RegisterBroker(1, 2, bytes(8), {}, level=HIGHEST_LEVEL))
    bench.shared.image = bench.machine.image
    bench.apply_state(leader_epoch=5, isr=(1,))
    bench.push(pushed, prev=(0, 3), epoch=5, epoch_start=2)
    bench.run()
    assert kept(bench) == ([0, 1] if differs else [])


def test_a_full_disk_postpones_the_truncation():
    bench = follower()
    for space in itertools.count(0, 20):
        bench.fs.limit_space(space)
        bench.push(batch(1, 5), prev=(0, 1), epoch=5, epoch_start=1)
        assert bench.step() == Truncate(1, keep=True)
        if bench.log.log_end_offset < 3:
            break
    assert space and kept(bench) == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("watermark", [0, 3])
def test_a_crash_leaves_the_tail_in_the_log_or_reported(watermark):
    for operation in itertools.count(1):
        bench = follower(watermark)
        assigned = {TP: ("t", bench.log.config)}
        bench.push(batch(0, 1), batch(1, 5), epoch=5, epoch_start=1)
        if watermark:
            assert isinstance(bench.step(), CompareBatch)
        bench.fs.crash_at(operation)
        with contextlib.suppress(SimulatedCrash):
            bench.run()
            break
        bench.fs.crash()
        manager = LogManager(bench.fs, "/data", "c", bench.clock, FileCache(), broker_id=2)
        manager.lock()
        log = manager.open_logs(assigned, threads=1).logs.get(TP)
        end = log.log_end_offset if log else 0
        assert end == 3 or (manager.unacknowledged_tails and kept(bench) in ([0, 1, 2], end and [1, 2]))
    assert operation > 10


@pytest.mark.parametrize("watermark", [0, 2, 3])
def test_the_report_begins_where_the_logs_diverge(watermark):
    bench = follower(watermark)
    bench.push(prev=(1, 4), epoch=5, epoch_start=2)
    bench.run()
    bench.push(batch(0, 1), batch(1, 4), epoch=5, epoch_start=2)
    bench.run()
    assert sorted(kept(bench)) == [1, 2]


def test_a_damaged_digest_file_means_doubt():
    bench = Bench(2)
    assert read_peer_digests(bench.fs, "/data", [TP]) == {TP: NOT_RECORDED}
    bench.manager.record_peer_digests({TP: b"12345678"})
    assert read_peer_digests(bench.fs, "/data", [TP]) == {TP: b"12345678"}
    bench.fs.flip_bit("/data/peer-digests", 20)
    assert read_peer_digests(bench.fs, "/data", [TP]) == {TP: NO_MATCH}


@pytest.mark.parametrize("last_run", ["current", "damaged", "earlier release"])
def test_only_a_rollback_discards_the_digests(last_run):
    bench = follower()
    bench.manager.record_peer_digests({TP: b"12345678"})
    if last_run == "damaged":
        bench.fs.flip_bit("/data/incarnation", 20)
    elif last_run == "earlier release":
        write_checked(bench.fs, "/data/incarnation", b"FQLF", {"incarnation": 2, "boot": "", "nonce": b"", "tried": []})
    IncarnationTracker(bench.fs, "/data", [TP])
    expected = NOT_RECORDED if last_run == "earlier release" else b"12345678"
    assert read_peer_digests(bench.fs, "/data", [TP]) == {TP: expected}
