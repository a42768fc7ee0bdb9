"""The log manager: opening, creating and removing logs and reporting problems, with crashes at every step."""

from __future__ import annotations

import errno
import gc
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import (
    CorruptLog,
    CorruptState,
    DataFolderLocked,
    ForeignFolder,
    PartitionOffline,
    ReadOnlyFolder,
    StorageFailed,
    StorageFull,
)
from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import build_batch
from flyq.records.header import iter_headers
from flyq.records.message import Message
from flyq.records.reader import read_records
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity, write_identity
from flyq.storage.log.log import Log
from flyq.storage.manager import LogManager, OpenReport
from tests.support.clock import ManualClock
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash

CONFIG = TopicConfig()
NOW = 1_700_000_000_000
ORDERS, OTHER = PartitionId(5, 0), PartitionId(6, 0)
WANTED = {ORDERS: ("orders", CONFIG), OTHER: ("other", CONFIG)}


def manager(fs: SimFileSystem, **kwargs: int) -> LogManager:
    return LogManager(fs, "/data", "c1", ManualClock(), FileCache(), **kwargs)


def identity(topic: str, topic_id: int, number: int = 0, cluster: str = "c1") -> PartitionIdentity:
    return PartitionIdentity(cluster, topic_id, topic, number)


def started(fs: SimFileSystem) -> tuple[LogManager, OpenReport]:
    """Locked and opened with one thread, so that the seed determines the whole run."""
    logs = manager(fs)
    logs.lock()
    return logs, logs.open_logs(WANTED, threads=1)


def fill(log: Log, count: int) -> None:
    """Append so many records and flush them."""
    log.begin_epoch(1)
    for _ in range(count):
        data = build_batch([Message(b"value")], now_ms=NOW)
        if not log.ready_to_append(len(data), NOW):
            log.prepare_append(len(data), NOW)
        log.append(data, list(iter_headers(data)), 1, NOW)
    log.mark_flushed(log.sync())


def records(log: Log) -> int:
    """How many records can be read."""
    pieces = log.stream_from_offset(log.log_start_offset)
    return sum(record.offset >= log.log_start_offset for piece in pieces for record in read_records(piece))


def with_two_logs(fs: SimFileSystem) -> LogManager:
    logs, report = started(fs)
    assert report.not_created == [ORDERS, OTHER] and not report.logs
    for log in logs.create_many([(identity("orders", 5), CONFIG), (identity("other", 6), CONFIG)]):
        fill(log, 3)
    return logs


# -- start and stop ---------------------------------------------------------------------------------------


def test_logs_come_back_after_a_clean_stop() -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    logs.logs[ORDERS].high_watermark = 2
    logs.close_all(clean=True)
    assert dict(logs.logs) == {}
    fs.crash("lose")  # all of it was on the disk
    logs, report = started(fs)
    assert logs.incarnation_tracker.was_clean and logs.incarnation_tracker.incarnation == 2
    assert set(report.logs) == {ORDERS, OTHER} == set(logs.logs)
    assert (report.damaged, report.missing, report.not_created, report.unassigned, report.set_aside) == (
        {},
        [],
        [],
        [],
        [],
    )
    assert report.notes == []
    log = report.logs[ORDERS]
    assert (log.log_end_offset, log.high_watermark, records(log)) == (3, 2, 3)
    assert log.report.recovery_offset == 3  # as the checkpoint says


def test_logs_come_back_after_a_crash() -> None:
    fs = SimFileSystem()
    with_two_logs(fs)
    fs.crash("lose")
    logs, report = started(fs)
    assert not logs.incarnation_tracker.was_clean
    assert [report.logs[p].log_end_offset for p in (ORDERS, OTHER)] == [3, 3]


def test_a_second_broker_is_refused() -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    with pytest.raises(DataFolderLocked):
        manager(fs).lock()
    logs.close_all(clean=False)
    assert not started(fs)[0].incarnation_tracker.was_clean


