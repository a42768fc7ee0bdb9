"""Producer snapshots of a log: when they are written, which are kept, what replaces a bad one (P2)."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import CorruptState, StorageFull
from flyq.model.limits import PRODUCER_EXPIRY_MS
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import iter_headers, parse_header, stamp, stamp_producer
from flyq.storage.log.log import Log
from flyq.storage.producers.snapshot import read_snapshot, snapshot_offsets, snapshot_path, write_snapshot
from flyq.storage.producers.state import ProducerTable
from tests.support.clock import ManualClock
from tests.support.storage.log_inspection import replicated_state
from tests.support.storage.sim_filesystem import SimFileSystem
from tests.unit.storage.log_helpers import IDENTITY, NOW, batch, config, new_log, put, reopen


def numbered(first: int, count: int = 1, pid: int = 7, epoch: int = 0, size: int = 40) -> bytearray:
    made = batch(count, size)
    stamp_producer(made, pid, epoch, first)
    return made


def offsets(log: Log) -> list[int]:
    return snapshot_offsets(path.name for path in Path(log.directory).iterdir())


def test_the_state_follows_appends(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    put(log, numbered(0, 3), batch(2), numbered(3), numbered(0, pid=8, epoch=4))
    assert replicated_state(log.producers) == {7: (0, ((0, 2, 0), (3, 3, 5))), 8: (4, ((0, 0, 6),))}


def test_a_follower_has_the_same_state(tmp_path: Path) -> None:
    leader, follower = new_log(tmp_path / "a"), new_log(tmp_path / "b")
    put(leader, numbered(0, 3), numbered(3), numbered(0, pid=8))
    data = b"".join(bytes(piece) for piece in leader.stream_from_offset(0))
    follower.prepare_append(len(data), NOW)
    follower.append_stamped(data, list(iter_headers(data)), NOW)
    assert replicated_state(follower.producers) == replicated_state(leader.producers) != {}


def test_holes_and_emptied_batches(tmp_path: Path) -> None:
    """S8: the last sequence counts offsets, not the records that are left; a hole has no producer."""
    log = new_log(tmp_path)
    hole = hole_batch(0, 4, 1)
    kept = encode_batch([NOW], None, [b"v"], offset_deltas=[3], last_offset_delta=9, producer=(7, 0, 20))
    stamp(kept, 0, 5, 1)
    data = bytearray(hole + kept)
    log.prepare_append(len(data), NOW)
    log.append_stamped(data, [(0, parse_header(hole)), (len(hole), parse_header(kept))], NOW)
    assert replicated_state(log.producers) == {7: (0, ((20, 29, 5),))}
    assert replicated_state(reopen(log).producers) == replicated_state(log.producers)


def test_a_roll_writes_one_and_removes_those_below_the_log(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    for first in range(4):
        put(log, numbered(first))
        log.roll()
    log.high_watermark = 4
    assert offsets(log) == [1, 2, 3, 4], "the log's start may come to lie at any of them (F6)"
    log.advance_log_start(3)
    log.delete_segments(3)
    put(log, numbered(4))
    log.roll()
    assert offsets(log) == [3, 4, 5]


def test_a_clean_close_saves_the_scan(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    put(log, numbered(0), numbered(1))
    again = reopen(log, clean=True)
    assert offsets(again) == [2]
    assert replicated_state(again.producers) == {7: (0, ((0, 0, 0), (1, 1, 1)))}
    path = Path(snapshot_path(log.directory, 2))
    before = path.stat().st_mtime_ns
    again.close(True)
    assert path.stat().st_mtime_ns == before, "nothing was appended: it is not written again"


def test_producers_of_deleted_segments_are_still_known(tmp_path: Path) -> None:
    """I13: state at the log's start, and the log."""
    log = new_log(tmp_path)
    put(log, numbered(0, pid=1))
    log.roll()
    put(log, numbered(0, pid=2))
    log.high_watermark = 2
    log.advance_log_start(1)
    log.delete_segments(1)
    assert sorted(reopen(log).producers) == [1, 2]


@pytest.mark.parametrize("how", ["missing", "cut", "garbage", "other offset", "wrong rows"])
def test_a_bad_snapshot_is_not_used(tmp_path: Path, how: str) -> None:
    fs = OsFileSystem()
    log = new_log(tmp_path)
    put(log, numbered(0), numbered(1))
    log.roll()
    put(log, numbered(2))
    state = replicated_state(log.producers)
    path = Path(snapshot_path(log.directory, 2))
    good = path.read_bytes()
    if how == "missing":
        path.unlink()
    elif how == "cut":
        path.write_bytes(good[:-1])
    elif how == "garbage":
        path.write_bytes(good[:-1] + bytes([good[-1] ^ 1]))
    elif how == "other offset":
        write_snapshot(fs, str(path), 1, [])
    else:
        write_snapshot(fs, str(path), 2, [(1, 0, 0, b"short")])
    again = reopen(log)
    assert replicated_state(again.producers) == state
    assert any("producer snapshot" in note for note in again.report.rebuilt) == (how != "missing")


