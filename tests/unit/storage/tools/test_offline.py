"""Segment files without a broker: find, dump, verify, statistics, reindex."""

from __future__ import annotations

import os
from typing import Any

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import CorruptLog, UnknownPartition
from flyq.records.header import computed_crc
from flyq.storage.datadir.checkpoint import write_checkpoint
from flyq.storage.log.log import Log
from flyq.storage.segment.scan import Damage
from flyq.storage.tools.offline import find_segments, iter_batches, iter_records, reindex, stat
from flyq.storage.tools.verify import Problem, verify
from tests.unit.storage.log_helpers import NOW, batch, check_dense, config, fill, new_log, put, reopen

FS = OsFileSystem()


@pytest.fixture
def log(tmp_path: Any) -> Log:
    log = new_log(tmp_path)
    fill(log, 120)
    log.begin_epoch(3)
    fill(log, 80)
    log.close(True)
    return log


def damage(log: Log, segment: int, at: int, suffix: str = ".log") -> str:
    path = f"{log.directory}/{log.segments[segment].base_offset:020d}{suffix}"
    with open(path, "r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 4]))
    return path


def kinds(log: Log, deep: bool = False) -> list[str]:
    return [problem.kind for problem in verify(FS, log.directory, deep=deep)]


def test_find_and_iterate(log: Log) -> None:
    segments = find_segments(FS, log.directory)
    assert [segment.base_offset for segment in segments] == [info.base_offset for info in log.segments]
    assert [segment.last for segment in segments] == [not info.sealed for info in log.segments]
    offsets = [
        (record.offset, found.header.base_offset)
        for segment in segments
        for found in iter_batches(FS, segment)
        for record in iter_records(found)
    ]
    assert offsets == [(i, i) for i in range(200)]
    one = find_segments(FS, segments[1].path)
    assert one == [segments[1]]
    for missing in (f"{log.directory}/{7:020d}.log", str(log.directory) + "-none"):
        with pytest.raises(UnknownPartition):
            find_segments(FS, missing)


def test_a_good_log_has_no_problems(log: Log) -> None:
    assert kinds(log, deep=True) == []


def test_verify_names_what_is_damaged(log: Log) -> None:
    path = damage(log, 1, 200)
    base = log.segments[1].base_offset
    assert list(verify(FS, log.directory)) == [Problem("damage", path, 109, base + 1, "checksum mismatch")]
    assert next(iter(verify(FS, path))).kind == "damage"
    with pytest.raises(Damage):
        list(iter_batches(FS, find_segments(FS, path)[0]))


def test_verify_distinguishes_a_torn_tail_from_damage(log: Log) -> None:
    os.truncate(f"{log.directory}/{log.segments[-1].base_offset:020d}.log", log.segments[-1].size - 3)
    assert kinds(log) == ["tail"]
    points = {log.identity.partition_id: log.recovery_point}
    write_checkpoint(FS, log.directory.rpartition("/")[0], points)  # all of it was on the disk: the broker cuts nothing
    assert kinds(log) == ["damage"]


def test_verify_finds_gaps_epochs_indexes_and_state(log: Log) -> None:
    damage(log, 0, 15)  # the first batch names epoch 5, and the next one falls back
    assert kinds(log) == ["epoch", "epoch"]
    damage(log, 0, 15)
    damage(log, 0, 3, ".index")
    assert kinds(log) == ["index"]
    damage(log, 0, 3, ".index")
    os.unlink(f"{log.directory}/{log.segments[1].base_offset:020d}.log")
    assert kinds(log) == ["gap"]
    os.unlink(f"{log.directory}/{log.segments[0].base_offset:020d}.log")
    os.unlink(f"{log.directory}/partition.meta")
    assert kinds(log) == ["state", "gap"]
    with open(f"{log.directory}/log.state", "wb"), open(f"{log.directory}/leader-epochs", "wb"):
        pass
    assert kinds(log) == ["state", "state", "epoch"]


def test_verify_holds_every_entry_against_the_log(log: Log, tmp_path: Any) -> None:
    """A well-formed index of a log whose batches lie elsewhere."""
    other = new_log(tmp_path / "other", config(index_interval_bytes=300))
    sizes = [info.next_offset - info.base_offset for info in log.segments]
    for i in range(sizes[0]):
        put(other, batch(1, 40 + (7 if i == 3 else -7 if i == 20 else 0), NOW + i * 10))
    other.roll()
    for suffix in (".index", ".timeindex"):
        os.replace(f"{other.directory}/{0:020d}{suffix}", f"{log.directory}/{0:020d}{suffix}")
    assert log.segments[0].size == other.segments[0].size
    assert set(kinds(log)) == {"index"}


def test_deep_verify_decodes_bodies(tmp_path: Any) -> None:
    log = new_log(tmp_path)
    broken = batch()
    broken[61:64] = b"\xff\xff\xff"
    broken[17:21] = computed_crc(broken, 0, len(broken)).to_bytes(4, "big")
    put(log, broken)
    assert kinds(log) == []
    assert kinds(log, deep=True) == ["body"]


def test_stat(log: Log) -> None:
    found = stat(FS, log.directory)
    assert found.identity == log.identity and found.epochs == ((1, 0), (3, 120))
    assert found.state is not None and found.state.log_start_offset == 0
    assert sum(segment.records for segment in found.segments) == 200
    first, last = found.segments[0], found.segments[-1]
    assert (first.first_epoch, last.last_epoch) == (1, 3)
    assert first.codecs == {0: first.batches} and first.holes == 0 and first.largest_batch == 109
    assert (first.min_timestamp, first.max_timestamp) == (NOW, NOW + (first.batches - 1) * 10)
    assert first.index.state == "sealed" and first.index.tag == "sparse-bytes:256" and first.index.entries > 5
    assert (last.index.state, last.index.tag) == ("active", "")  # not the default interval
    expected = log.describe().segments[-1].index_entries
    assert expected > 0 and last.index.entries == expected
    os.unlink(f"{log.directory}/partition.meta")
    assert stat(FS, log.directory).identity is None


def test_reindex_offline(log: Log) -> None:
    for info in log.segments[:-1]:
        os.unlink(f"{log.directory}/{info.base_offset:020d}.index")
    damage(log, 1, 5, ".timeindex")
    done = list(reindex(FS, log.directory, config(index_strategy="per-batch")))
    assert [entries for _, entries in done[:-1]] == [i.next_offset - i.base_offset for i in log.segments[:-1]]
    assert kinds(log) == []
    again = reopen(log, settings=config(index_strategy="per-batch"), point=log.recovery_point)
    assert again.stale_segments() == 0 and not again.report.rebuilt
    check_dense(again)


def test_reindex_refuses_a_damaged_log(log: Log) -> None:
    damage(log, 1, 200)
    index = f"{log.directory}/{log.segments[1].base_offset:020d}.index"
    with open(index, "rb") as file:
        before = file.read()
    with pytest.raises(CorruptLog):
        list(reindex(FS, log.directory, config(index_strategy="per-batch")))
    with open(index, "rb") as file:
        assert file.read() == before