def test_locking_again_changes_nothing_and_nothing_works_unlocked() -> None:
    fs = SimFileSystem()
    logs = manager(fs)
    for use in (lambda: logs.incarnation_tracker, lambda: logs.owned, logs.checkpoint, lambda: logs.open_logs({})):
        with pytest.raises(PartitionOffline, match="not open"):
            use()
    logs.close_all(clean=True)
    first = logs.lock()
    assert logs.lock() is first


def test_another_clusters_or_brokers_directory_is_refused_and_unlocked() -> None:
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    other_cluster = LogManager(fs, "/data", "c2", ManualClock(), FileCache())
    with pytest.raises(ForeignFolder, match="cluster c1"):
        other_cluster.lock()
    with pytest.raises(ForeignFolder, match="broker 1"):
        manager(fs, broker_id=2).lock()
    assert started(fs)[0].incarnation_tracker.was_clean  # the refused ones touched nothing


def test_a_read_only_directory_is_named() -> None:
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    fs.read_only = True
    with pytest.raises(ReadOnlyFolder, match="/data"):
        manager(fs).lock()


def test_a_full_disk_at_start_is_named_and_the_lock_released() -> None:
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    fs.fail("create", error=errno.ENOSPC)
    with pytest.raises(StorageFull, match="/data"):
        manager(fs).lock()
    assert set(started(fs)[1].logs) == {ORDERS, OTHER}


def test_a_stop_that_cannot_flush_is_no_clean_stop() -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    data = build_batch([Message(b"x")], now_ms=NOW)
    logs.logs[ORDERS].append(data, list(iter_headers(data)), 1, NOW)
    fs.fail("sync", path="orders-0")
    with pytest.raises(StorageFailed):
        logs.close_all(clean=True, threads=1)
    assert not started(fs)[0].incarnation_tracker.was_clean  # and the lock is free


@pytest.mark.slow
def test_a_crash_at_any_step_of_start_and_stop_keeps_flushed_records() -> None:
    base = SimFileSystem()
    with_two_logs(base)
    base.crash("lose")
    twin = base.fork(0)
    before = twin.operations
    started(twin)[0].close_all(clean=True, threads=1)
    steps = twin.operations - before
    for step in range(1, steps + 1):
        for seed in range(6):
            fs = base.fork(seed)
            fs.crash_at(step)
            with pytest.raises(SimulatedCrash):
                started(fs)[0].close_all(clean=True, threads=1)
            if seed % 2:
                fs.kill()
            else:
                fs.crash()
            report = started(fs)[1]
            assert {p: log.log_end_offset for p, log in report.logs.items()} == {ORDERS: 3, OTHER: 3}
            assert not report.missing and not report.damaged


# -- create and remove ------------------------------------------------------------------------------------


def test_a_created_log_is_owned_before_anything_is_in_it() -> None:
    """B1."""
    fs = SimFileSystem()
    logs, _ = started(fs)
    logs.create(identity("orders", 5), CONFIG)
    fs.crash("lose")
    logs, report = started(fs)
    assert logs.owned == (ORDERS,)
    assert set(report.logs) == {ORDERS} and report.not_created == [OTHER]


def test_a_partition_is_created_once() -> None:
    logs = with_two_logs(SimFileSystem())
    with pytest.raises(PartitionOffline, match="already exists on this broker"):
        logs.create(identity("orders", 5), CONFIG)
    assert records(logs.logs[ORDERS]) == 3