def test_a_truncation_takes_the_state_back(tmp_path: Path) -> None:
    """F5; across segments, with and without a snapshot in between."""
    log = new_log(tmp_path)
    states = [{}]
    for first in range(6):
        put(log, numbered(first), numbered(first, pid=8, epoch=first))
        states.append(replicated_state(log.producers))
        if first in (1, 3):
            log.roll()
    for count in (5, 4, 3, 1, 0):
        log.truncate_to(count * 2)
        assert replicated_state(log.producers) == states[count]
        assert all(offset <= count * 2 for offset in offsets(log))
        log = reopen(log)
        assert replicated_state(log.producers) == states[count]


def test_a_reset_adopts_the_leaders_producer_state(tmp_path: Path) -> None:
    """F6."""
    leader, follower = new_log(tmp_path / "a"), new_log(tmp_path / "b")
    put(leader, numbered(0), numbered(1), numbered(0, pid=9))
    put(follower, numbered(0, pid=5))
    follower.reset_to(2, producers=leader.producer_rows(2))
    assert replicated_state(follower.producers) == {7: (0, ((0, 0, 0), (1, 1, 1)))}
    again = reopen(follower)
    assert replicated_state(again.producers) == replicated_state(follower.producers)
    assert offsets(again) == [2]
    again.reset_to(0)
    assert replicated_state(again.producers) == {} == replicated_state(reopen(again).producers)


def test_a_new_replica_gets_the_producer_state_at_the_log_start(tmp_path: Path) -> None:
    """F6, P5: a replica must not learn of batches that push older ones out of the window, or of a newer epoch: they
    may still be truncated, which must restore the earlier state."""
    leader, follower = new_log(tmp_path / "a"), new_log(tmp_path / "b")
    put(leader, numbered(0), numbered(1), numbered(0, pid=9))
    stood = replicated_state(leader.producers)
    leader.roll()
    put(leader, *(numbered(first) for first in range(2, 7)), numbered(0, pid=9, epoch=1), numbered(0, pid=3))
    leader.high_watermark = 3
    leader.advance_log_start(3)
    leader.delete_segments(1)
    follower.reset_to(3, producers=leader.producer_rows(3))
    assert replicated_state(follower.producers) == stood
    assert replicated_state(reopen(follower).producers) == stood


def test_idle_times_survive_a_restart(tmp_path: Path) -> None:
    """P4: saved in the snapshot, restarted for what a scan finds."""
    log = new_log(tmp_path)
    put(log, numbered(0, pid=1))
    log._clock.advance(PRODUCER_EXPIRY_MS / 1000 - 10)
    put(log, numbered(0, pid=2))
    log.roll()
    put(log, numbered(1, pid=2))
    again = reopen(log)
    again._clock.advance(11)
    assert again.expire_producers() == 1
    assert list(again.producers) == [2]


def test_a_full_disk_does_not_spoil_a_roll(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = new_log(tmp_path)
    put(log, numbered(0))

    def full(*_: object) -> None:
        raise OSError(28, "no space")

    monkeypatch.setattr("flyq.storage.log.producer_state.write_snapshot", full)
    with pytest.raises(StorageFull):
        log.roll()
    log.close(True)  # without a snapshot
    monkeypatch.undo()
    assert offsets(log) == []
    again = reopen(log)
    assert replicated_state(again.producers) == {7: (0, ((0, 0, 0),))}
    again.roll()
    assert offsets(again) == [1]


@pytest.mark.parametrize("kind", ["append", "sync", "rename"])
@pytest.mark.parametrize("name", [".index.tmp", ".timeindex.tmp", ".psnap.tmp"])
def test_a_roll_without_room_leaves_no_temporary_file(kind: str, name: str) -> None:
    """Found in review: each failed snapshot left one under a name of its own, on a disk that was full already."""
    fs = SimFileSystem()
    fs.make_dirs("/d")
    log = Log.create(fs, "/d/orders-0", IDENTITY, config(), ManualClock(NOW))
    log.begin_epoch(1)
    for sequence in range(2):
        put(log, numbered(sequence))
        fs.fail(kind, path=name, error=errno.ENOSPC)
        with pytest.raises(StorageFull):
            log.roll()
        assert not [left for left in fs.list_dir(log.directory) if left.endswith(".tmp")]
    log.roll()
    assert log.segments[-1].base_offset == 2


def test_the_format_stays(tmp_path: Path) -> None:
    """docs/reference/file-formats.md; the golden file is never edited."""
    golden = Path(__file__).parents[3] / "formats" / "producer_snapshot.bin"
    table = ProducerTable()
    for n in range(7):
        table.appended(2**40, 3, (2**31 - 4 + 2 * n) % 2**31, 1, 1000 + 10 * n, 5)
    table.appended(7, 0, 0, 0, 2000, 65)
    write_snapshot(OsFileSystem(), f"{tmp_path}/x.psnap", 3000, table.rows(100))
    assert (tmp_path / "x.psnap").read_bytes() == golden.read_bytes()
    loaded = ProducerTable()
    loaded.load(read_snapshot(OsFileSystem(), str(golden), 3000), 100)
    assert replicated_state(loaded) == replicated_state(table)


def test_a_snapshot_says_its_offset(tmp_path: Path) -> None:
    fs, path = OsFileSystem(), f"{tmp_path}/x.psnap"
    rows = [(1, 0, 5, bytes(16))]
    write_snapshot(fs, path, 9, rows)
    assert read_snapshot(fs, path, 9) == rows
    with pytest.raises(CorruptState):
        read_snapshot(fs, path, 8)
