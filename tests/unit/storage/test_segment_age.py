"""Retention and compaction with record timestamps far from broker time."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.records.builder import encode_batch
from flyq.replica.core.steps import Roll
from flyq.replica.steps import perform
from flyq.storage.log.log import Log
from flyq.storage.segment.retention import EXPIRED_ROLL_MS, segments_to_delete
from tests.support.clock import ManualClock
from tests.unit.storage.log_helpers import IDENTITY, NOW, batch, config, new_log, put, reopen

FUTURE = NOW * 1000
YEAR = 365 * 86_400_000


def sealed_log(root: Path, timestamp: int = FUTURE, **settings: Any) -> Log:
    log = new_log(root, config(retention_ms=1000, **settings))
    for _ in range(2):
        put(log, encode_batch([timestamp], [b"key"], [b"value"]))
    log.roll()
    log.high_watermark = 2
    return log


def expires_after(log: Log, time_ms: int) -> bool:
    return [segments_to_delete(log, now).segments for now in (time_ms, time_ms + 1)] == [0, 1]


def test_a_future_timestamp_is_kept_and_does_not_block_retention(tmp_path: Path) -> None:
    log = sealed_log(tmp_path)
    assert expires_after(log, NOW + 1000)
    assert log.describe().segments[0].max_timestamp == FUTURE
    assert log.offset_for_timestamp(FUTURE, 2) == (0, FUTURE)


@pytest.mark.parametrize(("ahead", "ages_from"), [(YEAR, NOW + YEAR), (YEAR + 1, NOW)])
def test_a_timestamp_that_delays_a_job_also_delays_its_expiry(tmp_path: Path, ahead: int, ages_from: int) -> None:
    log = sealed_log(tmp_path, NOW + ahead, share_delay_ms=YEAR)
    assert expires_after(log, ages_from + YEAR + 1000)


@pytest.mark.parametrize(
    ("timestamp", "modified", "ages_from"),
    [(FUTURE, NOW - 5000, NOW - 5000), (FUTURE, NOW + 5000, NOW + 5000), (FUTURE, 0, NOW), (NOW - 10, 1000, NOW - 10)],
)
def test_age_after_a_restart(tmp_path: Path, timestamp: int, modified: int, ages_from: int) -> None:
    log = sealed_log(tmp_path, timestamp)
    os.utime(min(Path(log.directory).glob("*.log")), (0, modified // 1000))
    assert expires_after(reopen(log, clean=True), ages_from + 1000)


def test_a_future_timestamp_does_not_block_compaction(tmp_path: Path) -> None:
    log = sealed_log(tmp_path, cleanup_policy="compact,delete", min_compaction_lag_ms=100, max_compaction_lag_ms=200)
    assert not log.compaction.view(NOW + 99).segments
    assert log.compaction.view(NOW + 100).dirty_since_ms == NOW
    compaction = log.compaction.begin_pass(1, NOW + 100, budget=1 << 20, salt=bytes(16), pace=lambda size: None)
    compaction.build_key_map()
    assert [log.swap(prepared) for prepared in compaction.rewrite()] == [True]
    assert expires_after(log, NOW + 1000)


def test_steady_appends_do_not_keep_the_segment_active(tmp_path: Path) -> None:
    log = new_log(tmp_path, config(retention_ms=1000))
    for now in (NOW, NOW + 1000):
        put(log, batch(timestamp=now), now_ms=now)
    assert not log.roll_due(NOW + 1000)
    assert log.roll_due(NOW + 1001)


def test_records_that_arrive_expired_stay_briefly(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    put(log, batch(timestamp=0))
    assert not log.roll_due(NOW + EXPIRED_ROLL_MS - 1)
    assert log.roll_due(NOW + EXPIRED_ROLL_MS)


@pytest.mark.parametrize(
    "settings", [{"retention_ms": -1}, {"cleanup_policy": "compact"}, {"retention_strategy": "none"}]
)
def test_no_roll_without_retention_by_time(tmp_path: Path, settings: dict[str, Any]) -> None:
    log = new_log(tmp_path, config(**({"retention_ms": 1000} | settings)))
    put(log, batch(timestamp=0))
    assert not log.roll_due(NOW + EXPIRED_ROLL_MS)


def test_a_follower_that_rolls_after_its_leader_deletes_the_segment(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    put(log, batch())
    log.advance_log_start(1)
    assert perform(log, Mock(), Roll(), NOW) == 1
    assert log.size_bytes == 0


@pytest.mark.parametrize("skew_ms", [0, 5000])
def test_correcting_a_slow_broker_clock_does_not_expire_new_records(tmp_path: Path, skew_ms: int) -> None:
    behind_ms = 30 * 86_400_000
    clock = ManualClock(NOW - behind_ms)
    settings = config(cleanup_policy="compact,delete", min_compaction_lag_ms=60_000)
    log = Log.create(OsFileSystem(), f"{tmp_path}/orders-0", IDENTITY, settings, clock)
    log.begin_epoch(1)
    put(log, batch(timestamp=NOW + skew_ms), now_ms=clock.wall_ms())
    clock.advance(behind_ms / 1000)
    log.roll()
    log.high_watermark = 1
    assert expires_after(log, NOW + skew_ms + settings.retention_ms)
    assert not log.compaction.view(NOW).segments


def log_at(root: Path, clock: ManualClock, **settings: Any) -> Log:
    log = Log.create(OsFileSystem(), f"{root}/orders-0", IDENTITY, config(**settings), clock)
    log.begin_epoch(1)
    return log


def put_now(log: Log, clock: ManualClock, key: bytes = b"key") -> None:
    put(log, encode_batch([clock.wall_ms()], [key], [None]), now_ms=clock.wall_ms())
    log.high_watermark += 1


@pytest.mark.parametrize("steps", [[-YEAR], [-YEAR, YEAR]])
def test_retention_is_on_time_after_the_clock_is_set_back(tmp_path: Path, steps: list[int]) -> None:
    log = log_at(tmp_path, clock := ManualClock(NOW), retention_ms=10_000)
    put_now(log, clock)
    assert log.roll_due(NOW - YEAR)
    log.roll()
    for step in steps:
        clock.step_wall(step)
        clock.advance(10 / len(steps))
        assert segments_to_delete(log, clock.wall_ms()).segments == 0
    clock.advance(1)
    assert segments_to_delete(log, clock.wall_ms()).segments == 1


@pytest.mark.parametrize(("modified", "ages_from"), [(NOW - 5000, NOW - 5000), (1000, NOW)])
def test_a_later_segment_dates_one_written_with_a_fast_clock(tmp_path: Path, modified: int, ages_from: int) -> None:
    log = sealed_log(tmp_path, NOW + YEAR)
    put(log, batch(timestamp=NOW - 5000))
    for path, time_ms in zip(sorted(Path(log.directory).glob("*.log")), (NOW + YEAR, modified), strict=True):
        os.utime(path, (0, time_ms // 1000))
    assert expires_after(reopen(log, clean=True), ages_from + 1000)


def test_files_deleted_with_a_fast_clock_are_unlinked(tmp_path: Path) -> None:
    log = sealed_log(tmp_path, file_delete_delay_ms=1000)
    log.delete_segments(1)
    assert [log.purge_deleted(NOW - YEAR + ms) > 0 for ms in (0, 999, 1000)] == [False, False, True]


@pytest.mark.parametrize("steps", [{1: -YEAR}, {1: -YEAR, 3: YEAR}])
def test_tombstones_expire_after_the_clock_is_set_back(tmp_path: Path, monkeypatch, steps: dict[int, int]) -> None:
    monkeypatch.setattr("flyq.storage.compaction.strategy.MAX_MARKS", 4)
    log = log_at(tmp_path, clock := ManualClock(NOW), cleanup_policy="compact", delete_retention_ms=8000)
    expired = []
    for second in range(16):
        clock.step_wall(steps.get(second, 0))
        put_now(log, clock, b"%d" % second)
        log.roll()
        count = len(log.compaction.view(clock.wall_ms()).segments)
        compaction = log.compaction.begin_pass(
            count, clock.wall_ms(), budget=1 << 20, salt=bytes(16), pace=lambda _: None
        )
        compaction.build_key_map()
        assert all(log.swap(prepared) for prepared in compaction.rewrite())
        log.compaction.save_progress(compaction, clock.wall_ms())
        expired.append(compaction.tombstones_expired_below)
        clock.advance(1)
    assert not any(expired[:8]) and any(expired)