@pytest.mark.slow
def test_a_crash_at_any_step_of_creating_leaves_a_log_or_none() -> None:
    empty = SimFileSystem()
    started(empty)
    empty.crash("keep")
    twin = empty.fork(0)
    logs, _ = started(twin)
    before = twin.operations
    logs.create(identity("orders", 5), CONFIG)
    steps = twin.operations - before
    assert steps > 12
    outcomes = set()
    for step in range(1, steps + 1):
        for seed in range(10):
            fs = empty.fork(seed)
            logs, _ = started(fs)
            fs.crash_at(step)
            with pytest.raises(SimulatedCrash):
                logs.create(identity("orders", 5), CONFIG)
            if seed % 2:
                fs.kill()
            else:
                fs.crash()
            logs, report = started(fs)
            assert not report.missing and not report.damaged and not report.set_aside
            outcomes.add(ORDERS in report.logs)
            if ORDERS in report.not_created:
                logs.create(identity("orders", 5), CONFIG)
            fill(logs.logs[ORDERS], 1)
            fs.crash()
            assert started(fs)[1].logs[ORDERS].log_end_offset == 1
            assert not fs.exists("/data/set-aside")
    assert outcomes == {True, False}


@pytest.mark.slow
def test_a_crash_at_any_step_of_removing_leaves_all_or_nothing_that_is_wanted() -> None:
    base = SimFileSystem()
    with_two_logs(base)
    base.crash("keep")
    twin = base.fork(0)
    logs, _ = started(twin)
    before = twin.operations
    logs.remove(ORDERS)
    steps = twin.operations - before
    for step in range(1, steps + 1):
        for seed in range(10):
            fs = base.fork(seed)
            logs, _ = started(fs)
            fs.crash_at(step)
            with pytest.raises(SimulatedCrash):
                logs.remove(ORDERS)
            fs.crash()
            logs = manager(fs)
            logs.lock()
            report = logs.open_logs({OTHER: WANTED[OTHER]}, threads=1)
            assert set(report.logs) == {OTHER} and not report.missing and not report.damaged
            for leftover in report.unassigned:
                assert leftover == identity("orders", 5)
                logs.remove(leftover.partition_id)
            assert [name for name in fs.list_dir("/data") if name.startswith("orders")] == []
            assert logs.owned == (OTHER,)


def test_a_recreated_topic_is_a_different_topic() -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    logs.remove(ORDERS)
    again = PartitionId(9, 0)
    log = logs.create(identity("orders", 9), CONFIG)
    assert log.log_end_offset == 0
    fs.crash("lose")
    logs = manager(fs)
    logs.lock()
    report = logs.open_logs({again: ("orders", CONFIG), OTHER: WANTED[OTHER]})
    assert set(report.logs) == {again, OTHER} and logs.owned == (OTHER, again)


def test_a_recreated_topic_gets_an_empty_log_despite_the_old_directory() -> None:
    fs = SimFileSystem()
    with_two_logs(fs)
    fs.crash("lose")
    logs = manager(fs)
    logs.lock()
    report = logs.open_logs({PartitionId(9, 0): ("orders", CONFIG)}, threads=1)
    assert report.not_created == [PartitionId(9, 0)]
    assert {i.partition_id for i in report.unassigned} == {ORDERS, OTHER}
    log = logs.create(identity("orders", 9), CONFIG)
    assert log.log_end_offset == 0
    assert fs.list_dir("/data/set-aside") == ["orders-0.1"]  # its records are kept
    logs.remove(ORDERS)  # only the manifest still knows it; the new directory stays
    assert records(logs.logs[PartitionId(9, 0)]) == 0
    assert fs.exists("/data/orders-0")


def test_a_conflicting_log_is_closed_before_it_is_quarantined() -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    old = logs.logs[ORDERS]
    new = logs.create(identity("orders", 9), CONFIG)
    assert old.closed and ORDERS not in logs.logs
    fill(new, 1)
    assert records(new) == 1
    assert fs.exists("/data/set-aside/orders-0.1")


def test_removing_forgets_the_markers_and_works_twice() -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    logs.mark_unflushed([ORDERS, OTHER])
    logs.mark_lossy([ORDERS])
    logs.remove(ORDERS)
    logs.remove(ORDERS)
    assert (
        logs.incarnation_tracker.unflushed.partitions == {OTHER}
        and logs.incarnation_tracker.lossy.partitions == frozenset()
    )
    with pytest.raises(KeyError):
        logs.logs[ORDERS]


