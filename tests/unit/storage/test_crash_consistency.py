"""Minimal regression tests for bugs found by the crash simulation."""

from __future__ import annotations

import pytest

from flyq.model.errors import CorruptLog
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import build_batch
from flyq.records.header import iter_headers
from flyq.records.message import Message
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log
from flyq.storage.segment.index_format import OFFSET_ENTRY, OFFSETS, TIMES
from tests.support.clock import ManualClock
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash

DIRECTORY = "/data/orders-0"
IDENTITY = PartitionIdentity("c1", 5, "orders", 0)
EVERY_BATCH = TopicConfig(index_strategy="per-batch")
NOW = 1_700_000_000_000


@pytest.fixture
def fs() -> SimFileSystem:
    fs = SimFileSystem()
    fs.make_dirs("/data")
    return fs


def new_log(fs: SimFileSystem) -> Log:
    log = Log.create(fs, DIRECTORY, IDENTITY, EVERY_BATCH, ManualClock())
    log.begin_epoch(1)
    return log


def opened(fs: SimFileSystem) -> Log:
    return Log.open(fs, DIRECTORY, IDENTITY, EVERY_BATCH, ManualClock(), recovery=RecoveryPoint())


def append(log: Log, *timestamps: int) -> None:
    """One batch."""
    data = build_batch([Message(b"value", timestamp=time) for time in timestamps], now_ms=NOW)
    if not log.ready_to_append(len(data), NOW):
        log.prepare_append(len(data), NOW)
    log.append(data, list(iter_headers(data)), 1, NOW)


def test_no_index_entry_is_left_behind_a_truncation(fs: SimFileSystem) -> None:
    """The batch that held the offset had an entry, which then pointed at the end of the file."""
    log = new_log(fs)
    for _ in range(4):
        append(log, NOW, NOW)
    log.truncate_to(5)
    log.roll()
    offsets, _ = log._segments.all[0].index.raw()
    assert [relative for relative, _ in OFFSET_ENTRY.iter_unpack(offsets)] == [0, 2]
    assert log.log_end_offset == 4


@pytest.mark.parametrize("lost", [TIMES.suffix, OFFSETS.suffix])
def test_offset_entries_count_only_with_their_time_entries(fs: SimFileSystem, lost: str) -> None:
    """A crash kept one of the two files: a look-up by time then started too late."""
    log = new_log(fs)
    for time in (NOW, NOW + 50, NOW + 10, NOW + 20):
        append(log, time)
    log.mark_flushed(log.sync())
    log.checkpoint()
    fs.kill()
    fs.unlink(f"{DIRECTORY}/{0:020d}{lost}")
    log = opened(fs)
    append(log, NOW + 30)
    log.roll()
    assert log.offset_for_timestamp(NOW + 15) == (1, NOW + 50)
    assert log.offset_for_timestamp(NOW + 45) == (1, NOW + 50)


def test_a_crash_between_the_two_index_files_loses_no_time(fs: SimFileSystem) -> None:
    for step in range(1, 9):
        for seed in range(10):
            twin = SimFileSystem(seed)
            twin.make_dirs("/data")
            log = new_log(twin)
            for time in (NOW, NOW + 50, NOW + 10):
                append(log, time)
            log.mark_flushed(log.sync())
            twin.crash_at(step)
            with pytest.raises(SimulatedCrash):
                log.checkpoint()
                log.roll()
            twin.crash()
            log = opened(twin)
            append(log, NOW + 30)
            assert log.offset_for_timestamp(NOW + 40) == (1, NOW + 50)


@pytest.mark.parametrize("bit", range(8))
@pytest.mark.parametrize("byte", range(23, 27))
def test_a_false_offset_delta_is_reported_as_corruption(fs: SimFileSystem, byte: int, bit: int) -> None:
    """A batch that claimed to reach beyond the log's end was never served, and the reader got nothing for ever."""
    log = new_log(fs)
    append(log, NOW, NOW, NOW)
    log.mark_flushed(log.sync())
    path = f"{DIRECTORY}/{0:020d}.log"
    flipped = fs.read_bytes(path)[byte] ^ 1 << bit
    fs.overwrite(path, byte, bytes([flipped]))
    with pytest.raises(CorruptLog):
        log.read(0, 10**6, log.log_end_offset)


def test_a_high_watermark_beyond_a_lost_tail_does_not_come_back(fs: SimFileSystem) -> None:
    log = new_log(fs)
    append(log, NOW)
    log.mark_flushed(log.sync())
    for _ in range(3):
        append(log, NOW)
    log.high_watermark = 4
    log.checkpoint()
    fs.crash("lose")
    log = opened(fs)
    assert (log.log_end_offset, log.high_watermark) == (1, 1)
    for _ in range(3):
        append(log, NOW + 1)  # other records
    log.mark_flushed(log.sync())
    fs.crash("lose")
    log = opened(fs)
    assert (log.log_end_offset, log.high_watermark) == (4, 1)


@pytest.mark.slow
def test_unsynced_names_are_made_durable_before_use(fs: SimFileSystem) -> None:
    """A kill between making a segment and syncing the directory, then a power cut after more was flushed."""
    for step in range(1, 20):
        for seed in range(5):
            twin = SimFileSystem(seed)
            twin.make_dirs("/data")
            log = new_log(twin)
            append(log, NOW)
            twin.crash_at(step)
            try:
                log.roll()
            except SimulatedCrash:
                twin.kill()
                log = opened(twin)
            twin.crash_at(None)
            append(log, NOW)
            log.mark_flushed(log.sync())
            twin.crash()
            assert opened(twin).log_end_offset == 2
