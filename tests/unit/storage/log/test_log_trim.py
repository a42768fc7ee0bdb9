"""S7: retention within the oldest segment, and the rewrite that frees its deleted part."""

from __future__ import annotations

from itertools import count

import pytest

from flyq.model import disk_space
from flyq.model.errors import StorageFull
from flyq.model.limits import KIB, MIB
from flyq.model.settings.topic_config import RestoringConfig, TopicConfig, parse_topic_config
from flyq.records.builder import encode_batch
from flyq.records.message import StoredRecord
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log
from flyq.storage.producers.snapshot import SNAPSHOT_SUFFIX
from flyq.storage.segment.retention import EXPIRED_ROLL_MS, limits_within_segment
from flyq.storage.tools.verify import verify
from tests.support.clock import ManualClock
from tests.support.kafka.batches import kafka_batch
from tests.support.storage.log_inspection import replicated_state
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash
from tests.unit.storage.log_helpers import IDENTITY, NOW, everything, put

DIRECTORY = "/data/orders-0"
CONFIG = TopicConfig(retention_ms=-1)
HOUR = 3_600_000


def make_batch(number, size, kafka=False, timestamp=NOW):
    """Two records of one of three producers."""
    values, producer_id, sequence = [b"%d" % number + bytes(size // 2)] * 2, number % 3, number // 3 * 2
    if not kafka:
        return encode_batch([timestamp] * 2, None, values, producer=(producer_id, 0, sequence))
    records = [StoredRecord(at, timestamp, None, value, ()) for at, value in enumerate(values)]
    return bytearray(kafka_batch(records, producer_id=producer_id, producer_epoch=0, base_sequence=sequence))


def sealed(batches, seed=1):
    """A log whose one sealed segment holds `batches`."""
    fs = SimFileSystem(seed)
    fs.make_dirs("/data")
    log = Log.create(fs, DIRECTORY, IDENTITY, CONFIG, ManualClock(NOW))
    log.begin_epoch(1)
    put(log, *batches)
    log.roll()
    log.high_watermark = log.log_end_offset
    return fs, log


def forty_batch_log(size=32 * KIB, kafka=False, seed=1):
    return sealed([make_batch(number, size, kafka) for number in range(40)], seed)


def opened(fs):
    return Log.open(fs, DIRECTORY, IDENTITY, CONFIG, ManualClock(NOW), recovery=RecoveryPoint())


def prepare(log):
    return log.compaction.prepare_trim(lambda size: None)


def trim(log):
    prepared = prepare(log)
    return prepared is not None and log.swap(prepared)


def contents(log):
    start = log.log_start_offset
    producers_at_start = [row[:2] + row[3:] for row in log.producer_rows(start - start % 2)]
    return start, log.log_end_offset, everything(log), replicated_state(log.producers), producers_at_start


def swap_files(fs):
    return [name for name in fs.list_dir(DIRECTORY) if name.endswith(".swap")]


@pytest.mark.parametrize("kafka", [False, True], ids=["native", "kafka"])
@pytest.mark.parametrize("start", [60, 61, 79], ids=["between batches", "within a batch", "last record"])
def test_trimming_frees_space_and_changes_nothing_else(start, kafka):
    fs, log = forty_batch_log(kafka=kafka)
    log.advance_log_start(start)
    before, free = contents(log), fs.disk_usage("/data").free
    assert [offset for offset, _ in before[2]] == list(range(start, 80))
    assert log.compaction.may_trim() and trim(log)
    assert fs.disk_usage("/data").free - free > (start // 2 - 1) * 32 * KIB
    assert contents(log) == before and not log.compaction.may_trim()
    log.close(True)
    assert list(verify(fs, DIRECTORY, deep=True)) == []
    assert contents(opened(fs)) == before


def test_producer_state_is_rebuilt_from_emptied_batches():
    fs, log = forty_batch_log()
    log.advance_log_start(79)
    producers = replicated_state(log.producers)
    assert trim(log) and len(producers) == 3
    log.close(True)
    snapshots = [name for name in fs.list_dir(DIRECTORY) if name.endswith(SNAPSHOT_SUFFIX)]
    assert snapshots
    for name in snapshots:
        fs.unlink(f"{DIRECTORY}/{name}")
    assert replicated_state(opened(fs).producers) == producers


def test_less_than_half_is_not_worth_a_rewrite():
    fs, log = forty_batch_log()
    assert not log.compaction.may_trim()
    log.advance_log_start(36)
    operations = fs.operations
    assert not trim(log) and fs.operations == operations
    assert not log.compaction.may_trim(), "it is not looked at again until the log start moves"
    log.advance_log_start(44)
    assert trim(log)


def test_small_active_and_uncommitted_segments_are_not_trimmed():
    _, small = forty_batch_log(KIB)
    small.advance_log_start(70)
    _, active = sealed([make_batch(0, 10)])
    active.delete_segments(1)
    put(active, *(make_batch(number, 32 * KIB) for number in range(1, 40)))
    active.high_watermark = 80
    active.advance_log_start(70)
    assert not small.compaction.may_trim() and not active.compaction.may_trim()
    put(active, make_batch(40, 10))
    active.roll()
    assert not active.compaction.may_trim()
    active.high_watermark = 82
    assert active.compaction.may_trim()


def test_the_headers_of_emptied_batches_do_not_cause_another_rewrite(monkeypatch):
    _, log = sealed([make_batch(number, 20) for number in range(1000)])
    monkeypatch.setattr(disk_space, "MIN_RECLAIM_BYTES", KIB)
    log.advance_log_start(1600)
    assert trim(log)
    log.advance_log_start(1620)
    assert log.compaction.may_trim()
    assert prepare(log) is None


def test_without_room_for_the_rest_nothing_changes():
    fs, log = forty_batch_log()
    log.advance_log_start(60)
    before = contents(log)
    fs.limit_space(MIB + 100 * KIB)
    with pytest.raises(StorageFull):
        prepare(log)
    assert contents(log) == before and not swap_files(fs)
    fs.limit_space(None)
    assert trim(log)


def test_a_swap_that_finds_the_disk_full_is_retried():
    fs, log = forty_batch_log()
    log.advance_log_start(60)
    prepared = prepare(log)
    fs.limit_space(0)
    with pytest.raises(StorageFull):
        log.swap(prepared)
    fs.limit_space(None)
    assert log.compaction.may_trim() and trim(log)


def test_a_segment_that_was_deleted_meanwhile_does_not_return():
    fs, log = forty_batch_log()
    log.advance_log_start(60)
    prepared = prepare(log)
    log.delete_segments(1)
    assert not log.swap(prepared)
    assert everything(log) == [] and not swap_files(fs)


@pytest.mark.slow
@pytest.mark.parametrize("power", [False, True], ids=["kill", "power failure"])
def test_a_crash_at_any_file_operation_loses_nothing(power):
    for operation in count(1):
        fs, log = forty_batch_log(seed=operation)
        log.advance_log_start(61)
        before = contents(log)
        fs.crash_at(operation)
        try:
            assert trim(log)
            break
        except SimulatedCrash:
            fs.crash() if power else fs.kill()
        log = opened(fs)
        assert contents(log) == before and not swap_files(fs), operation
        log.high_watermark = 80
        trim(log)
        assert contents(log) == before and log.size_bytes < MIB / 2, operation
        log.close(True)
        assert list(verify(fs, DIRECTORY, deep=True)) == [], operation
    assert operation > 10


def retained_from(log, *, disk_low=False, disk_full=False, **settings):
    log.apply_config(TopicConfig(**{"retention_ms": -1} | settings))
    limits = limits_within_segment(log, NOW, disk_low=disk_low, disk_full=disk_full)
    return 0 if limits is None else log.retention_start_offset(limits)


def test_retention_bytes_keeps_its_size_and_at_most_one_batch_more():
    _, log = forty_batch_log(128 * KIB)
    for promised in (4 * MIB, 3 * MIB + 1, 2 * MIB, MIB, 200 * KIB):
        log.advance_log_start(retained_from(log, retention_bytes=promised))
        kept = sum(len(piece) for piece in log.stream_from_offset(log.log_start_offset))
        assert promised <= kept < promised + 129 * KIB
        trim(log)
        if log.segments[0].size <= 2 * MIB:
            break
    assert promised <= 2 * MIB


def test_limits_from_before_a_trim_delete_nothing():
    """A swap can come between the choice on the event loop and the lookup in a worker."""
    _, log = forty_batch_log(128 * KIB)
    log.advance_log_start(retained_from(log, retention_bytes=2 * MIB))
    limits = limits_within_segment(log, NOW, disk_low=False)
    assert trim(log)
    assert log.retention_start_offset(limits) <= log.log_start_offset


@pytest.mark.parametrize("young", [0, 7, 30])
def test_on_a_low_disk_retention_ms_deletes_up_to_the_first_unexpired_record(young):
    times = [NOW - 1000 if number == young else NOW - 1001 for number in range(40)]
    _, log = sealed([make_batch(number, 32 * KIB, timestamp=time) for number, time in enumerate(times)])
    assert retained_from(log, retention_ms=1000) == 0
    assert 0 <= retained_from(log, retention_ms=1000, disk_low=True) <= 2 * young


def test_on_a_low_disk_expired_records_go_from_a_segment_that_stays():
    _, log = sealed([make_batch(number, 32 * KIB, timestamp=NOW - 40 + number) for number in range(40)])
    assert retained_from(log, retention_ms=10, disk_low=True) == 60


@pytest.mark.parametrize("limit", [{"retention_ms": 10}, {"retention_bytes": 80 * KIB}])
def test_on_a_full_disk_retention_deletes_up_to_its_limit_within_a_small_segment(limit):
    _, log = sealed([make_batch(number, 8 * KIB, timestamp=NOW - 40 + number) for number in range(40)])
    assert not retained_from(log, disk_low=True, **limit)
    assert retained_from(log, disk_full=True, **limit) == 60


@pytest.mark.parametrize(("size", "start", "trims"), [(32, 10, True), (32, 6, False), (2, 60, True), (1, 60, False)])
def test_on_a_full_disk_a_tenth_of_a_small_segment_is_worth_a_rewrite(size, start, trims):
    _, log = forty_batch_log(size * KIB)
    log.advance_log_start(start)
    before = contents(log)
    assert not trim(log)
    prepared = log.compaction.prepare_trim(lambda size: None, disk_full=True)
    assert (prepared is not None and log.swap(prepared)) == trims
    assert contents(log) == before and not log.compaction.may_trim(disk_full=True)


def test_the_plan_says_how_much_room_is_missing():
    fs, log = forty_batch_log()
    log.advance_log_start(60)
    fs.limit_space(0)
    missing = log.compaction.plan_trim().missing_bytes
    fs.limit_space(missing - 1)
    with pytest.raises(StorageFull):
        prepare(log)
    fs.limit_space(missing)
    assert trim(log)


def test_the_segment_size_follows_the_size_of_the_disk():
    fs, log = sealed([make_batch(0, 10)])
    for number, (disk, limit) in enumerate([(60, 2), (500, 10), (100_000, 1024)], 1):
        fs.limit_space(disk * MIB)
        log.roll()
        put(log, make_batch(number, 10))
        log.roll()
        put(log, encode_batch([NOW], None, [b""]))
        assert log.ready_to_append(limit * MIB - KIB, NOW) and not log.ready_to_append(limit * MIB + KIB, NOW)


@pytest.mark.parametrize(
    ("config", "age_ms", "rolls"),
    [
        pytest.param(TopicConfig(), 0, True, id="current records"),
        pytest.param(TopicConfig(), 1000 * HOUR, False, id="an expired backfill"),
        pytest.param(TopicConfig(), 168 * HOUR - 1, False, id="a backfill that is about to expire"),
        pytest.param(TopicConfig(retention_ms=-1), 1000 * HOUR, True, id="a backfill that never expires"),
        pytest.param(TopicConfig(segment_bytes=16 * MIB), 0, False, id="a chosen size"),
        pytest.param(TopicConfig(cleanup_policy="compact,delete"), 0, False, id="compaction"),
        pytest.param(RestoringConfig(retention_ms=-1), HOUR, False, id="a restore"),
        pytest.param(TopicConfig(retention_strategy="last-three-segments"), 0, False, id="a plugin"),
    ],
)
def test_a_small_disk_does_not_expose_records_to_early_deletion(config, age_ms, rolls):
    fs = SimFileSystem(1)
    fs.make_dirs("/data")
    fs.limit_space(60 * MIB)
    log = Log.create(fs, DIRECTORY, IDENTITY, config, ManualClock(NOW))
    log.begin_epoch(1)
    put(log, make_batch(0, 10, timestamp=NOW - age_ms))
    log.prepare_append(3 * MIB, NOW)
    assert log.segments[0].sealed == rolls


@pytest.mark.parametrize(
    ("start", "settings", "elapsed_ms", "rolls"),
    [
        (0, {}, 0, False),
        (6, {}, 0, False),
        (10, {}, 0, True),
        (80, {}, 0, True),
        (0, {"retention_bytes": 100 * KIB}, 0, True),
        (0, {"retention_bytes": 100 * KIB, "cleanup_policy": "compact"}, 0, False),
        (0, {"retention_ms": 20 * HOUR}, EXPIRED_ROLL_MS, True),
        (0, {"retention_ms": 20 * HOUR}, EXPIRED_ROLL_MS - 1, False),
        (0, {"retention_ms": 20 * HOUR, "retention_strategy": "none"}, EXPIRED_ROLL_MS, False),
    ],
)
def test_on_a_full_disk_the_active_segment_is_rolled_if_that_frees_space(start, settings, elapsed_ms, rolls):
    fs = SimFileSystem(1)
    fs.make_dirs("/data")
    log = Log.create(fs, DIRECTORY, IDENTITY, TopicConfig(**{"retention_ms": -1} | settings), ManualClock(NOW))
    log.begin_epoch(1)
    put(log, *(make_batch(number, 8 * KIB, timestamp=NOW - (40 - number) * HOUR) for number in range(40)))
    log.advance_log_start(start)
    assert not log.roll_due(NOW + elapsed_ms, disk_low=True)
    assert log.roll_due(NOW + elapsed_ms, disk_low=True, disk_full=True) == rolls


@pytest.mark.parametrize("disk_low", [False, True])
def test_a_low_disk_rolls_a_small_segment_that_is_evicted(disk_low):
    fs = SimFileSystem(1)
    fs.make_dirs("/data")
    log = Log.create(fs, DIRECTORY, IDENTITY, parse_topic_config({"remote.storage.enable": "true"}), ManualClock(NOW))
    log.begin_epoch(1)
    put(log, *(make_batch(number, 8 * KIB, timestamp=NOW) for number in range(10)))
    log.advance_log_start(log.log_end_offset)
    assert log.roll_due(NOW, disk_low=disk_low) == disk_low