def test_no_room_for_a_log_is_reported_and_can_be_retried() -> None:
    fs = SimFileSystem()
    logs, _ = started(fs)
    fs.limit_space(40)
    with pytest.raises(StorageFull):
        logs.create_many([(identity("orders", 5), CONFIG), (identity("other", 6), CONFIG)])
    assert dict(logs.logs) == {} and logs.owned == ()
    fs.limit_space(None)
    assert len(logs.create_many([(identity("orders", 5), CONFIG), (identity("other", 6), CONFIG)])) == 2
    assert not fs.exists("/data/set-aside")


# -- what does not fit ------------------------------------------------------------------------------------


def test_an_owned_partition_without_its_directory_is_missing_never_new() -> None:
    """B1: damage is reported in Register."""
    fs = SimFileSystem()
    with_two_logs(fs)
    fs.crash("keep")
    fs.remove_tree("/data/orders-0")
    logs, report = started(fs)
    assert report.missing == [ORDERS] and report.not_created == []
    assert set(report.logs) == {OTHER}
    with pytest.raises(PartitionOffline):
        logs.create(identity("orders", 5), CONFIG)
    assert logs.set_aside(ORDERS) is None  # the cluster has allowed it
    assert logs.create(identity("orders", 5), CONFIG).log_end_offset == 0


def test_a_damaged_log_is_reported_and_left_alone_until_quarantined() -> None:
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    path = next(path for path in fs.all_files() if "/orders-0/" in path and path.endswith(".log"))
    fs.overwrite(path, 40, b"\xff\xff\xff")
    for name in ("index", "timeindex"):
        fs.unlink(path.removesuffix("log") + name)
    logs, report = started(fs)
    assert isinstance(report.damaged[ORDERS], CorruptLog)
    assert fs.exists(path)
    assert logs.set_aside(ORDERS) == "/data/set-aside/orders-0.1"
    assert ORDERS not in logs.owned


@pytest.mark.parametrize("clean", [True, False])
def test_damage_stays_damage_however_often_the_broker_starts(clean: bool) -> None:
    """S4: what was acknowledged is not a torn tail at the second start."""
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    path = next(path for path in fs.all_files() if "/orders-0/" in path and path.endswith(".log"))
    fs.overwrite(path, fs.file_size(path) - 2, b"\xff\xff")
    before = fs.read_bytes(path)
    for _ in range(3):
        logs, report = started(fs)
        assert isinstance(report.damaged[ORDERS], CorruptLog) and fs.read_bytes(path) == before
        logs.checkpoint()
        if clean:
            logs.close_all(clean=True)
        else:
            fs.kill()


def test_the_intact_part_of_a_damaged_log_is_served_once_the_loss_is_accepted() -> None:
    """M5."""
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    path = next(path for path in fs.all_files() if "/orders-0/" in path and path.endswith(".log"))
    fs.overwrite(path, fs.file_size(path) - 2, b"\xff\xff")
    logs, _ = started(fs)
    log = logs.accept_loss(ORDERS, *WANTED[ORDERS])
    assert records(log) == 2 == records(logs.accept_loss(ORDERS, *WANTED[ORDERS]))
    fs.kill()
    _, report = started(fs)
    assert not report.damaged and records(report.logs[ORDERS]) == 2


