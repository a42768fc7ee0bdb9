"""Compacting runs in place writes the same files as decoding and compacting one batch at a time."""

from __future__ import annotations

import random
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from flyq.model.errors import CorruptLog
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.decoding.slices import SMALL_BODY_BYTES
from flyq.records.header import HEADER_SIZE, MAGIC_KAFKA, TRANSACTIONAL, parse_header
from flyq.records.markers import marker_batch
from flyq.records.rewriting.conversion import convert
from flyq.storage.compaction import cleaner, record_filter
from flyq.storage.compaction.cleaner import CompactionPass
from flyq.storage.compaction.key_map import KeyMap
from flyq.storage.compaction.record_filter import CompactionFilter
from flyq.storage.log.log import Log
from tests.support.clock import ManualClock
from tests.support.kafka.batches import changed
from tests.support.storage.compacted_log import CONFIG, DIRECTORY, IDENTITY, NOW, append, begin, compact
from tests.support.storage.sim_filesystem import SimFileSystem


def new_log(**config: object) -> tuple[SimFileSystem, Log]:
    fs = SimFileSystem(1)
    fs.make_dirs("/data")
    return fs, Log.create(fs, DIRECTORY, IDENTITY, replace(CONFIG, **config), ManualClock())


def random_batches(rng: random.Random, keys: list[bytes | None]) -> list[bytes]:
    """Return a batch of any kind, followed by its marker if it has one."""
    count, producer = rng.choice([1] * 12 + [2, 3, 8, 9]), rng.choice([-1, 1, 1, 2, 3])
    batch = encode_batch(
        [NOW + rng.randrange(5000) for _ in range(count)],
        rng.choices(keys, k=count),
        rng.choices([None, b"", b"value" * 20], k=count),
        codec=int(rng.random() < 0.05),
        producer=(producer, 0, 0),
    )
    if rng.random() < 0.5:
        batch = convert(batch, parse_header(batch), MAGIC_KAFKA)[0].data
    match rng.randrange(25):
        case 0 | 1:
            return [changed(hole_batch(0, rng.randrange(3), 0, rng.choice([0, 0, NOW * 2])), magic=rng.choice([2, 3]))]
        case 2:
            return [changed(batch, bytes(batch[HEADER_SIZE:]) + b"\0")]
        case 3:
            data = changed(batch, attributes=parse_header(batch).attributes | TRANSACTIONAL, producer_id=7)
            return [data, marker_batch(7, 0, commit=rng.random() < 0.5, index=1, now_ms=NOW)]
    return [batch]


def append_randomly(log: Log, rng: random.Random, keys: list[bytes | None]) -> None:
    for _ in range(rng.choice([1, 5, 60])):
        log.begin_epoch(epoch := max(log.leader_epochs.latest, 1) + (rng.random() < 0.05))
        for batch in random_batches(rng, keys):
            if not log.ready_to_append(len(batch), NOW):
                log.prepare_append(len(batch), NOW)
            log.append(bytearray(batch), [(0, parse_header(batch))], epoch, NOW)
    log.roll()
    log.high_watermark = log.log_end_offset


def history(seed: int) -> list[object]:
    """Append and compact several times. Return the results and all segment and index files after each pass."""
    rng, results = random.Random(seed), []
    strategy = rng.choice(["sparse-bytes", "sparse-time", "per-batch"])
    fs, log = new_log(index_strategy=strategy, index_interval_bytes=512, segment_bytes=rng.choice([4096, 65536]))
    keys = [None, *(b"k" * length for length in range(rng.choice([3, 20, 100])))]
    for _ in range(4):
        append_randomly(log, rng, keys)
        source = replace(
            begin(log).source,
            tombstones_expired_below=rng.randint(0, log.log_end_offset),
            log_start=rng.randint(0, log.log_end_offset),
            evicted_producers=rng.choice([(), {2}]),
        )
        done = CompactionPass(source, rng.choice([400, 10**6]), rng.randbytes(16), lambda size: None)
        with (
            patch.object(cleaner, "MAX_KEY_MAP_OFFSETS", rng.choice([30, 2**31, 2**31])),
            patch.object(record_filter, "_MAX_HOLE_OFFSETS", rng.choice([10, 2**31 - 1])),
        ):
            done.build_key_map()
            for prepared in done.rewrite():
                assert log.swap(prepared)
                results.append(prepared.horizon)
        log.compaction.save_progress(done, NOW)
        files = {path: fs.read_bytes(path, limit=10**6) for path in fs.all_files() if path.endswith(("log", "index"))}
        results += [done.report, done.end_offset, done.last_tombstone, files]
    return results


@pytest.mark.slow
@settings(deadline=None, max_examples=40)
@given(st.integers(0, 2**32), st.sampled_from([cleaner.MAX_RUN_BATCHES, 7]))
def test_segments_and_indexes_are_identical(seed: int, run_batches: int) -> None:
    with patch.object(cleaner, "MAX_RUN_BATCHES", run_batches):
        in_runs = history(seed)
    with (
        patch.object(cleaner, "MAX_RUN_BATCHES", 1),
        patch.object(cleaner, "body_in_place", return_value=None),
        patch.object(record_filter, "body_in_place", return_value=None),
        patch.object(KeyMap, "put_run", return_value=(0, 0)),
        patch.object(KeyMap, "filter_run", return_value=None),
    ):
        assert in_runs == history(seed)


def test_ordinary_batches_tombstones_and_holes_are_not_visited_one_by_one() -> None:
    _, log = new_log()
    with (
        patch.object(CompactionFilter, "feed", side_effect=AssertionError),
        patch.object(CompactionPass, "_map_batch", side_effect=AssertionError),
    ):
        for first in (0, 40):
            for number in range(first, first + 40):
                append(log, b"%d" % (number % 10), b"v" if number % 2 else None, pid=1, first=number)
            append(log, b"once %d" % first, b"v")
            log.roll()
            log.high_watermark = log.log_end_offset
            report = compact(log).report
    assert report.records_after == 12


@pytest.mark.parametrize("key_size", [11, 12, 5000, 70_000])
def test_a_key_is_superseded_whichever_way_its_batches_are_read(key_size: int) -> None:
    small, compressed, decoded = (b"v", 0), (bytes(1000), 1), (bytes(SMALL_BODY_BYTES + 1), 0)
    _, log = new_log(segment_bytes=2**24)
    log.begin_epoch(1)
    for number, pair in enumerate([(small, compressed), (compressed, decoded), (decoded, small)]):
        for value, codec in pair:
            batch = encode_batch([NOW], [b"%0*d" % (key_size, number)], [value], codec=codec)
            if not log.ready_to_append(len(batch), NOW):
                log.prepare_append(len(batch), NOW)
            log.append(batch, [(0, parse_header(batch))], 1, NOW)
    log.roll()
    log.high_watermark = log.log_end_offset
    report = compact(log).report
    assert (report.keys, report.records_after) == (3, 3)


@pytest.mark.parametrize("byte", [7, 15, 65], ids=["offset", "epoch", "body"])
def test_damage_inside_a_run_stops_the_pass(byte: int) -> None:
    fs, log = new_log()
    for _ in range(10):
        append(log, b"key", b"value")
    log.roll()
    log.high_watermark = log.log_end_offset
    done = begin(log)
    segment = done.source.segments[0]
    fs.flip_bit(segment.path, segment.size // 2 + byte)
    with pytest.raises(CorruptLog, match="offset 5"):
        done.build_key_map()
    assert done.end_offset == 5