def damaged_and_closed(fs: SimFileSystem, *, start: int = 0) -> str:
    """Three segments of five records, of which the last is damaged in its third; returns the path of its log file."""
    logs = with_two_logs(fs)
    log = logs.logs[ORDERS]
    fill(log, 2)
    for _ in range(2):
        log.roll()
        fill(log, 5)
    log.high_watermark = 15
    log.advance_log_start(start)  # saves how far the log was flushed
    logs.close_all(clean=True)
    path = f"/data/orders-0/{10:020d}.log"
    fs.overwrite(path, fs.file_size(path) // 5 * 3 - 2, b"\xff\xff")
    return path


def after_accepted_loss(fs: SimFileSystem) -> Log:
    """The log as it is served, also after a kill and another start."""
    logs, report = started(fs)
    assert isinstance(report.damaged[ORDERS], CorruptLog)
    log = logs.accept_loss(ORDERS, *WANTED[ORDERS])
    found = log.log_start_offset, log.log_end_offset, records(log)
    fill(log, 1)
    fs.kill()
    logs, report = started(fs)
    again = report.logs[ORDERS]
    assert (again.log_start_offset, again.log_end_offset, records(again)) == (found[0], found[1] + 1, found[2] + 1)
    return log


def test_an_accepted_loss_begins_at_the_damage_even_below_the_recovery_point() -> None:
    """Deleting records, retention and compaction save the log's own recovery point in the middle of a segment: nothing
    of the log was served then, and an empty one took its place."""
    fs = SimFileSystem()
    damaged_and_closed(fs, start=1)
    log = after_accepted_loss(fs)
    assert (log.log_start_offset, log.report.saved_tail_path) == (1, f"/data/orders-0/{10:020d}.cut-at-12")
    assert fs.file_size(log.report.saved_tail_path) == 3 * log.size_bytes // 13  # the bad one, and whole ones behind it


@pytest.mark.parametrize(
    ("lost", "served"),
    [("part", (0, 7)), ("deleted part", (10, 12)), ("first", (5, 12)), ("middle", (0, 5)), ("last", (0, 10))],
)
def test_an_accepted_loss_keeps_intact_segments(lost: str, served: tuple[int, int]) -> None:
    fs = SimFileSystem()
    last = damaged_and_closed(fs, start=9 if lost == "deleted part" else 0)
    middle = f"/data/orders-0/{5:020d}"
    if lost.endswith("part"):  # its index too: otherwise the index is trusted, and a read hits the damage
        fs.overwrite(middle + ".log", fs.file_size(middle + ".log") // 5 * 3 - 2, b"\xff\xff")
        fs.unlink(middle + ".index")
    else:
        fs.unlink({"first": f"/data/orders-0/{0:020d}.log", "middle": middle + ".log", "last": last}[lost])
    log = after_accepted_loss(fs)
    assert (log.log_start_offset, log.log_end_offset - 1) == served
    kept = {"part": 10, "middle": 10, "deleted part": 5}.get(lost)
    assert kept is None or fs.exists(f"/data/orders-0/{kept:020d}.cut-at-{kept}")


def test_a_crash_while_accepting_a_loss_allows_a_retry() -> None:
    base = SimFileSystem()
    damaged_and_closed(base, start=1)
    base.unlink(f"/data/orders-0/{5:020d}.log")
    outcomes = set()
    for step in range(1, 200, 3):
        fs = base.fork(step)
        logs, _ = started(fs)
        fs.crash_at(step)
        try:
            logs.accept_loss(ORDERS, *WANTED[ORDERS])
        except SimulatedCrash:
            fs.crash()
        else:
            break
        logs, report = started(fs)
        outcomes.add(ORDERS in report.damaged)
        log = report.logs.get(ORDERS) or logs.accept_loss(ORDERS, *WANTED[ORDERS])
        assert (log.log_start_offset, log.log_end_offset, records(log)) == (1, 5, 4)
    assert outcomes == {True, False}


def test_accepting_a_loss_is_refused_if_nothing_is_intact() -> None:
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    fs.unlink(f"/data/orders-0/{0:020d}.log")
    logs, _ = started(fs)
    with pytest.raises(CorruptLog):
        logs.accept_loss(ORDERS, *WANTED[ORDERS])


def damage_identity(fs: SimFileSystem) -> None:
    fs.flip_bit("/data/orders-0/partition.meta")


def lose_identity(fs: SimFileSystem) -> None:
    fs.unlink("/data/orders-0/partition.meta")


def other_cluster(fs: SimFileSystem) -> None:
    write_identity(fs, "/data/orders-0", identity("orders", 5, cluster="c9"))


def copied_directory(fs: SimFileSystem) -> None:
    write_identity(fs, "/data/orders-0", identity("other", 6))


@pytest.mark.parametrize("change", [damage_identity, lose_identity, other_cluster, copied_directory])
def test_an_unknown_directory_is_quarantined_and_reported(change: Callable[[SimFileSystem], None]) -> None:
    fs = SimFileSystem()
    with_two_logs(fs)
    fs.crash("keep")
    change(fs)
    _, report = started(fs)
    (found,) = report.set_aside
    assert (found.directory, found.moved_to) == ("/data/orders-0", "/data/set-aside/orders-0.1")
    assert "orders-0" in found.reason
    assert report.missing == [ORDERS] and set(report.logs) == {OTHER}
    assert any(path.startswith("/data/set-aside/orders-0.1/") for path in fs.all_files())
    fs.crash("lose")
    assert started(fs)[1].set_aside == []


def test_other_things_in_the_data_directory_are_left_alone() -> None:
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    fs.make_dirs("/data/lost+found")
    fs.open_append("/data/notes.txt").append([b"mine"])
    report = started(fs)[1]
    assert report.set_aside == [] and fs.exists("/data/lost+found") and fs.read_bytes("/data/notes.txt") == b"mine"


@pytest.mark.parametrize("name", ["manifest", "flyq.meta"])
def test_damage_to_required_files_is_refused_with_advice(name: str) -> None:
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    fs.flip_bit(f"/data/{name}")
    with pytest.raises(CorruptState, match=f"/data/{name}.*restore"):
        manager(fs).lock()
    fs.unlink(f"/data/{name}")
    with pytest.raises(CorruptState, match=name):
        manager(fs).lock()


@pytest.mark.parametrize("name", ["checkpoint", "incarnation", "clean-shutdown"])
def test_damage_to_optional_files_is_reported_and_survived(name: str) -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    logs.logs[ORDERS].high_watermark = 3
    logs.close_all(clean=True)
    fs.flip_bit(f"/data/{name}")
    _, report = started(fs)
    assert [report.logs[p].log_end_offset for p in (ORDERS, OTHER)] == [3, 3]
    assert any(f"/data/{name}" in note for note in report.notes)


def test_a_manifest_is_rebuilt_only_on_operator_request() -> None:
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    fs.flip_bit("/data/manifest")
    fs.make_dirs("/data/stray-0")
    write_identity(fs, "/data/stray-0", identity("stray", 8, cluster="c9"))
    fs.open_append("/data/manifest.rebuild")
    logs, report = started(fs)
    assert logs.owned == (ORDERS, OTHER)
    assert any("rebuilt from 2" in note for note in report.notes)
    assert not fs.exists("/data/manifest.rebuild")


def test_the_checkpoint_is_written_while_running() -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    logs.logs[ORDERS].high_watermark = 3
    logs.checkpoint()
    fs.crash("lose")
    assert started(fs)[1].logs[ORDERS].high_watermark == 3


def test_markers_are_durable_on_return() -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    logs.mark_unflushed([ORDERS])
    fs.crash("lose")
    logs, _ = started(fs)
    assert logs.incarnation_tracker.lossy.partitions == {ORDERS}
    logs.unmark_unflushed([ORDERS])
    logs.clear_lossy()
    fs.crash("lose")
    assert started(fs)[0].incarnation_tracker.lossy.partitions == frozenset()


# -- many partitions --------------------------------------------------------------------------------------


THOUSAND = {PartitionId(5, n): ("orders", CONFIG) for n in range(1000)}


def make_a_thousand(logs: LogManager) -> None:
    """Closed cleanly, with records in some of them."""
    logs.lock()
    assert len(logs.open_logs(THOUSAND).not_created) == 1000
    logs.create_many([(identity("orders", 5, n), CONFIG) for n in range(1000)])
    for log in list(logs.logs.values())[:20]:
        fill(log, 1)
    logs.close_all(clean=True)


@pytest.mark.heavy
def test_a_thousand_partitions_open_with_few_operations() -> None:
    """What the disk does is counted: after a clean end no log is scanned. `python -m bench` has the time."""
    fs = SimFileSystem()
    make_a_thousand(manager(fs))
    before = fs.counts.copy()
    again = manager(fs)
    again.lock()
    assert len(again.open_logs(THOUSAND).logs) == 1000
    done = fs.counts - before
    assert done["read"] <= 8 * 1000
    assert done["list"] <= 4 * 1000
    assert done["open"] <= 2 * 1000
    assert done["sync_dir"] >= 1000, "syncfs may miss a write error, so each directory is confirmed"
    assert sum(done[kind] for kind in ("append", "create", "rename", "sync", "sync_dir", "sync_all", "truncate")) < 1050
    again.close_all(clean=True)


@pytest.mark.slow
def test_a_thousand_partitions_need_few_descriptors(tmp_path: Path) -> None:
    def on_disk() -> LogManager:
        return LogManager(OsFileSystem(), str(tmp_path), "c1", SystemClock(), FileCache(64))

    make_a_thousand(on_disk())
    gc.collect()  # what other tests have left goes now or stays
    before = set(os.listdir("/proc/self/fd"))
    again = on_disk()
    again.lock()
    assert len(again.open_logs(THOUSAND).logs) == 1000
    assert len(set(os.listdir("/proc/self/fd")) - before) < 100, "FileCache(64)"
    again.close_all(clean=True)


def test_an_error_of_the_disk_while_opening_is_raised() -> None:
    fs = SimFileSystem()
    with_two_logs(fs).close_all(clean=True)
    fs.fail("list", path="orders-0")
    logs = manager(fs)
    logs.lock()
    with pytest.raises(StorageFailed):
        logs.open_logs(WANTED, threads=1)


@pytest.mark.parametrize("gone", [LogManager.set_aside, LogManager.remove])
def test_a_recreated_replica_ignores_the_state_of_the_old_one(
    gone: Callable[[LogManager, PartitionId], object],
) -> None:
    """The checkpoint knows more records of the old one than the new one has."""
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    logs.checkpoint()
    gone(logs, ORDERS)
    fill(logs.create(identity("orders", 5), CONFIG), 1)
    fs.kill()
    report = started(fs)[1]
    assert not report.damaged
    assert [report.logs[p].log_end_offset for p in (ORDERS, OTHER)] == [1, 3]


def test_a_removal_blocked_by_a_full_disk_succeeds_on_retry() -> None:
    fs = SimFileSystem()
    logs = with_two_logs(fs)
    fs.fail("rename", path="/data/orders-0", error=errno.ENOSPC)
    with pytest.raises(StorageFull):
        logs.remove(ORDERS)
    assert fs.exists("/data/orders-0")
    logs.remove(ORDERS)
    assert not fs.exists("/data/orders-0")


@pytest.mark.parametrize(("call", "path"), [("sync_all", ""), ("sync_dir", "orders-0")])
def test_a_failed_flush_after_a_crash_is_reported_separately(call: str, path: str) -> None:
    """S3: also one that a full disk has failed, which else is a reason to make room and go on."""
    fs = SimFileSystem()
    with_two_logs(fs)
    fs.kill()
    logs = manager(fs)
    logs.lock()
    fs.fail(call, error=errno.ENOSPC, path=path)
    with pytest.raises(StorageFailed, match=f"/data.*{path} cannot be flushed"):
        logs.open_logs(WANTED, threads=1)
    assert logs.flush_failed
